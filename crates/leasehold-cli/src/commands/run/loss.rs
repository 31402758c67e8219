//! Counts the locks that a run has lost. It stops its command and releases them before their leases expire, so the
//! library alone would see an ordinary release.

use std::time::Duration;

use leasehold::admin::RENEWALS_PER_TTL;
use leasehold::{Guard, GuardSet, Status, clock, internal};

use crate::child::StopPolicy;

/// For a command that was stopped or has outlived its lease: counts each lock that is lost, or too close to its expiry
/// to work under. Returns whether there is any.
///
/// If `front_is_gone`, that can be the only reason for the stop.
pub(super) fn count(guard: &GuardSet, policy: StopPolicy, ttl: Duration, front_is_gone: bool) -> bool {
    // The leases of a set can end up to one renewal apart.
    let limit = clock::now().plus(policy.kill_after + policy.margin + ttl / RENEWALS_PER_TTL);
    let is_lost = |guard: &&Guard| guard.status() == Status::Lost || guard.valid_until() <= limit;
    let mut lost: Vec<_> = guard.guards().iter().filter(is_lost).collect();
    if lost.is_empty() && !front_is_gone {
        // A renewal has succeeded, too late for the command.
        lost.extend(guard.guards().iter().min_by_key(|guard| guard.valid_until()));
    }
    for guard in &lost {
        internal::report_given_up(guard);
    }
    !lost.is_empty()
}
