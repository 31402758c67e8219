//! The API for synchronous code: the same names as the async API, but every call blocks its thread.
//!
//! **Do not call it from async code.** A blocked thread runs no other task, so a lock that one of those tasks
//! holds is never released. Use the async API or `tokio::task::spawn_blocking`. A call that blocks a tokio
//! task for more than a second logs a warning.
//!
//! ```
//! let locks = leasehold::blocking::connect("memory:")?;
//! let guard = locks.mutex("report").lock()?;
//! assert_eq!(locks.mutex("report").try_lock().unwrap_err().kind(), leasehold::ErrorKind::Busy);
//! guard.unlock()?;
//! # Ok::<(), leasehold::Error>(())
//! ```

// The functions that block are `#[inline]`, so that only programs that call them compile their futures.

mod election;
mod executor;
mod guard;
mod locks;
mod mutex;
mod rw_lock;
mod semaphore;
mod set;
mod striped;

pub use election::{Election, LeaderWatch};
pub use executor::block_on;
pub use guard::Guard;
pub use locks::{Locks, connect};
pub use mutex::Mutex;
pub use rw_lock::RwLock;
pub use semaphore::Semaphore;
pub use set::{GuardSet, MutexSet};
pub use striped::Striped;
