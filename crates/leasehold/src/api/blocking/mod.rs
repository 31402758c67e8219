//! The same locks for code without async: every name as in the async face, every call blocking its thread.
//!
//! **Not within async code**: while a call waits there, no other task of that thread runs. If one of them holds the lock, it is never
//! released. Use the async face there, or `tokio::task::spawn_blocking`. A call that waits for more than a second in a task of tokio's logs a warning.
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

/// Users filter their logs by this.
const LOG_TARGET: &str = "leasehold::blocking";

mod guard;
mod mutex;
mod set;

pub use guard::Guard;
pub use mutex::Mutex;
pub use set::{GuardSet, MutexSet};

/// After how long a wait within async code is warned of.
const SUSPICIOUS: Duration = Duration::from_secs(1);
/// More than the budget of any task of tokio's: what it may do before it has to let others run.
const MORE_THAN_A_BUDGET: u32 = 1_000;

/// Blocks the thread until `work` is done. A task of tokio's whose budget is spent would have to give way before it is told of anything,
/// which it cannot here: none is asked of it.
fn block_on<F: Future>(work: F) -> F::Output {
    let mut work = pin!(tokio::task::unconstrained(work));
    if Runtime::try_current().is_ok() {
        let soon = clock::now().plus(SUSPICIOUS);
        if let Some(done) =
            pollster::block_on(tokio::task::unconstrained(clock::timeout_at(soon, work.as_mut())))
        {
            return done;
        }
        if is_in_task() {
            tracing::warn!(target: LOG_TARGET,
                "a call of leasehold::blocking has waited for a second within async code: no other task of this thread runs \
                 meanwhile, and if one of them holds the lock, this never ends. Use the async leasehold::Mutex there, or \
                 tokio::task::spawn_blocking"
            );
        }
    }
    pollster::block_on(work)
}

/// Whether other tasks of tokio's wait for this thread. Only then is there a budget, which is spent here; code that may block
/// (`spawn_blocking`, `block_in_place`) has none.
fn is_in_task() -> bool {
    let (free, mut context) = (Semaphore::new(1), Context::from_waker(Waker::noop()));
    (0..MORE_THAN_A_BUDGET).any(|_| pin!(free.acquire()).poll(&mut context).is_pending())
}

