//! The blocking versions of `MutexSet` and `GuardSet`.

use std::time::Duration;

use futures_util::FutureExt as _;

use super::Guard;
use super::executor::block_on;
use crate::api::options::{LockOptions, option_methods};
use crate::api::run::RunOutcome;
use crate::api::set::LostLock;
use crate::clock::Instant;
use crate::store::lease::{Loss, Status};
use crate::types::{FencingToken, Mode, Name, NoneIfBusy, Released, Result};

/// A handle to several locks that are acquired together; see [`leasehold::MutexSet`](crate::MutexSet).
///
/// ```
/// # let locks = leasehold::blocking::connect("memory:")?;
/// let guards = locks.all(["a", "b"]).lock()?;
/// assert_eq!(locks.mutex("a").try_lock().unwrap_err().kind(), leasehold::ErrorKind::Busy);
/// # Ok::<(), leasehold::Error>(())
/// ```
#[derive(Clone, Debug)]
#[must_use]
pub struct MutexSet(pub(super) crate::MutexSet);

impl MutexSet {
    option_methods!(common, options);

    /// Sets the kind of access; see [`Mutex::mode`](crate::Mutex::mode).
    #[must_use = "this returns the changed value"]
    pub fn mode(self, mode: Mode) -> Self {
        Self(self.0.mode(mode))
    }

    fn configure(self, change: impl FnOnce(&mut LockOptions)) -> Self {
        Self(self.0.configure(change))
    }

    /// Waits until all the locks are held.
    ///
    /// # Errors
    /// As [`MutexSet::lock`](crate::MutexSet::lock).
    #[inline]
    pub fn lock(&self) -> Result<GuardSet> {
        block_on(self.0.lock()).map(GuardSet)
    }

    /// Acquires the locks if all are free, and fails with `Busy` otherwise.
    ///
    /// # Errors
    /// As [`MutexSet::try_lock`](crate::MutexSet::try_lock).
    #[inline]
    pub fn try_lock(&self) -> Result<GuardSet> {
        block_on(self.0.try_lock()).map(GuardSet)
    }

    /// Waits up to `timeout` for all the locks, and then fails with `Busy`.
    ///
    /// # Errors
    /// As [`MutexSet::lock_for`](crate::MutexSet::lock_for).
    #[inline]
    pub fn lock_for(&self, timeout: Duration) -> Result<GuardSet> {
        block_on(self.0.lock_for(timeout)).map(GuardSet)
    }

    /// Waits for all the locks, runs `work`, and releases them. A thread cannot be cancelled, so long-running
    /// work should check [`GuardSet::status`] between steps.
    ///
    /// # Errors
    /// As [`MutexSet::run`](crate::MutexSet::run).
    pub fn run<T>(&self, work: impl FnOnce(&GuardSet) -> T) -> Result<T> {
        self.0.protected(self.lock()?.run_naming_loss(work))
    }

    /// Like [`run`](Self::run) if all the locks are free. Otherwise returns `None` without calling `work`.
    ///
    /// If `work` can fail, end with `?.transpose()?`. The compiler does not warn of a `Result` inside an `Option`.
    ///
    /// # Errors
    /// As [`MutexSet::try_run`](crate::MutexSet::try_run).
    pub fn try_run<T>(&self, work: impl FnOnce(&GuardSet) -> T) -> Result<Option<T>> {
        self.try_lock()
            .none_if_busy()?
            .map(|guards| self.0.protected(guards.run_naming_loss(work)))
            .transpose()
    }
}

/// Several locks held together; see [`leasehold::GuardSet`](crate::GuardSet).
///
/// ```
/// # let locks = leasehold::blocking::connect("memory:")?;
/// let guards = locks.all(["a", "b"]).max_hold(std::time::Duration::from_millis(50)).lock()?;
/// let (_name, loss) = guards.lost();
/// assert_eq!(loss, leasehold::Loss::MaxHold);
/// for (name, released) in guards.unlock() {
///     println!("{name}: {:?}", released?);
/// }
/// # Ok::<(), leasehold::Error>(())
/// ```
#[derive(Debug)]
#[must_use = "the locks are released when the set is dropped"]
pub struct GuardSet(pub(super) crate::GuardSet);

impl GuardSet {
    /// Splits the set into independent guards, in the order given.
    pub fn into_guards(self) -> Vec<Guard> {
        self.0.into_guards().into_iter().map(Guard).collect()
    }

    /// The fencing tokens, in the order given.
    pub fn fencing_tokens(&self) -> Vec<FencingToken> {
        self.0.fencing_tokens()
    }

    /// The worst status among the locks.
    pub fn status(&self) -> Status {
        self.0.status()
    }

    /// Fails if any of the locks is known to be lost. No I/O.
    ///
    /// # Errors
    /// As [`GuardSet::check`](crate::GuardSet::check).
    pub fn check(&self) -> Result<()> {
        self.0.check()
    }

    /// The shortest [`Guard::remaining`](crate::Guard::remaining) among the locks.
    pub fn remaining(&self) -> Duration {
        self.0.remaining()
    }

    /// When the first lock expires unless it is renewed.
    pub fn valid_until(&self) -> Instant {
        self.0.valid_until()
    }

    /// Blocks until any lock is lost, and returns its name and the reason.
    #[inline]
    pub fn lost(&self) -> (Name, Loss) {
        block_on(self.0.lost())
    }

    /// Extends each lease to at least `ttl` from now.
    ///
    /// # Errors
    /// As [`GuardSet::extend`](crate::GuardSet::extend).
    #[inline]
    pub fn extend(&self, ttl: Duration) -> Result<Duration> {
        block_on(self.0.extend(ttl))
    }

    /// Releases all the locks concurrently, and reports for each whether it was still held.
    #[inline]
    pub fn unlock(self) -> Vec<(Name, Result<Released>)> {
        block_on(self.0.unlock())
    }

    /// Runs `work` and releases the locks; see [`Guard::run`].
    pub fn run<T>(self, work: impl FnOnce(&Self) -> T) -> RunOutcome<T> {
        self.run_naming_loss(work).0
    }

    fn run_naming_loss<T>(self, work: impl FnOnce(&Self) -> T) -> (RunOutcome<T>, Option<LostLock>) {
        if let Some((name, loss)) = self.0.lost().now_or_never() {
            let lost = self.0.lost_lock(name);
            block_on(self.0.unlock_after_work());
            return (RunOutcome::Cancelled(loss), Some(lost));
        }
        let output = crate::Guard::mark::<T>(self.0.guards()).around(|| work(&self));
        let lost = block_on(self.0.unlock_after_work());
        (RunOutcome::new(Ok(output), lost.is_none()), lost)
    }
}
