//! A distributed mutex that tells the truth.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> leasehold::Result<()> {
//! # async fn write_report(_: leasehold::FencingToken) {}
//! use std::time::Duration;
//!
//! let locks = leasehold::connect("memory:").await?; // or redis://127.0.0.1:6379, sqlite:/var/lib/app/locks.db
//! let report = locks.mutex("tenant:123:report"); // cheap handle, no I/O
//!
//! let guard = report.lock().await?; // waits its turn; renewed in the background
//! write_report(guard.fencing_token()).await; // the resource refuses older tokens
//! guard.unlock().await?; // tells whether it was still ours; dropping also releases
//!
//! if let Some(guard) = report.try_lock().await? {
//!     write_report(guard.fencing_token()).await; // it was free
//! }
//! let Some(guard) = report.lock_for(Duration::from_secs(5)).await? else {
//!     return Ok(()); // somebody else has had it for five seconds
//! };
//! write_report(guard.fencing_token()).await;
//! # Ok(()) }
//! ```
//!
//! [`try_lock`](Mutex::try_lock) and [`lock_for`](Mutex::lock_for) give `None` if the lock is busy. Write `let Some(guard) = .. else`, as
//! above: `let guard = ..` compiles too, and the code below it then runs without the lock.
//!
//! # Which store?
//!
//! | you have | take | what it promises |
//! |---|---|---|
//! | one machine, no server | `sqlite:` | exclusion between all processes of the machine; a killed holder's locks pass on at once |
//! | Redis or Valkey | `redis://` | exclusion as long as that server keeps its data; tokens that grow even if it does not |
//! | several of these, for load | `ring:?node=URL&node=URL` | each name lives on one of them |
//! | three or more independent servers | `quorum:` | exclusion while a majority lives and keeps its data; one token that grows |
//! | a Redis or Valkey cluster | `redis+cluster://` | the same at the node of each lock; slots may move meanwhile |
//! | ... with Sentinel | `redis+sentinel://` | the same through failovers, which can lose the last grants: holders are told at once |
//! | etcd | `etcd://a,b,c/prefix` | exclusion and growing tokens for as long as the cluster keeps its majority's data; `etcdctl lock` respects it |
//! | Consul | `consul://host:8500/prefix` | exclusion and growing tokens for as long as the servers keep a majority's data; `consul lock` respects it |
//! | a test | `memory:`, or [`testing::World`] | one process |
//!
//! [`Locks::guarantees`] tells what holds on your very server, and `docs/guarantees.md` in the repository compares them.
//!
//! # What a lock cannot promise
//!
//! While a process does not run at all (a stopped process, a suspended virtual machine, a long garbage collection in
//! another language) it cannot notice that its lease has ended. When it wakes, its very next write may be too late. A
//! guard says so at the first look ([`Guard::status`]), or, if the host had paused the whole virtual machine and its clocks, at the next renewal. But no client can look between every two instructions. The
//! resource can: show it [`Guard::fencing_token`] before you read and with each write, and let it refuse older ones
//! ([`fence`]).
//!
//! # Runtimes
//!
//! Futures of this crate need no runtime of yours: connections and renewals live on a thread of Leasehold's own, and
//! timers are served by another. [`blocking`] has the same names without async.

/// The code in the README and in the pages of `docs/` is compiled and run too.
#[cfg(doctest)]
mod pages {
    #[doc = include_str!("../../../README.md")]
    mod readme {}
    #[doc = include_str!("../../../docs/cookbook.md")]
    mod cookbook {}
    #[doc = include_str!("../../../docs/fencing.md")]
    mod fencing {}
    #[doc = include_str!("../../../docs/guarantees.md")]
    mod guarantees {}
    #[doc = include_str!("../../../docs/limits.md")]
    mod limits {}
    #[doc = include_str!("../../../docs/migration.md")]
    mod migration {}
    #[doc = include_str!("../../../docs/observability.md")]
    mod observability {}
    #[doc = include_str!("../../../docs/several.md")]
    mod several {}
    #[doc = include_str!("../../../docs/start.md")]
    mod start {}
    #[doc = include_str!("../../../docs/stores/sentinel.md")]
    mod sentinel {}
    #[doc = include_str!("../../../docs/testing.md")]
    mod testing {}
    #[doc = include_str!("../../../docs/which-store.md")]
    mod which_store {}
}

