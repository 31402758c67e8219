//! What an exclusive claim does about the [line](crate::stores::consul::format::line).
//!
//! The line decides only when a claim is sent. It adds operations to the claim's transaction, and removes none.

use std::time::Duration;

use super::places::Removal;
use super::reading::Reading;
use super::waiting::Obstacle;
use super::watch::{InLine, Watch};
use crate::clock::task::spawn_boxed;
use crate::clock::{self, Instant};
use crate::stores::consul::ConsulStore;
use crate::stores::consul::format::keys::{LOCK_FLAGS, Occupant, earlier_waiter};
use crate::stores::consul::format::line::{Line, Rank, flag_key};
use crate::stores::consul::format::messages::{Entry, Op, TxnError};
use crate::types::{Acquired, Claim, Held, Ticket};

/// How long a grant waits for the deletions that its own transaction could not make.
const MAX_CLEANUP_WAIT: Duration = Duration::from_millis(100);

/// One attempt's part in the line.
#[derive(Debug)]
pub(super) struct Turn {
    step: Step,
    /// `None` if the claim ignores the line.
    patient_until: Option<Instant>,
    /// The latest index that the attempt has seen.
    index: u64,
    /// Whether the attempt has seen a waiter in the queue of readers and permits.
    pub(super) has_queue: bool,
}

#[derive(Debug)]
enum Step {
    Ignore,
    /// A newcomer's claim requires this key to be absent.
    CheckFlag(String),
    /// It is the claim's turn.
    Remove(Removal),
}

impl Turn {
    pub(super) const IGNORED: Self =
        Self { step: Step::Ignore, patient_until: None, index: 0, has_queue: false };

    pub(super) fn has_ops(&self) -> bool {
        !matches!(self.step, Step::Ignore)
    }

    /// The operations that begin the claim's transaction.
    pub(super) fn ops(&self) -> Vec<Op<'_>> {
        match &self.step {
            Step::Ignore => Vec::new(),
            Step::CheckFlag(flag) => vec![Op::new("check-not-exists", flag)],
            Step::Remove(removal) => removal.ops(),
        }
    }

    /// Whether the transaction has failed because there is a line.
    pub(super) fn has_met_flag(&self, errors: &[TxnError]) -> bool {
        matches!(self.step, Step::CheckFlag(_)) && errors.iter().any(|error| error.op_index == 0)
    }

    /// Takes in a read of the lock's keys. Returns whether the claim must leave a free lock to others.
    pub(super) fn yields_to(&mut self, key: &str, reading: &Reading) -> bool {
        self.index = reading.index;
        self.has_queue = reading.line.has_queue;
        if reading.line.places.is_empty() {
            self.step = Step::Remove(Removal::new(key, vec![flag_key(key)]));
        } else if self.patient_until.is_none_or(|until| clock::now() >= until) {
            self.step = Step::Ignore;
        }
        matches!(self.step, Step::CheckFlag(_))
    }
}

impl ConsulStore {
    /// Until when the claim leaves a free lock to those in line. `None` if it ignores the line.
    pub(super) fn patient_until(&self, claim: &Claim) -> Option<Instant> {
        (!claim.patience.is_zero() && self.waiting.places.are_allowed())
            .then(|| clock::now().plus(claim.patience))
    }

    /// Lets a process that locks a contended mutex in a loop go straight back in line, with the index of its last grant.
    /// Otherwise a distant one would miss its next turn, during the round trips that only find the line. Returns `None`
    /// if the claim must be sent after all.
    pub(super) async fn return_to_line(&self, claim: &Claim, key: &str, until: Instant) -> Option<Acquired> {
        let index = claim.queue.then(|| self.contended.take_recent(&claim.name))??;
        let rank = Rank { index: index + 1, id: claim.id };
        let writing = self.waiting.with_new(&claim.name, |watch| {
            watch.waiters.is_empty().then_some(())?;
            let in_line = InLine { claim: claim.clone(), rank, patient_until: until };
            watch.waiter(claim.id, Some(in_line)).trying_since = Some(clock::now());
            self.waiting.places.write(key, rank, 0)
        })?;
        let reading = Reading::of(key, writing.await.ok()?);
        let blocked = match &reading.lock {
            Some(lock) if reading.is_held() && lock.flags == LOCK_FLAGS => {
                let holder = Occupant::of(Some(lock)).into_holder(None).unwrap_or_default();
                Some((self.with_remaining(&claim.name, holder), Obstacle::Holder(lock.modify_index)))
            }
            None if !reading.line.ahead_of(rank).is_empty() => Some((earlier_waiter(), Obstacle::Line)),
            _ => None,
        };
        self.waiting.with(&claim.name, |watch| {
            if reading.index > watch.line_index {
                watch.record(&reading, clock::now());
            }
        });
        let (holder, obstacle) = blocked?;
        self.waiting.failed(&claim.name, claim.id, None, obstacle);
        Some(Acquired::Queued(Ticket::without_queue(claim).with_holder(Some(holder))))
    }

