//! The blocking version of `Semaphore`.

use std::time::Duration;

use super::Guard;
use super::executor::block_on;
use super::mutex::run_holding;
use crate::api::options::{LockOptions, option_methods};
use crate::types::{NoneIfBusy, Result};

/// A handle to a named set of permits; see [`leasehold::Semaphore`](crate::Semaphore).
///
/// ```
/// # let locks = leasehold::blocking::connect("memory:")?;
/// let resizing = locks.semaphore("resize", 2);
/// let _permits = [resizing.acquire()?, resizing.acquire()?];
/// assert_eq!(resizing.try_acquire().unwrap_err().kind(), leasehold::ErrorKind::Busy);
/// # Ok::<(), leasehold::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct Semaphore(pub(super) crate::Semaphore);

impl Semaphore {
    option_methods!(common, options);

    fn configure(self, change: impl FnOnce(&mut LockOptions)) -> Self {
        Self(self.0.configure(change))
    }

    /// Waits for a permit.
    ///
    /// # Errors
    /// As [`Semaphore::acquire`](crate::Semaphore::acquire).
    #[inline]
    pub fn acquire(&self) -> Result<Guard> {
        block_on(self.0.acquire()).map(Guard)
    }

    /// Acquires a permit if one is free and no claim is waiting, and fails with `Busy` otherwise.
    ///
    /// # Errors
    /// As [`Semaphore::try_acquire`](crate::Semaphore::try_acquire).
    #[inline]
    pub fn try_acquire(&self) -> Result<Guard> {
        block_on(self.0.try_acquire()).map(Guard)
    }

    /// Waits up to `timeout` for a permit, and then fails with `Busy`.
    ///
    /// # Errors
    /// As [`Semaphore::acquire_for`](crate::Semaphore::acquire_for).
    #[inline]
    pub fn acquire_for(&self, timeout: Duration) -> Result<Guard> {
        block_on(self.0.acquire_for(timeout)).map(Guard)
    }

    /// Waits for a permit, runs `work`, and releases it. Long-running work should check [`Guard::status`]
    /// between steps.
    ///
    /// # Errors
    /// As [`Semaphore::run`](crate::Semaphore::run).
    pub fn run<T>(&self, work: impl FnOnce(&Guard) -> T) -> Result<T> {
        run_holding(&self.0.mutex, self.acquire()?, work)
    }

    /// Like [`run`](Self::run) if a permit is free. Otherwise returns `None` without calling `work`.
    ///
    /// If `work` can fail, end with `?.transpose()?`. The compiler does not warn of a `Result` inside an `Option`.
    ///
    /// # Errors
    /// As [`Semaphore::try_run`](crate::Semaphore::try_run).
    pub fn try_run<T>(&self, work: impl FnOnce(&Guard) -> T) -> Result<Option<T>> {
        self.try_acquire().none_if_busy()?.map(|permit| run_holding(&self.0.mutex, permit, work)).transpose()
    }

    /// Waits for `count` permits, which are granted and released together.
    ///
    /// # Errors
    /// As [`Semaphore::acquire_many`](crate::Semaphore::acquire_many).
    #[inline]
    pub fn acquire_many(&self, count: u32) -> Result<Guard> {
        block_on(self.0.acquire_many(count)).map(Guard)
    }

    /// Acquires `count` permits if that many are free and no claim is waiting, and fails with `Busy` otherwise.
    ///
    /// # Errors
    /// As [`Semaphore::try_acquire_many`](crate::Semaphore::try_acquire_many).
    #[inline]
    pub fn try_acquire_many(&self, count: u32) -> Result<Guard> {
        block_on(self.0.try_acquire_many(count)).map(Guard)
    }

    /// Waits up to `timeout` for `count` permits, and then fails with `Busy`.
    ///
    /// # Errors
    /// As [`Semaphore::acquire_many_for`](crate::Semaphore::acquire_many_for).
    #[inline]
    pub fn acquire_many_for(&self, count: u32, timeout: Duration) -> Result<Guard> {
        block_on(self.0.acquire_many_for(count, timeout)).map(Guard)
    }

    /// Waits for `count` permits, runs `work`, and releases them. Long-running work should check
    /// [`Guard::status`] between steps.
    ///
    /// # Errors
    /// As [`Semaphore::run_many`](crate::Semaphore::run_many).
    pub fn run_many<T>(&self, count: u32, work: impl FnOnce(&Guard) -> T) -> Result<T> {
        run_holding(&self.0.mutex, self.acquire_many(count)?, work)
    }
}
