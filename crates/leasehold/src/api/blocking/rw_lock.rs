//! The blocking version of `RwLock`.

use std::time::Duration;

use super::Guard;
use super::executor::block_on;
use super::mutex::run_holding;
use crate::api::options::{LockOptions, option_methods};
use crate::types::Result;

/// A handle to a named lock for many readers or one writer; see [`leasehold::RwLock`](crate::RwLock). Without
/// an owner, the caller is the thread.
///
/// ```
/// # let locks = leasehold::blocking::connect("memory:")?;
/// let prices = locks.rw_lock("prices");
/// let _reader = prices.read()?;
/// assert_eq!(prices.try_write().unwrap_err().kind(), leasehold::ErrorKind::Busy);
/// # Ok::<(), leasehold::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct RwLock(pub(super) crate::RwLock);

impl RwLock {
    option_methods!(common, options);

    fn configure(self, change: impl FnOnce(&mut LockOptions)) -> Self {
        Self(self.0.configure(change))
    }

    /// Waits for a read lock.
    ///
    /// # Errors
    /// As [`RwLock::read`](crate::RwLock::read).
    #[inline]
    pub fn read(&self) -> Result<Guard> {
        block_on(self.0.read()).map(Guard)
    }

    /// Acquires a read lock, or fails with `Busy` if it would have to wait.
    ///
    /// # Errors
    /// As [`RwLock::try_read`](crate::RwLock::try_read).
    #[inline]
    pub fn try_read(&self) -> Result<Guard> {
        block_on(self.0.try_read()).map(Guard)
    }

    /// Waits up to `timeout` for a read lock, and then fails with `Busy`.
    ///
    /// # Errors
    /// As [`RwLock::read_for`](crate::RwLock::read_for).
    #[inline]
    pub fn read_for(&self, timeout: Duration) -> Result<Guard> {
        block_on(self.0.read_for(timeout)).map(Guard)
    }

    /// Waits for a read lock, runs `work`, and releases the lock. Long-running work should check
    /// [`Guard::status`] between steps.
    ///
    /// # Errors
    /// As [`RwLock::run_read`](crate::RwLock::run_read).
    pub fn run_read<T>(&self, work: impl FnOnce(&Guard) -> T) -> Result<T> {
        run_holding(&self.0.mutex, self.read()?, work)
    }

    /// Waits for the write lock.
    ///
    /// # Errors
    /// As [`RwLock::write`](crate::RwLock::write).
    #[inline]
    pub fn write(&self) -> Result<Guard> {
        block_on(self.0.write()).map(Guard)
    }

    /// Acquires the write lock, or fails with `Busy` if it would have to wait.
    ///
    /// # Errors
    /// As [`RwLock::try_write`](crate::RwLock::try_write).
    #[inline]
    pub fn try_write(&self) -> Result<Guard> {
        block_on(self.0.try_write()).map(Guard)
    }

    /// Waits up to `timeout` for the write lock, and then fails with `Busy`.
    ///
    /// # Errors
    /// As [`RwLock::write_for`](crate::RwLock::write_for).
    #[inline]
    pub fn write_for(&self, timeout: Duration) -> Result<Guard> {
        block_on(self.0.write_for(timeout)).map(Guard)
    }

    /// Waits for the write lock, runs `work`, and releases the lock. Long-running work should check
    /// [`Guard::status`] between steps.
    ///
    /// # Errors
    /// As [`RwLock::run_write`](crate::RwLock::run_write).
    pub fn run_write<T>(&self, work: impl FnOnce(&Guard) -> T) -> Result<T> {
        run_holding(&self.0.mutex, self.write()?, work)
    }
}
