//! A held lock, for code that blocks.

use std::time::Duration;

use super::block_on;
use crate::clock::Instant;
use crate::store::breaking::Ask;
use crate::store::lease::{Loss, Status};
use crate::types::{ClaimId, FencingToken, Handle, Name, Released, Result};

/// A lock held; see [`leasehold::Guard`](crate::Guard).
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
pub struct Guard(pub(super) crate::Guard);

impl Guard {
    /// The name of the lock.
    pub fn name(&self) -> &Name {
        self.0.name()
    }

    /// The identity of this claim.
    pub fn claim_id(&self) -> ClaimId {
        self.0.claim_id()
    }

    /// The number to give to the resource with every write.
    pub fn fencing_token(&self) -> FencingToken {
        self.0.fencing_token()
    }

    /// How many replicas had acknowledged the lock when it was granted; see [`Guard::replicas`](crate::Guard::replicas).
    pub fn replicas(&self) -> Option<u32> {
        self.0.replicas()
    }

    /// How sure the holder can be now.
    pub fn status(&self) -> Status {
        self.0.status()
    }

    /// Time left that can be trusted.
    pub fn remaining(&self) -> Duration {
        self.0.remaining()
    }

    /// Until when it can be trusted, unless it is renewed before.
    pub fn valid_until(&self) -> Instant {
        self.0.valid_until()
    }

    /// Waits until the lock is lost, and says why: for a thread that watches while another works.
    pub fn lost(&self) -> Loss {
        block_on(self.0.lost())
    }

    /// Waits until somebody asks for the lock, so long at most; `None` if nobody did.
    pub fn asked(&self, patience: Duration) -> Option<Ask> {
        let asked = self.0.asked();
        let clock = self.0.clock();
        block_on(clock.timeout_at(clock.now().plus(patience), asked))
    }

    /// Makes the lease last at least `ttl` from now.
    ///
    /// # Errors
    /// As [`Guard::extend`](crate::Guard::extend).
    pub fn extend(&self, ttl: Duration) -> Result<Duration> {
        block_on(self.0.extend(ttl))
    }

    /// Asks the store how long the lock would last.
    ///
    /// # Errors
    /// As [`Guard::ttl`](crate::Guard::ttl).
    pub fn ttl(&self) -> Result<Duration> {
        block_on(self.0.ttl())
    }

    /// Gives the lock back and tells how it stood.
    ///
    /// # Errors
    /// As [`Guard::unlock`](crate::Guard::unlock).
    pub fn unlock(self) -> Result<Released> {
        block_on(self.0.unlock())
    }

    /// Leaves the lock held until it ends by itself.
    ///
    /// # Errors
    /// As [`Guard::leak`](crate::Guard::leak).
    pub fn leak(self) -> Result<FencingToken> {
        block_on(self.0.leak())
    }

    /// Leaves the lock held, for another process to renew and release.
    ///
    /// # Errors
    /// As [`Guard::hand_over`](crate::Guard::hand_over).
    pub fn hand_over(self) -> Result<Handle> {
        block_on(self.0.hand_over())
    }
}
