//! What the command and the Python package need to explain a loss.

use std::sync::Arc;
use std::time::Duration;

use crate::api::guard::Guard;
use crate::api::locks::Locks;
use crate::clock::task::shielded;
use crate::observe::evidence::Evidence;
use crate::observe::removals::{self, Removal};
use crate::store::breaking::{self, BreakSearch, RecordedBreak};
use crate::types::{FencingToken, LockView, Name, Result};

/// What is known about the loss of the lock. While it is held: about what has delayed its renewal. No I/O.
pub fn evidence(guard: &Guard) -> Option<Arc<Evidence>> {
    guard.held_lock().evidence()
}

/// Counts and logs a loss, for a holder that has stopped its work because the lease was about to expire. A lock's
/// loss is reported only once, so neither its expiry nor its release adds another. The guard is unaffected.
pub fn report_given_up(guard: &Guard) {
    guard.held_lock().report_given_up(guard.keeper().observer());
}

/// Asks the store what happened to the grant of `token`, whose leases lasted `ttl`. Returns `None` if the store
/// refuses, or does not reply within two seconds.
///
/// # Cancel safety
/// Safe: it only reads.
pub async fn find_removal(locks: &Locks, name: &Name, token: FencingToken, ttl: Duration) -> Option<Removal> {
    let answer =
        shielded(removals::look_up(&**locks.keeper().store(), locks.clock(), name, token, ttl)).await?;
    Some(answer.removal)
}

/// Returns the break that ended the grant of `token`, if any.
///
/// # Errors
/// Any store error.
///
/// # Cancel safety
/// Safe: it only reads.
pub async fn find_break(
    locks: &Locks,
    view: &LockView,
    token: FencingToken,
) -> Result<Option<RecordedBreak>> {
    match shielded(breaking::find_break(&**locks.keeper().store(), view, token)).await? {
        BreakSearch::Found(found) => Ok(Some(found)),
        BreakSearch::OfOtherGrant | BreakSearch::NoRecord => Ok(None),
    }
}
