//! The table of claims: which attempt is current for each, and in which phase.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use super::attempt::Attempt;
use super::rivals::Rivals;
use crate::clock::collections::HashMap;
use crate::clock::task::locked;
use crate::clock::{self, Instant};
use crate::store::swept::Swept;
use crate::types::{Claim, ClaimId, FencingToken, Grant, Ticket};

/// How long a claim is tracked after its lease expires, in case it is resubmitted or released.
const RETENTION: Duration = Duration::from_secs(60);
/// How long a queued claim is tracked without any activity.
const QUEUED_RETENTION: Duration = Duration::from_secs(3600);

#[derive(Clone, Debug)]
enum Phase {
    /// The claim is being submitted.
    Open,
    /// The claim was granted with this token, and is valid until this instant.
    Held(FencingToken, Instant),
    Queued(Place),
    /// The claim was handed one node, and has not yet been resubmitted to the others.
    HandedOff,
    /// The claim leads without a majority, and keeps its grants and places for its next call.
    Leading(Rivals),
    /// The claim has failed or was released. If it is submitted again, it gets another attempt.
    Ended,
}

/// Where a claim waits.
#[derive(Clone, Debug)]
pub(crate) struct Place {
    pub(crate) node: usize,
    /// The ticket that `node` issued.
    pub(crate) ticket: Box<Ticket>,
    /// When to resubmit the claim if no hand-off has come.
    pub(crate) check_at: Instant,
}

#[derive(Debug)]
struct Entry {
    attempt: Arc<Attempt>,
    /// The attempt that has the claim's own id.
    first: Arc<Attempt>,
    phase: Phase,
    expires: Instant,
}

/// What an attempt has achieved in earlier calls.
#[derive(Debug)]
pub(crate) enum Progress {
    None,
    Holds(FencingToken),
    QueuedAt(usize),
    HandedOff,
    Leads(Rivals),
}

/// The state from which a call to `acquire` starts.
#[derive(Debug)]
pub(crate) struct Start {
    pub(crate) attempt: Arc<Attempt>,
    pub(crate) progress: Progress,
    /// An earlier attempt that the caller must release.
    pub(crate) replaced: Option<Arc<Attempt>>,
}

/// All claims that are being submitted, held, queued or being released.
#[derive(Debug, Default)]
pub(crate) struct ClaimTable(Mutex<Entries>);

#[derive(Debug, Default)]
struct Entries {
    by_claim: Swept<HashMap<ClaimId, Entry>>,
}

impl Entries {
    /// Makes `attempt` the claim's current one.
    fn open(&mut self, id: ClaimId, attempt: Arc<Attempt>, expires: Instant) {
        let first = self.by_claim.remove(&id).map_or_else(|| attempt.clone(), |entry| entry.first);
        self.by_claim.insert(id, Entry { attempt, first, phase: Phase::Open, expires });
    }

    fn entry(&mut self, id: ClaimId, attempt: &Arc<Attempt>) -> Option<&mut Entry> {
        self.by_claim.get_mut(&id).filter(|entry| Arc::ptr_eq(&entry.attempt, attempt))
    }
}

