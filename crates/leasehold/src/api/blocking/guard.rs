//! The blocking version of `Guard`.

use std::time::{Duration, SystemTime};

use super::executor::block_on;
use crate::api::run::RunOutcome;
use crate::clock::Instant;
use crate::store::breaking::Ask;
use crate::store::lease::{Loss, Status};
use crate::types::{ClaimId, Error, FencingToken, Handle, Mode, Name, Released, Result};

/// A held lock; see [`leasehold::Guard`](crate::Guard).
///
/// ```
/// # let locks = leasehold::blocking::connect("memory:")?;
/// let guard = locks.mutex("bill").lock()?;
/// assert_eq!(guard.status(), leasehold::Status::Held);
/// guard.unlock()?;
/// # Ok::<(), leasehold::Error>(())
/// ```
#[derive(Debug)]
#[must_use = "the lock is released when the guard is dropped"]
pub struct Guard(pub(crate) crate::Guard);

impl Guard {
    /// The name of the lock.
    pub fn name(&self) -> &Name {
        self.0.name()
    }

    /// The kind of access that this guard has.
    pub fn mode(&self) -> Mode {
        self.0.mode()
    }

    /// The ID of this claim.
    pub fn claim_id(&self) -> ClaimId {
        self.0.claim_id()
    }

    /// The token to send to the protected resource with every write.
    pub fn fencing_token(&self) -> FencingToken {
        self.0.fencing_token()
    }

    /// The tick that a job runs for; see [`Guard::tick`](crate::Guard::tick).
    pub fn tick(&self) -> Option<SystemTime> {
        self.0.tick()
    }

    /// How many replicas acknowledged the grant; see [`Guard::replicas`](crate::Guard::replicas).
    pub fn replicas(&self) -> Option<u32> {
        self.0.replicas()
    }

    /// Whether the lock is held, in doubt or lost.
    pub fn status(&self) -> Status {
        self.0.status()
    }

    /// Fails if the lock is known to be lost. No I/O.
    ///
    /// # Errors
    /// As [`Guard::check`](crate::Guard::check).
    pub fn check(&self) -> Result<()> {
        self.0.check()
    }

    /// Why the latest renewal failed, or `None` if it did not.
    pub fn renewal_error(&self) -> Option<Error> {
        self.0.renewal_error()
    }

    /// The time left on the confirmed lease; see [`Guard::remaining`](crate::Guard::remaining).
    pub fn remaining(&self) -> Duration {
        self.0.remaining()
    }

    /// When the lock expires unless it is renewed.
    pub fn valid_until(&self) -> Instant {
        self.0.valid_until()
    }

    /// Blocks until the lock is lost, and returns the reason. Call it from a second thread.
    /// [`Guard::lost`](crate::Guard::lost) says how soon a loss is noticed.
    #[inline]
    pub fn lost(&self) -> Loss {
        block_on(self.0.lost())
    }

    /// Waits up to `timeout` for a request to release the lock; see [`Guard::asked`](crate::Guard::asked).
    #[inline]
    pub fn asked(&self, timeout: Duration) -> Option<Ask> {
        let asked = self.0.asked();
        let clock = self.0.clock();
        block_on(clock.timeout_at(clock.now().plus(timeout), asked))
    }

    /// Extends the lease to at least `ttl` from now.
    ///
    /// # Errors
    /// As [`Guard::extend`](crate::Guard::extend).
    #[inline]
    pub fn extend(&self, ttl: Duration) -> Result<Duration> {
        block_on(self.0.extend(ttl))
    }

    /// Reads the lock's remaining TTL from the store.
    ///
    /// # Errors
    /// As [`Guard::ttl`](crate::Guard::ttl).
    #[inline]
    pub fn ttl(&self) -> Result<Duration> {
        block_on(self.0.ttl())
    }

    /// Releases the lock and reports whether it was still held.
    ///
    /// # Errors
    /// As [`Guard::unlock`](crate::Guard::unlock).
    #[inline]
    pub fn unlock(self) -> Result<Released> {
        block_on(self.0.unlock())
    }

    /// Runs `work` and releases the lock; see [`Guard::run`](crate::Guard::run). A thread cannot be
    /// cancelled, so there is a result unless the lock was lost before `work` could begin.
    pub fn run<T>(self, work: impl FnOnce(&Self) -> T) -> RunOutcome<T> {
        let output = self.attend(work);
        RunOutcome::new(output, block_on(self.0.unlock_after_work()))
    }

    /// Runs `work` under this lock, unless the lock is already lost.
    pub(crate) fn attend<T>(&self, work: impl FnOnce(&Self) -> T) -> Result<T, Loss> {
        self.0.held_lock().expiry()?;
        Ok(crate::Guard::mark::<T>(std::slice::from_ref(&self.0)).around(|| work(self)))
    }

    /// Leaves the lock held until it expires.
    ///
    /// # Errors
    /// As [`Guard::leak`](crate::Guard::leak).
    #[inline]
    pub fn leak(self) -> Result<FencingToken> {
        block_on(self.0.leak())
    }

    /// Leaves the lock held, for another process to renew and release.
    ///
    /// # Errors
    /// As [`Guard::hand_over`](crate::Guard::hand_over).
    #[inline]
    pub fn hand_over(self) -> Result<Handle> {
        block_on(self.0.hand_over())
    }
}
