//! The blocking versions of `connect` and `Locks`.

use std::time::Duration;

use super::executor::block_on;
use super::{Election, Mutex, MutexSet, RwLock, Semaphore, Striped};
use crate::api::options::LockOptions;
use crate::store::breaking::{Asked, Broken};
use crate::types::{
    FencingToken, Finding, Guarantees, Handle, LockView, Name, Note, Page, Query, Record, Released, Renewal,
    Result,
};

/// Connects to the store at `url`; see [`leasehold::connect`](crate::connect).
///
/// # Errors
/// As [`leasehold::connect`](crate::connect).
#[inline]
pub fn connect(url: &str) -> Result<Locks> {
    block_on(crate::connect(url)).map(Locks)
}

/// The locks of one store; see [`leasehold::Locks`](crate::Locks).
///
/// ```
/// let locks = leasehold::blocking::connect("memory:")?;
/// let _guard = locks.mutex("bill").lock()?;
/// assert_eq!(locks.clone().mutex("bill").try_lock().unwrap_err().kind(), leasehold::ErrorKind::Busy);
/// # Ok::<(), leasehold::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct Locks(pub(crate) crate::Locks);

impl From<crate::Locks> for Locks {
    fn from(locks: crate::Locks) -> Self {
        Self(locks)
    }
}

impl Locks {
    /// Sets the options with which every handle starts; see [`Locks::default_options`](crate::Locks::default_options).
    #[must_use = "this returns the changed value"]
    pub fn default_options(self, options: LockOptions) -> Self {
        Self(self.0.default_options(options))
    }

    /// Returns a handle to the lock `name`.
    pub fn mutex(&self, name: impl AsRef<[u8]>) -> Mutex {
        Mutex(self.0.mutex(name))
    }

    /// Returns a handle to the semaphore `name`; see [`Locks::semaphore`](crate::Locks::semaphore).
    pub fn semaphore(&self, name: impl AsRef<[u8]>, permits: u32) -> Semaphore {
        Semaphore(self.0.semaphore(name, permits))
    }

    /// Returns a handle to the read-write lock `name`.
    pub fn rw_lock(&self, name: impl AsRef<[u8]>) -> RwLock {
        RwLock(self.0.rw_lock(name).blocking())
    }

    /// See [`Locks::detect_self_waits`](crate::Locks::detect_self_waits). Turn it off if guards move to other
    /// threads.
    #[must_use = "this returns the changed value"]
    pub fn detect_self_waits(self, detect: bool) -> Self {
        Self(self.0.detect_self_waits(detect))
    }

    /// Returns a handle to the election `name`.
    pub fn election(&self, name: impl AsRef<[u8]>) -> Election {
        Election(self.0.election(name))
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
    #[inline]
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
    #[inline]
    pub fn notes(&self) -> Result<Vec<(Name, String, Note)>> {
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
    #[inline]
    pub fn renew(&self, handle: &Handle, ttl: Duration) -> Result<Renewal> {
        block_on(self.0.renew(handle, ttl))
    }

    /// Like [`renew`](Self::renew), but `ttl` may be longer than the grace, which then does not protect the lock.
    ///
    /// # Errors
    /// As [`Locks::renew`](crate::Locks::renew).
    #[inline]
    pub fn renew_beyond_grace(&self, handle: &Handle, ttl: Duration) -> Result<Renewal> {
        block_on(self.0.renew_beyond_grace(handle, ttl))
    }

    /// Releases a lock that another process handed over.
    ///
    /// # Errors
    /// As [`Locks::release`](crate::Locks::release).
    #[inline]
    pub fn release(&self, handle: &Handle) -> Result<Released> {
        block_on(self.0.release(handle))
    }

    /// The guarantees of the connected server.
    pub fn guarantees(&self) -> Guarantees {
        self.0.guarantees()
    }

    /// Checks the store's health and configuration.
    #[inline]
    pub fn diagnose(&self) -> Vec<Finding> {
        block_on(self.0.diagnose())
    }

    /// Takes a temporary lock through its whole life; see [`Locks::probe`](crate::Locks::probe).
    pub fn probe(&self) -> Vec<Finding> {
        block_on(self.0.probe())
    }

    /// Waits for spawned work and for all releases in flight. Needed for locks in a `static` and before
    /// `std::process::exit`; see [`Locks::close`](crate::Locks::close).
    #[inline]
    pub fn close(self) {
        block_on(self.0.close());
    }
}
