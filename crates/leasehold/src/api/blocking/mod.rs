//! The API for synchronous code: the same names as the async API, but every call blocks its thread.
//!
//! **Do not call it from async code.** A blocked thread runs no other task, so a lock that one of those tasks
//! holds is never released. Use the async API or `tokio::task::spawn_blocking`. A call that blocks a tokio
//! task for more than a second logs a warning.
//!
//! ```
//! let locks = leasehold::blocking::connect("memory:")?;
//! let guard = locks.mutex("report").lock()?;
//! assert!(locks.mutex("report").try_lock()?.is_none());
//! guard.unlock()?;
//! # Ok::<(), leasehold::Error>(())
//! ```

use std::future::Future;
use std::pin::pin;
use std::task::{Context, Waker};
use std::time::Duration;

use tokio::runtime::Handle as Runtime;
use tokio::sync::Semaphore;

use crate::clock;
use crate::store::breaking::{Asked, Broken};
use crate::types::{
    FencingToken, Finding, Guarantees, Handle, LockView, Name, Note, Page, Query, Record, Released, Renewal,
    Result,
};

/// Stable, because users filter their logs by it.
const LOG_TARGET: &str = "leasehold::blocking";

mod guard;
mod mutex;
mod set;

pub use guard::Guard;
pub use mutex::Mutex;
pub use set::{GuardSet, MutexSet};

/// How long a call may block async code before a warning is logged.
const WARN_AFTER: Duration = Duration::from_secs(1);
/// Exceeds the cooperative budget of any tokio task: the number of operations before it must yield.
const MORE_THAN_A_BUDGET: u32 = 1_000;

/// Blocks the thread until `work` is done. Ignores tokio's cooperative budget, because a task that has spent
/// it makes no progress until it yields, and this call cannot yield.
fn block_on<F: Future>(work: F) -> F::Output {
    let mut work = pin!(tokio::task::unconstrained(work));
    if Runtime::try_current().is_ok() {
        let soon = clock::now().plus(WARN_AFTER);
        if let Some(done) =
            pollster::block_on(tokio::task::unconstrained(clock::timeout_at(soon, work.as_mut())))
        {
            return done;
        }
        if is_in_task() {
            tracing::warn!(target: LOG_TARGET,
                "a leasehold::blocking call has blocked for a second within async code: no other task runs \
                 on this thread, so it hangs forever if one of them holds the lock. Use the async \
                 leasehold::Mutex or tokio::task::spawn_blocking"
            );
        }
    }
    pollster::block_on(work)
}

/// Whether this thread is running a tokio task. Only tasks have a budget, which this exhausts; code that may
/// block (`spawn_blocking`, `block_in_place`) has none.
fn is_in_task() -> bool {
    let (free, mut context) = (Semaphore::new(1), Context::from_waker(Waker::noop()));
    (0..MORE_THAN_A_BUDGET).any(|_| pin!(free.acquire()).poll(&mut context).is_pending())
}

/// Connects to the store at `url`; see [`leasehold::connect`](crate::connect).
///
/// # Errors
/// As [`leasehold::connect`](crate::connect).
pub fn connect(url: &str) -> Result<Locks> {
    block_on(crate::api::url::connect(url)).map(Locks)
}

/// The locks of one store; see [`leasehold::Locks`](crate::Locks).
///
/// ```
/// let locks = leasehold::blocking::connect("memory:")?;
/// let _guard = locks.mutex("bill").lock()?;
/// assert!(locks.clone().mutex("bill").try_lock()?.is_none());
/// # Ok::<(), leasehold::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct Locks(crate::api::locks::Locks);

impl From<crate::api::locks::Locks> for Locks {
    fn from(locks: crate::api::locks::Locks) -> Self {
        Self(locks)
    }
}

impl Locks {
    /// Returns a handle to the lock `name`.
    pub fn mutex(&self, name: impl AsRef<[u8]>) -> Mutex {
        Mutex(self.0.mutex(name))
    }

    /// Returns a handle to several locks; see [`Locks::all`](crate::Locks::all).
    pub fn all<N: AsRef<[u8]>>(&self, names: impl IntoIterator<Item = N>) -> MutexSet {
        MutexSet(self.0.all(names))
    }

    /// Maps any number of keys to a fixed number of locks; see [`Locks::striped`](crate::Locks::striped).
    pub fn striped(&self, name: impl AsRef<[u8]>, stripes: u32) -> Striped {
        Striped(self.0.striped(name, stripes))
    }

    /// Labels metrics by lock; see [`Locks::metric_labels`](crate::Locks::metric_labels).
    #[must_use]
    pub fn metric_labels(
        self,
        limit: usize,
        choose: impl Fn(&Name) -> Option<String> + Send + Sync + 'static,
    ) -> Self {
        Self(self.0.metric_labels(limit, choose))
    }

    /// Reads the state of one lock.
    ///
    /// # Errors
    /// As [`Locks::show`](crate::Locks::show).
    pub fn show(&self, name: impl AsRef<[u8]>) -> Result<LockView> {
        block_on(self.0.show(name))
    }

