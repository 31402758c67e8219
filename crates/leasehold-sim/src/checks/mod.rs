//! The invariants, and the exceptions that `docs/reference/failures.md` and the rare cases that it lists admit.
//!
//! An exception covers one claim or one name, and ends by itself. None switches a check off.

mod beliefs;
mod causes;
mod claims;
mod flushes;
mod forgotten;
mod ghosts;
mod grace;
mod handles;
mod leaks;
mod pauses;
mod periods;
mod reclaims;
mod seats;
mod tokens;
mod watched;

use std::time::Duration;

use leasehold::store::{ClaimId, Name};

use crate::plan::plan;
pub use beliefs::{Belief, Believed, servers_changed, valid_until};
pub(crate) use causes::{
    TTL_TO_SEE_A_STALL, Tenancy, Trouble, check_error, check_limited_claim_error, check_loss,
    check_lost_handle, is_split_vote, rejecting, trouble, was_undisturbed,
};
pub use causes::{check_claim_error, troubled_by};
pub use claims::claims_on;
pub(crate) use claims::was_told_of_loss;
pub(crate) use flushes::{ending_holds, flush_reported, flushing, losing_subscriptions};
pub(crate) use forgotten::cannot_reclaim;
pub(crate) use ghosts::{aiming_at, is_broken, ousting};
pub use ghosts::{done_breaking, losing_holds, reclaiming};
pub use grace::may_start_grace;
pub(crate) use grace::{check_busy, check_waited, count_grant, delaying_replies, holding_back};
pub(crate) use leaks::{
    excuse_after_failover, has_leftovers, migrating_until, nothing_released_is_back, remaining_hold,
};
pub use leaks::{excuse_leftover, nothing_is_left};
pub use periods::{Start, new_incarnation};
pub(crate) use periods::{
    check_refusal, claim_arrives, losing_all_traces, losing_record, marker_cached, period_reported,
};
pub(crate) use reclaims::{check_notice, expose, exposing_holds_of, ignoring_flush, misleading};
pub(crate) use seats::{Asking, may_lack_a_seat};
pub use tokens::{losing_tokens, splitting};
pub(crate) use watched::Watched;

pub(crate) fn reset() {
    beliefs::reset();
    causes::reset();
    claims::reset();
    flushes::reset();
    forgotten::reset();
    ghosts::reset();
    grace::reset();
    handles::reset();
    leaks::reset();
    periods::reset();
    seats::reset();
    reclaims::reset();
    tokens::reset();
}

pub(crate) fn names() -> Vec<Name> {
    plan().names.iter().map(|name| Name::new(name).expect("a name")).collect()
}

/// Runs `change`, in which a server loses holds and tokens of any name.
pub fn losing_data(change: impl FnOnce()) {
    losing_holds(change);
    for name in names() {
        losing_tokens(&name, 0);
    }
}

/// Admits that a server has a claim again that had ended. If it is resent, it gets its former token.
pub fn claim_returns(id: ClaimId) {
    excuse_leftover(id);
    tokens::may_resume(id);
}

/// Announces that an operator is about to break this claim's lock. Its holds become ghosts when they vanish.
pub fn breaking(name: &Name, id: ClaimId) {
    ghosts::breaking(name, id);
    servers_changed();
}

/// Announces that a holder is about to ask for this lease. If its lock is broken meanwhile, it may still get it.
pub(crate) fn extending(id: ClaimId, lease: Duration) {
    ghosts::extending(id, lease);
    servers_changed();
}