impl ClaimTable {
    fn entries(&self) -> MutexGuard<'_, Entries> {
        locked(&self.0)
    }

    pub(crate) fn len(&self) -> usize {
        self.entries().by_claim.len()
    }

    pub(crate) fn contains(&self, id: ClaimId) -> bool {
        self.entries().by_claim.contains_key(&id)
    }

    /// Resumes the claim's current attempt if it is still usable, and starts a new one otherwise.
    pub(crate) fn begin(&self, claim: &Claim, nodes: usize, now: Instant) -> Start {
        let mut entries = self.entries();
        entries.by_claim.sweep(|all| all.retain(|_, entry| entry.expires > now));
        let expires = now.plus(claim.ttl).plus(RETENTION);
        let current = entries.by_claim.get(&claim.id);
        let progress = current.and_then(|entry| match entry.phase {
            Phase::Held(token, valid_until) => (valid_until > now).then_some(Progress::Holds(token)),
            _ if !entry.attempt.is_resumable() => None,
            Phase::Open => Some(Progress::None),
            Phase::Queued(Place { node, .. }) => Some(Progress::QueuedAt(node)),
            Phase::HandedOff => Some(Progress::HandedOff),
            Phase::Leading(ref rivals) => Some(Progress::Leads(rivals.clone())),
            Phase::Ended => None,
        });
        let fresh = |attempt, replaced| Start { attempt, progress: Progress::None, replaced };
        let start = match (current.map(|entry| entry.attempt.clone()), progress) {
            (Some(attempt), Some(progress)) => Start { attempt, progress, replaced: None },
            (Some(replaced), None) => fresh(Attempt::another(claim, nodes), Some(replaced)),
            (None, _) => fresh(Attempt::first(claim, nodes), None),
        };
        entries.open(claim.id, start.attempt.clone(), expires);
        start
    }

    /// Replaces the current attempt, which the caller must release, with a new one.
    pub(crate) fn begin_again(&self, claim: &Claim, nodes: usize) -> Arc<Attempt> {
        let next = Attempt::another(claim, nodes);
        let expires = clock::now().plus(claim.ttl).plus(RETENTION);
        self.entries().open(claim.id, next.clone(), expires);
        next
    }

    /// Returns `false` if the attempt was released in the meantime.
    pub(crate) fn mark_held(
        &self,
        id: ClaimId,
        attempt: &Arc<Attempt>,
        token: FencingToken,
        valid_until: Instant,
    ) -> bool {
        self.advance(id, attempt, Phase::Held(token, valid_until), valid_until.plus(RETENTION))
    }

    /// Returns `false` if the attempt was released in the meantime.
    pub(crate) fn mark_queued(&self, id: ClaimId, attempt: &Arc<Attempt>, place: Place) -> bool {
        self.advance(id, attempt, Phase::Queued(place), clock::now().plus(QUEUED_RETENTION))
    }

    /// Returns `false` if the attempt was released in the meantime.
    pub(crate) fn mark_leading(&self, id: ClaimId, attempt: &Arc<Attempt>, rivals: Rivals) -> bool {
        self.advance(id, attempt, Phase::Leading(rivals), clock::now().plus(QUEUED_RETENTION))
    }

    fn advance(&self, id: ClaimId, attempt: &Arc<Attempt>, phase: Phase, expires: Instant) -> bool {
        match self.entries().entry(id, attempt) {
            None | Some(Entry { phase: Phase::Ended, .. }) => false,
            Some(entry) => {
                (entry.phase, entry.expires) = (phase, expires);
                true
            }
        }
    }

    /// The attempt and place of a queued claim. Extends the entry's retention.
    pub(crate) fn queued(&self, id: ClaimId) -> Option<(Arc<Attempt>, Place)> {
        let mut entries = self.entries();
        let entry = entries.by_claim.get_mut(&id)?;
        let Phase::Queued(place) = &entry.phase else { return None };
        entry.expires = clock::now().plus(QUEUED_RETENTION);
        Some((entry.attempt.clone(), place.clone()))
    }

    /// Records a hand-off by `node`, if the attempt is still queued.
    pub(crate) fn mark_handed_off(&self, id: ClaimId, attempt: &Arc<Attempt>, node: usize, grant: &Grant) {
        let mut entries = self.entries();
        let Some(entry) = entries.entry(id, attempt) else { return };
        if matches!(entry.phase, Phase::Queued(..)) {
            attempt.record_hand_off(node, grant);
            entry.phase = Phase::HandedOff;
        }
    }

    /// The attempt of a waiter that has a node, and must ask for the others.
    pub(crate) fn handed_off(&self, id: ClaimId) -> Option<Arc<Attempt>> {
        match self.entries().by_claim.get(&id)? {
            Entry { attempt, phase: Phase::HandedOff | Phase::Leading(_), .. } => Some(attempt.clone()),
            _ => None,
        }
    }

    /// If the hold is valid, calls `work` with the table locked, which excludes a concurrent release.
    pub(crate) fn while_valid<T>(
        &self,
        id: ClaimId,
        attempt: &Arc<Attempt>,
        work: impl FnOnce(FencingToken) -> Option<T>,
    ) -> Option<T> {
        let mut entries = self.entries();
        match entries.entry(id, attempt)?.phase {
            Phase::Held(token, valid_until) if valid_until > clock::now() => work(token),
            _ => None,
        }
    }

    /// The attempt and token of a claim that holds its lock through this store.
    pub(crate) fn held(&self, id: ClaimId) -> Option<(Arc<Attempt>, FencingToken)> {
        match self.entries().by_claim.get(&id)? {
            Entry { attempt, phase: Phase::Held(token, _), .. } => Some((attempt.clone(), *token)),
            _ => None,
        }
    }

    /// Records a renewal. If the hold is still valid, calls `while_valid` with the table locked, which
    /// excludes a concurrent release.
    pub(crate) fn renewed(
        &self,
        id: ClaimId,
        attempt: &Arc<Attempt>,
        until: Instant,
        while_valid: impl FnOnce(FencingToken),
    ) {
        let mut entries = self.entries();
        let Some(entry) = entries.entry(id, attempt) else { return };
        if let Phase::Held(token, valid_until) = &mut entry.phase {
            *valid_until = until;
            entry.expires = until.plus(RETENTION);
            if until > clock::now() {
                while_valid(*token);
            }
        }
    }

    /// Ends a claim, if `attempt` is still its current one.
    pub(crate) fn end_attempt(&self, id: ClaimId, attempt: &Arc<Attempt>) {
        if let Some(entry) = self.entries().entry(id, attempt) {
            entry.phase = Phase::Ended;
        }
    }

    /// Ends a claim and returns its attempt, or `None` if it is unknown.
    pub(crate) fn end(&self, id: ClaimId) -> Option<Arc<Attempt>> {
        let mut entries = self.entries();
        let entry = entries.by_claim.get_mut(&id)?;
        entry.phase = Phase::Ended;
        Some(entry.attempt.clone())
    }

    /// Removes a claim that has ended and been released. The first attempt must have left nothing in flight,
    /// because an unknown claim starts again with its own id. The entry also stays after a failed release,
    /// whose retry must find the attempt again.
    pub(crate) fn forget(&self, id: ClaimId) {
        let mut entries = self.entries();
        if let Some(Entry { attempt, first, phase: Phase::Ended, .. }) = entries.by_claim.get(&id)
            && first.is_blank()
            && attempt.is_released()
        {
            entries.by_claim.remove(&id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Name;

    #[test]
    fn attempt_that_a_node_refuses_is_replaced() {
        let claim = Claim::new(Name::new("a").unwrap(), clock::claim_id(), Duration::from_secs(1));
        let claims = ClaimTable::default();
        let begin = || claims.begin(&claim, 3, clock::now());
        let first = begin().attempt;
        assert!(Arc::ptr_eq(&begin().attempt, &first), "the attempt is resumed");
        first.retire_at(1);
        let next = begin();
        assert_ne!(next.attempt.claim.id, first.claim.id);
        assert!(next.replaced.is_some_and(|replaced| Arc::ptr_eq(&replaced, &first)), "the old attempt");
    }
}