/// Connects to the store at `url`; see [`leasehold::connect`](crate::connect).
///
/// # Errors
/// As there.
///
/// ```
/// let locks = leasehold::blocking::connect("memory:")?;
/// let _guard = locks.mutex("bill").lock()?;
/// # Ok::<(), leasehold::Error>(())
/// ```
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
    /// A handle on the lock `name`.
    pub fn mutex(&self, name: impl AsRef<[u8]>) -> Mutex {
        Mutex(self.0.mutex(name))
    }

    /// A handle on several locks, to be taken together; see [`Locks::all`](crate::Locks::all).
    pub fn all<N: AsRef<[u8]>>(&self, names: impl IntoIterator<Item = N>) -> MutexSet {
        MutexSet(self.0.all(names))
    }

    /// So many locks for any number of keys; see [`Locks::striped`](crate::Locks::striped).
    pub fn striped(&self, name: impl AsRef<[u8]>, stripes: u32) -> Striped {
        Striped(self.0.striped(name, stripes))
    }

    /// Labels metrics by lock; see [`Locks::metric_labels`](crate::Locks::metric_labels).
    ///
    /// ```
    /// // At most 20 labels: everything before the first colon.
    /// let locks = leasehold::blocking::connect("memory:")?
    ///     .metric_labels(20, |name| name.to_string().split(':').next().map(str::to_owned));
    /// let guard = locks.mutex("tenant:17").lock()?;
    /// # Ok::<(), leasehold::Error>(())
    /// ```
    #[must_use]
    pub fn metric_labels(
        self,
        most: usize,
        choose: impl Fn(&Name) -> Option<String> + Send + Sync + 'static,
    ) -> Self {
        Self(self.0.metric_labels(most, choose))
    }

    /// Looks at one lock.
    ///
    /// # Errors
    /// As [`Locks::show`](crate::Locks::show).
    pub fn show(&self, name: impl AsRef<[u8]>) -> Result<LockView> {
        block_on(self.0.show(name))
    }

    /// Looks at locks, a page at a time.
    ///
    /// # Errors
    /// As [`Locks::inspect`](crate::Locks::inspect).
    ///
    /// ```
    /// # let locks = leasehold::blocking::connect("memory:")?;
    /// use leasehold::Query;
    /// let all = Query::Prefix { prefix: b"".to_vec(), after: None, limit: 100 };
    /// assert!(locks.inspect(&all)?.items.is_empty());
    /// # Ok::<(), leasehold::Error>(())
    /// ```
    pub fn inspect(&self, query: &Query) -> Result<Page<LockView>> {
        block_on(self.0.inspect(query))
    }

    /// Takes the lock `name` from whoever holds it with the token `expected`. It passes on by itself.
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

    /// Asks whoever holds the lock `name` to give it up.
    ///
    /// # Errors
    /// As [`Locks::ask`](crate::Locks::ask).
    pub fn ask(&self, name: impl AsRef<[u8]>, why: &str) -> Result<Asked> {
        block_on(self.0.ask(name, why))
    }

    /// What is written down beside the lock `name` under `kind`, if anything is.
    ///
    /// # Errors
    /// As [`Locks::note`](crate::Locks::note).
    pub fn note(&self, name: impl AsRef<[u8]>, kind: &str) -> Result<Option<Note>> {
        block_on(self.0.note(name, kind))
    }

    /// Writes something down beside the lock `name` under `kind`, for as long as `keep` says.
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

    /// Takes away what is written beside the lock `name` under `kind`.
    ///
    /// # Errors
    /// As [`Locks::erase_note`](crate::Locks::erase_note).
    pub fn erase_note(&self, name: impl AsRef<[u8]>, kind: &str) -> Result<()> {
        block_on(self.0.erase_note(name, kind))
    }

    /// Makes a hold that another process handed over last at least `ttl` from now.
    ///
    /// # Errors
    /// As [`Locks::renew`](crate::Locks::renew).
    pub fn renew(&self, handle: &Handle, ttl: Duration) -> Result<Renewal> {
        block_on(self.0.renew(handle, ttl))
    }

    /// Ends a hold that another process handed over.
    ///
    /// # Errors
    /// As [`Locks::release`](crate::Locks::release).
    pub fn release(&self, handle: &Handle) -> Result<Released> {
        block_on(self.0.release(handle))
    }

    /// What this very server promises.
    pub fn guarantees(&self) -> Guarantees {
        self.0.guarantees()
    }

    /// Looks the store over for an operator.
    ///
    /// ```
    /// # let locks = leasehold::blocking::connect("memory:")?;
    /// for finding in locks.diagnose() {
    ///     println!("{}: {}", finding.check, finding.found);
    /// }
    /// # Ok::<(), leasehold::Error>(())
    /// ```
    pub fn diagnose(&self) -> Vec<Finding> {
        block_on(self.0.diagnose())
    }

    /// Waits until every release still under way has ended; see [`Locks::close`](crate::Locks::close), for locks in a `static` and before
    /// `std::process::exit`.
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

    /// How many there are.
    pub fn stripes(&self) -> u32 {
        self.0.stripes()
    }

    /// The number of the stripe that `key` belongs to.
    pub fn stripe_of(&self, key: impl AsRef<[u8]>) -> u32 {
        self.0.stripe_of(key)
    }

    /// The lock of `key`.
    #[must_use]
    pub fn stripe_for(&self, key: impl AsRef<[u8]>) -> Mutex {
        Mutex(self.0.stripe_for(key))
    }

    /// The locks of several keys at once, all or nothing.
    pub fn all_for<K: AsRef<[u8]>>(&self, keys: impl IntoIterator<Item = K>) -> MutexSet {
        MutexSet(self.0.all_for(keys))
    }
}
