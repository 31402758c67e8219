//! What the store has told a crowd. A held-back caller has asked nothing itself, so its result rests on this.

use std::collections::BTreeSet;

use crate::acquire::deadline::OVERTIME;
use crate::acquire::shared::overload::Call;
use crate::clock::Instant;
use crate::types::{Error, Holder};

/// A shared claim's limit, and a number that makes the key unique.
pub(super) type ClaimKey = (Instant, u64);

#[derive(Debug, Default)]
pub(super) struct News {
    /// When the store last answered any claim of the crowd.
    answered: Option<Instant>,
    /// The error of a shared claim and when it arrived, if no answer has followed it.
    error: Option<(Instant, Error)>,
    /// The shared claims that are in the store's queue.
    queued: BTreeSet<ClaimKey>,
    /// The last holder that a shared claim has heard of.
    pub(super) holder: Option<Holder>,
}

/// What the store has said during the call of a held-back caller.
#[derive(Debug)]
pub(crate) enum Heard {
    Busy(Option<Box<Holder>>),
    Failing(Error),
    Nothing,
}

impl News {
    pub(super) fn answered(&mut self, at: Instant) {
        self.answered = self.answered.max(Some(at));
        self.error = None;
    }

    pub(super) fn failed(&mut self, error: &Error, at: Instant) {
        self.error = Some((at, error.clone()));
    }

    pub(super) fn queued(&mut self, claim: ClaimKey) {
        self.queued.insert(claim);
    }

    pub(super) fn dequeued(&mut self, claim: ClaimKey) {
        self.queued.remove(&claim);
    }

    pub(super) fn queued_claims(&self) -> usize {
        self.queued.len()
    }

    /// Whether `call` would report a missing reply, although the store has queued a claim that is now overdue.
    pub(super) fn awaits_withdrawal(&self, call: Call) -> bool {
        !self.queued.is_empty() && matches!(self.heard(call), Heard::Nothing)
    }

    pub(super) fn heard(&self, call: Call) -> Heard {
        // The cause of an earlier error may have passed. The caller itself looks for an outage or grace that lasts.
        if let Some((_, error)) = self.error.as_ref().filter(|(at, _)| *at >= call.began) {
            return Heard::Failing(error.clone());
        }
        let was_answered = self.answered >= Some(call.began);
        // A claim that has outlasted its limit is no longer polled, or its withdrawal has gone unanswered.
        let is_queued = self.queued.last().is_some_and(|(end, _)| end.plus(OVERTIME) >= call.deadline());
        if was_answered || is_queued {
            return Heard::Busy(self.holder.clone().map(Box::new));
        }
        Heard::Nothing
    }
}
