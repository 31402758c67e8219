//! The blocking version of `Mutex`.

use std::time::Duration;

use super::Guard;
use super::executor::block_on;
use crate::api::options::{LockOptions, option_methods};
use crate::types::{Handle, Mode, NoneIfBusy, Result};

/// A handle to a named lock; see [`leasehold::Mutex`](crate::Mutex).
///
/// ```
/// # let locks = leasehold::blocking::connect("memory:")?;
/// let bill = locks.mutex("bill");
/// let guard = bill.lock()?;
/// assert_eq!(bill.try_lock().unwrap_err().kind(), leasehold::ErrorKind::Busy);
/// # Ok::<(), leasehold::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct Mutex(pub(crate) crate::Mutex);

impl Mutex {
    option_methods!(common, fairness, options);

    /// Sets the kind of access; see [`Mutex::mode`](crate::Mutex::mode).
    #[must_use = "this returns the changed value"]
    pub fn mode(self, mode: Mode) -> Self {
        Self(self.0.mode(mode))
    }

    fn configure(self, change: impl FnOnce(&mut LockOptions)) -> Self {
        Self(self.0.configure(change))
    }

    /// Waits for the lock.
    ///
    /// # Errors
    /// As [`Mutex::lock`](crate::Mutex::lock).
    #[inline]
    pub fn lock(&self) -> Result<Guard> {
        block_on(self.0.lock()).map(Guard)
    }

    /// Acquires the lock if it is free, and fails with `Busy` otherwise.
    ///
    /// # Errors
    /// As [`Mutex::try_lock`](crate::Mutex::try_lock).
    #[inline]
    pub fn try_lock(&self) -> Result<Guard> {
        block_on(self.0.try_lock()).map(Guard)
    }

    /// Continues a hold that another process has handed over.
    ///
    /// # Errors
    /// As [`Mutex::take_over`](crate::Mutex::take_over).
    pub fn take_over(&self, handle: &Handle) -> Result<Guard> {
        block_on(self.0.take_over(handle)).map(Guard)
    }

    /// Waits up to `timeout` for the lock, and then fails with `Busy`.
    ///
    /// # Errors
    /// As [`Mutex::lock_for`](crate::Mutex::lock_for).
    #[inline]
    pub fn lock_for(&self, timeout: Duration) -> Result<Guard> {
        block_on(self.0.lock_for(timeout)).map(Guard)
    }

    /// Waits for the lock, runs `work`, and releases the lock. A thread cannot be cancelled, so long-running
    /// work should call [`Guard::check`] between steps.
    ///
    /// # Errors
    /// As [`Mutex::run`](crate::Mutex::run).
    pub fn run<T>(&self, work: impl FnOnce(&Guard) -> T) -> Result<T> {
        run_holding(&self.0, self.lock()?, work)
    }

    /// Like [`run`](Self::run) if the lock is free. Otherwise returns `None` without calling `work`.
    ///
    /// If `work` can fail, end with `?.transpose()?`. The compiler does not warn of a `Result` inside an `Option`.
    ///
    /// # Errors
    /// As [`Mutex::try_run`](crate::Mutex::try_run).
    pub fn try_run<T>(&self, work: impl FnOnce(&Guard) -> T) -> Result<Option<T>> {
        self.try_lock().none_if_busy()?.map(|guard| run_holding(&self.0, guard, work)).transpose()
    }
}

/// Runs `work` and releases the guard. Fails only if the lock was lost.
pub(super) fn run_holding<T>(
    mutex: &crate::Mutex,
    guard: Guard,
    work: impl FnOnce(&Guard) -> T,
) -> Result<T> {
    let lock = guard.0.held_lock().clone();
    mutex.protected(guard.run(work), &lock)
}
