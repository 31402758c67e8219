//! One lock, as a handle that blocks.

use std::time::Duration;

use super::{Guard, block_on};
use crate::acquire::retry::Retry;
use crate::store::lease::Status;
use crate::types::{Error, ErrorKind, Fairness, Owner, Released, Result, Ticket};

/// A handle on one named lock; see [`leasehold::Mutex`](crate::Mutex).
///
/// ```
/// # let locks = leasehold::blocking::connect("memory:")?;
/// let bill = locks.mutex("bill");
/// let guard = bill.lock()?;
/// assert!(bill.try_lock()?.is_none());
/// # Ok::<(), leasehold::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct Mutex(pub(super) crate::Mutex);

impl Mutex {
    /// As [`Mutex::ttl`](crate::Mutex::ttl).
    #[must_use]
    pub fn ttl(self, ttl: Duration) -> Self {
        Self(self.0.ttl(ttl))
    }

    /// As [`Mutex::renew`](crate::Mutex::renew).
    #[must_use]
    pub fn renew(self, renew: bool) -> Self {
        Self(self.0.renew(renew))
    }

    /// As [`Mutex::max_hold`](crate::Mutex::max_hold).
    #[must_use]
    pub fn max_hold(self, limit: Duration) -> Self {
        Self(self.0.max_hold(limit))
    }

    /// As [`Mutex::label`](crate::Mutex::label).
    #[must_use]
    pub fn label(self, label: impl Into<String>) -> Self {
        Self(self.0.label(label))
    }

    /// As [`Mutex::metadata`](crate::Mutex::metadata).
    #[must_use]
    pub fn metadata(self, key: impl Into<String>, value: impl Into<String>) -> Self {
        Self(self.0.metadata(key, value))
    }

    /// As [`Mutex::retry`](crate::Mutex::retry).
    #[must_use]
    pub fn retry(self, retry: Retry) -> Self {
        Self(self.0.retry(retry))
    }

    /// As [`Mutex::max_wait`](crate::Mutex::max_wait).
    #[must_use]
    pub fn max_wait(self, limit: Duration) -> Self {
        Self(self.0.max_wait(limit))
    }

    /// As [`Mutex::wait_for_store`](crate::Mutex::wait_for_store).
    #[must_use]
    pub fn wait_for_store(self, wait: bool) -> Self {
        Self(self.0.wait_for_store(wait))
    }

    /// As [`Mutex::max_queue`](crate::Mutex::max_queue).
    #[must_use]
    pub fn max_queue(self, limit: u32) -> Self {
        Self(self.0.max_queue(limit))
    }

    /// As [`Mutex::on_wait`](crate::Mutex::on_wait).
    #[must_use]
    pub fn on_wait(self, tell: impl Fn(&Ticket) + Send + Sync + 'static) -> Self {
        Self(self.0.on_wait(tell))
    }

    /// As [`Mutex::owner`](crate::Mutex::owner).
    #[must_use]
    pub fn owner(self, owner: &Owner) -> Self {
        Self(self.0.owner(owner))
    }

    /// As [`Mutex::tell_after`](crate::Mutex::tell_after).
    #[must_use]
    pub fn tell_after(self, wait: Duration) -> Self {
        Self(self.0.tell_after(wait))
    }

    /// As [`Mutex::deadlock_after`](crate::Mutex::deadlock_after).
    #[must_use]
    pub fn deadlock_after(self, wait: Duration) -> Self {
        Self(self.0.deadlock_after(wait))
    }

    /// As [`Mutex::fairness`](crate::Mutex::fairness).
    #[must_use]
    pub fn fairness(self, fairness: Fairness) -> Self {
        Self(self.0.fairness(fairness))
    }

    /// As [`Mutex::replicas`](crate::Mutex::replicas).
    #[must_use]
    pub fn replicas(self, count: u32, timeout: Duration) -> Self {
        Self(self.0.replicas(count, timeout))
    }

    /// As [`Mutex::require_replicas`](crate::Mutex::require_replicas).
    #[must_use]
    pub fn require_replicas(self, count: u32, timeout: Duration) -> Self {
        Self(self.0.require_replicas(count, timeout))
    }

    /// As [`Mutex::replicas_on_disk`](crate::Mutex::replicas_on_disk).
    #[must_use]
    pub fn replicas_on_disk(self, on_disk: bool) -> Self {
        Self(self.0.replicas_on_disk(on_disk))
    }

    /// Waits for the lock.
    ///
    /// # Errors
    /// As [`Mutex::lock`](crate::Mutex::lock).
    pub fn lock(&self) -> Result<Guard> {
        block_on(self.0.lock()).map(Guard)
    }

    /// Takes the lock if it is free now; `None` if somebody else has it: take the guard out of the `Some`.
    ///
    /// # Errors
    /// As [`Mutex::try_lock`](crate::Mutex::try_lock).
    pub fn try_lock(&self) -> Result<Option<Guard>> {
        Ok(block_on(self.0.try_lock())?.map(Guard))
    }

    /// Waits for the lock for `patience` at most; `None` if somebody else has it: take the guard out of the `Some`.
    ///
    /// # Errors
    /// As [`Mutex::lock_for`](crate::Mutex::lock_for).
    pub fn lock_for(&self, patience: Duration) -> Result<Option<Guard>> {
        Ok(block_on(self.0.lock_for(patience))?.map(Guard))
    }

    /// Waits for the lock, runs `work` under it, and releases it. A thread cannot be stopped: long work looks at
    /// [`Guard::status`] between its steps.
    ///
    /// # Errors
    /// As [`Mutex::run`](crate::Mutex::run).
    pub fn run<T>(&self, work: impl FnOnce(&Guard) -> T) -> Result<T> {
        let guard = self.lock()?;
        let out = work(&guard);
        let in_time = guard.status() != Status::Lost;
        let answer = guard.unlock();
        if !in_time || matches!(answer, Ok(Released::NotHeld | Released::HeldByOther)) {
            return Err(Error::new(ErrorKind::Lost, "the work ended, but the lock had been lost before"));
        }
        Ok(out)
    }
}