    pub(super) fn begin_turn(&self, claim: &Claim, key: &str, patient_until: Option<Instant>) -> Turn {
        let mut turn = Turn { patient_until, ..Turn::IGNORED };
        if patient_until.is_some() {
            turn.step = Step::CheckFlag(flag_key(key));
        }
        self.waiting.with(&claim.name, |watch| {
            let Watch { waiters, line, line_index, .. } = watch;
            turn.index = *line_index;
            let Some(waiter) = waiters.iter_mut().find(|waiter| waiter.id == claim.id) else { return };
            turn.has_queue = line.has_queue;
            let Some(woken_at) = waiter.trying_since.replace(clock::now()) else { return };
            // A waiter that races because its time is running out leaves the others their places.
            let passing = waiter.in_line.as_ref().filter(|in_line| woken_at < in_line.patient_until);
            let passed = passing.map_or(&[][..], |in_line| line.ahead_of(in_line.rank));
            let own = self.waiting.places.settled_key(claim.id);
            let keys: Vec<_> = own.into_iter().chain(passed.iter().map(|place| place.key.clone())).collect();
            turn.step = if keys.is_empty() || !self.waiting.places.are_allowed() {
                Step::Ignore
            } else {
                Step::Remove(Removal::new(key, line.with_unused_flag(keys)))
            };
        });
        turn
    }

    /// Ends the turn of a claim whose transaction has been committed at `index`, with these results.
    pub(super) async fn end_turn(
        &self,
        claim: &Claim,
        key: &str,
        turn: &Turn,
        results: &[Entry],
        index: u64,
    ) {
        let Step::Remove(removal) = &turn.step else { return };
        let places = self.waiting.places.clone();
        places.removed_by(claim.id, removal);
        if let Some(rest) = removal.rest(results) {
            let removing = spawn_boxed(&self.client.runtime, async move {
                places.remove(rest).await;
            });
            clock::timeout_at(clock::now().plus(MAX_CLEANUP_WAIT), removing).await;
        } else if !Line::of(key, results).places.is_empty() {
            self.contended.insert(&claim.name, index);
        }
    }

    /// Makes a claim a waiter, or records that its attempt has failed.
    pub(super) fn wait_behind(&self, claim: &Claim, turn: &Turn, obstacle: Obstacle) {
        let index = match obstacle {
            Obstacle::Holder(index) => index.max(turn.index),
            Obstacle::Delay(_) | Obstacle::Line => turn.index,
        };
        let rank = Rank { index, id: claim.id };
        let in_line =
            turn.patient_until.map(|patient_until| InLine { claim: claim.clone(), rank, patient_until });
        self.waiting.failed(&claim.name, claim.id, in_line, obstacle);
    }

    /// The claim of a waiter that gives up behind others, which may be dead and leave the lock free. Only a retry
    /// policy ends a wait like that, because the store does not know when a policy runs out.
    pub(super) fn last_claim(&self, held: &Held) -> Option<Claim> {
        let claim = self.waiting.with(&held.name, |watch| {
            let now = clock::now();
            let in_line = watch.find(held.id)?.in_line.as_ref().filter(|it| now < it.patient_until)?;
            let (claim, rank) = (in_line.claim.clone(), in_line.rank);
            if !watch.may_be_free(rank) {
                return None;
            }
            watch.find(held.id)?.trying_since = Some(now);
            Some(Claim { patience: Duration::ZERO, time_left: Duration::ZERO, ..claim })
        });
        claim.flatten()
    }
}