/// What the compiler says of a lock that is dropped at once. Of an `Option` with a guard in it, it says nothing.
#[cfg(doctest)]
mod ignored {
    mod guard {
        //! ```compile_fail
        //! #![deny(unused_must_use)]
        //! async fn work(bill: leasehold::Mutex) -> leasehold::Result<()> {
        //!     bill.lock().await?;
        //!     Ok(())
        //! }
        //! ```
        //! ```
        //! #![deny(unused_must_use)]
        //! async fn work(bill: leasehold::Mutex) -> leasehold::Result<()> {
        //!     let _guard = bill.lock().await?;
        //!     Ok(())
        //! }
        //! ```
    }
    mod set {
        //! ```compile_fail
        //! #![deny(unused_must_use)]
        //! fn work(both: leasehold::blocking::MutexSet) -> leasehold::Result<()> {
        //!     both.lock()?;
        //!     Ok(())
        //! }
        //! ```
    }
}

mod acquire;
mod api;
pub mod clock;
mod keeper;
pub mod observe;
pub mod store;
pub mod stores;
pub mod testing;
mod types;

pub use acquire::retry::Retry;
pub use api::guard::Guard;
pub use api::locks::Locks;
pub use api::mutex::Mutex;
pub use api::options::LockOptions;
pub use api::set::{GuardSet, MutexSet};
pub use api::url::{Connector, connect};
pub use api::{blocking, keyed};
#[cfg(feature = "conformance")]
#[doc(hidden)]
pub use store::conformance;
#[doc(inline)]
pub use store::fence;
pub use store::lease::{DEFAULT_TTL, Loss, Status};
pub use types::{Error, ErrorKind, Fairness, FencingToken, Owner, Released, Result};

/// Looking at locks and operating them: who holds what, who waits, what is noted beside a lock, taking it from a holder that is stuck, and handing
/// it to another process.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # let locks = leasehold::connect("memory:").await?;
/// use leasehold::admin::Query;
/// let _guard = locks.mutex("bill").lock().await?;
/// let all = Query::Prefix { prefix: Vec::new(), after: None, limit: 100 };
/// for view in locks.inspect(&all).await?.items {
///     println!("{}: {:?}", view.name, view.holder);
/// }
/// # Ok(()) }
/// ```
pub mod admin {
    pub use crate::api::url::diagnose;
    pub use crate::store::breaking::{Ask, Asked, Break, Broken};
    pub use crate::store::lease::RENEWALS_PER_TTL;
    pub use crate::types::{
        Finding, Handle, Holder, LockView, MAX_NOTE_KIND_BYTES, MAX_RECORD_BYTES, Note, Page, Query, Record,
        Severity, Waiter,
    };
}

// What is documented in a module is here too, where it was before. Each by its name: of a glob, what comes from further modules would be shown.
#[doc(hidden)]
pub use acquire::retry::Waits;
#[doc(hidden)]
pub use admin::{
    Ask, Asked, Break, Broken, Finding, Handle, Holder, LockView, MAX_NOTE_KIND_BYTES, MAX_RECORD_BYTES,
    Note, Page, Query, RENEWALS_PER_TTL, Record, Severity, Waiter, diagnose,
};
#[doc(hidden)]
pub use keyed::{
    DEFAULT_KEYED_DELAY, DEFAULT_KEYED_TRIES, DEFAULT_KEYED_TTL, KeyedFuture, KeyedLocks, KeyedMutex,
    MAX_STRIPES, Striped,
};
#[doc(hidden)]
pub use store::{
    Acquired, BALLOT_AHEAD, Binding, Claim, ClaimId, Escaped, Fencing, Grant, Guarantees, Held, InvalidName,
    InvalidOwner, MAX_NAME_BYTES, MAX_OWNER_BYTES, Mode, Name, Persistence, RESERVED_PREFIX, Renewal,
    Replication, Revoked, Ticket, Woken, ballot_over,
};
