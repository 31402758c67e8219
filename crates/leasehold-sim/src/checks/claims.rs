//! What the callers have asked their stores about each claim, and what they were told.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use leasehold::store::{Claim, ClaimId, Name};

use crate::backend::backends;
use crate::machine::{Machine, Role, elapsed};

/// The part of an id that all attempts of a quorum share.
pub(super) type Stem = [u8; 8];

pub(super) fn stem(id: ClaimId) -> Stem {
    *id.as_bytes().first_chunk().expect("sixteen bytes")
}

/// One use of an id, from its first request to its confirmed release.
#[derive(Clone, Debug)]
pub(super) struct Submission {
    id: ClaimId,
    pub(super) name: Name,
    /// The true time of its first request.
    pub(super) time: Duration,
    /// What the slowest clock that can give it a token showed then, in microseconds.
    pub(super) clock: u128,
    pub(super) is_renewed: bool,
    /// How many renewals have been sent.
    pub(super) renewals: u32,
    stage: Stage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    InUse,
    /// A renewal has been answered with `Lost`.
    Lost,
    Released,
}

thread_local! {
    static SUBMISSIONS: RefCell<BTreeMap<Stem, Submission>> = RefCell::default();
}

pub(super) fn reset() {
    SUBMISSIONS.take();
}

pub(super) fn submission(id: ClaimId) -> Option<Submission> {
    SUBMISSIONS.with_borrow(|all| all.get(&stem(id)).cloned())
}

pub(super) fn submitted(claim: &Claim) {
    if submission(claim.id).is_some_and(|earlier| earlier.stage != Stage::Released) {
        return;
    }
    // The clients of several nodes propose tokens by their own clocks.
    let counts = |machine: &Machine| machine.role() == Role::Server || backends().len() > 1;
    let slowest = Machine::all().into_iter().filter(counts).map(|machine| machine.now().wall).min();
    let lag = backends().iter().map(|backend| backend.token_lag()).max().unwrap_or_default();
    let submission = Submission {
        id: claim.id,
        name: claim.name.clone(),
        time: elapsed(),
        clock: slowest.unwrap_or_default().saturating_sub(lag).as_micros(),
        is_renewed: claim.renewed,
        renewals: 0,
        stage: Stage::InUse,
    };
    SUBMISSIONS.with_borrow_mut(|all| all.insert(stem(claim.id), submission));
}

fn advance(id: ClaimId, stage: Stage) {
    SUBMISSIONS.with_borrow_mut(|all| all.get_mut(&stem(id)).map(|submission| submission.stage = stage));
}

pub(super) fn renewing(id: ClaimId) {
    SUBMISSIONS.with_borrow_mut(|all| all.get_mut(&stem(id)).map(|it| it.renewals += 1));
}

pub(super) fn told_of_loss(id: ClaimId) {
    advance(id, Stage::Lost);
}

pub(super) fn released(id: ClaimId) {
    advance(id, Stage::Released);
}

/// Whether the store has answered a renewal of the claim with `Lost`.
pub(crate) fn was_told_of_loss(id: ClaimId) -> bool {
    submission(id).is_some_and(|submission| submission.stage == Stage::Lost)
}

/// The claims that have been submitted for a lock so far.
pub fn claims_on(name: &Name) -> Vec<ClaimId> {
    SUBMISSIONS.with_borrow(|all| all.values().filter(|it| it.name == *name).map(|it| it.id).collect())
}