    /// Lists locks, one page at a time.
    ///
    /// # Errors
    /// As [`Locks::inspect`](crate::Locks::inspect).
    pub fn inspect(&self, query: &Query) -> Result<Page<LockView>> {
        block_on(self.0.inspect(query))
    }

    /// Revokes the lock `name` if it is held with the token `expected`. It becomes free automatically.
    ///
    /// # Errors
    /// As [`Locks::break_lock`](crate::Locks::break_lock).
    pub fn break_lock(
        &self,
        name: impl AsRef<[u8]>,
        expected: FencingToken,
        reason: &str,
        delay: Duration,
    ) -> Result<Broken> {
        block_on(self.0.break_lock(name, expected, reason, delay))
    }

    /// Asks the holder of the lock `name` to release it.
    ///
    /// # Errors
    /// As [`Locks::ask`](crate::Locks::ask).
    pub fn ask(&self, name: impl AsRef<[u8]>, why: &str) -> Result<Asked> {
        block_on(self.0.ask(name, why))
    }

    /// Reads the note of the given `kind` on the lock `name`.
    ///
    /// # Errors
    /// As [`Locks::note`](crate::Locks::note).
    pub fn note(&self, name: impl AsRef<[u8]>, kind: &str) -> Result<Option<Note>> {
        block_on(self.0.note(name, kind))
    }

    /// Attaches a note of the given `kind` to the lock `name`. It expires after `keep`.
    ///
    /// # Errors
    /// As [`Locks::write_note`](crate::Locks::write_note).
    pub fn write_note(
        &self,
        name: impl AsRef<[u8]>,
        kind: &str,
        record: &Record,
        keep: Duration,
    ) -> Result<()> {
        block_on(self.0.write_note(name, kind, record, keep))
    }

    /// Lists the notes of all locks, each with its lock and kind.
    ///
    /// # Errors
    /// As [`Locks::notes`](crate::Locks::notes).
    pub fn notes(&self) -> Result<Vec<(crate::types::Name, String, Note)>> {
        block_on(self.0.notes())
    }

    /// Deletes the note of the given `kind` from the lock `name`.
    ///
    /// # Errors
    /// As [`Locks::erase_note`](crate::Locks::erase_note).
    pub fn erase_note(&self, name: impl AsRef<[u8]>, kind: &str) -> Result<()> {
        block_on(self.0.erase_note(name, kind))
    }

    /// Extends a lock that another process handed over to at least `ttl` from now.
    ///
    /// # Errors
    /// As [`Locks::renew`](crate::Locks::renew).
    pub fn renew(&self, handle: &Handle, ttl: Duration) -> Result<Renewal> {
        block_on(self.0.renew(handle, ttl))
    }

    /// Releases a lock that another process handed over.
    ///
    /// # Errors
    /// As [`Locks::release`](crate::Locks::release).
    pub fn release(&self, handle: &Handle) -> Result<Released> {
        block_on(self.0.release(handle))
    }

    /// The guarantees of the connected server.
    pub fn guarantees(&self) -> Guarantees {
        self.0.guarantees()
    }

    /// Checks the store's health and configuration.
    pub fn diagnose(&self) -> Vec<Finding> {
        block_on(self.0.diagnose())
    }

    /// Waits for all releases in flight. Needed for locks in a `static` and before `std::process::exit`; see
    /// [`Locks::close`](crate::Locks::close).
    pub fn close(self) {
        block_on(self.0.close());
    }
}

/// A fixed number of locks for any number of keys; see [`leasehold::Striped`](crate::Striped).
///
/// ```
/// # let locks = leasehold::blocking::connect("memory:")?;
/// let users = locks.striped("user", 64);
/// let guard = users.stripe_for("alice").lock()?;
/// # Ok::<(), leasehold::Error>(())
/// ```
#[derive(Clone, Debug)]
#[must_use]
pub struct Striped(crate::api::striped::Striped);

impl Striped {
    /// As [`Striped::options`](crate::Striped::options).
    pub fn options(self, set: impl FnOnce(Mutex) -> Mutex) -> Self {
        Self(self.0.options(|each| set(Mutex(each)).0))
    }

    /// The number of stripes.
    pub fn stripes(&self) -> u32 {
        self.0.stripes()
    }

    /// The index of the stripe that `key` belongs to.
    pub fn stripe_of(&self, key: impl AsRef<[u8]>) -> u32 {
        self.0.stripe_of(key)
    }

    /// The lock for `key`.
    #[must_use]
    pub fn stripe_for(&self, key: impl AsRef<[u8]>) -> Mutex {
        Mutex(self.0.stripe_for(key))
    }

    /// The locks for several keys, to be acquired together.
    pub fn all_for<K: AsRef<[u8]>>(&self, keys: impl IntoIterator<Item = K>) -> MutexSet {
        MutexSet(self.0.all_for(keys))
    }
}
