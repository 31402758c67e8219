//! One waiting claim, and the transitions between its phases. No I/O: the time is an argument.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;

use crate::clock::{Instant, Now};
use crate::store::Woken;
use crate::types::{Claim, Grant, Ticket};

/// Where a wait stands.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Phase {
    /// The store does not keep it queued yet, so a caller that awaits it must resend it.
    Submitted,
    /// It is queued, and there is no news.
    Queued,
    /// It is queued, and its caller has not seen its ticket.
    Moved,
    /// Its caller must resend it to learn more.
    Unsure,
    /// It has this grant, whose lease counts from this time.
    Granted(Grant, Now),
    /// Its caller has not asked for too long. The store may still have it.
    Abandoned,
}

/// What a store has learnt about a waiter.
#[derive(Clone, Copy, Debug)]
pub(crate) enum News {
    /// From now on the store keeps it queued.
    Queued,
    /// Its ticket has changed.
    Moved,
    /// It may not be queued, or only a new request can tell.
    Unsure,
    /// It was handed the lock after this time.
    Granted(Grant, Now),
}

#[derive(Debug)]
pub(crate) struct Waiter<C> {
    /// Its name and id never change.
    pub(crate) ticket: Ticket,
    pub(crate) ttl: Duration,
    pub(crate) data: C,
    phase: Phase,
    /// The calls that are submitting or awaiting it.
    calls: u32,
    /// Wakes them, and tells them from those of an earlier wait with the same id.
    wake: Arc<Notify>,
    /// When the last call ended.
    last_active: Instant,
    patience: Duration,
}

impl<C> Waiter<C> {
    /// Takes over the ticket and the calls of an `earlier` waiter for the claim.
    pub(super) fn new(
        claim: &Claim,
        now: Instant,
        patience: Duration,
        data: C,
        earlier: Option<Self>,
    ) -> Self {
        let (ticket, calls, wake) = match earlier {
            Some(Self { ticket, calls, wake, .. }) => (ticket, calls, wake),
            None => (Ticket::new(claim), 0, Arc::default()),
        };
        Self {
            ticket,
            ttl: claim.ttl,
            data,
            phase: Phase::Submitted,
            calls,
            wake,
            last_active: now,
            patience,
        }
    }

    pub(crate) fn phase(&self) -> Phase {
        self.phase
    }

    /// A grant outranks doubt, and doubt a new position.
    pub(crate) fn learn(&mut self, news: News) {
        self.phase = match (self.phase, news) {
            (Phase::Abandoned, _) => Phase::Abandoned,
            (_, News::Granted(grant, sent)) => Phase::Granted(grant, sent),
            (Phase::Submitted | Phase::Queued | Phase::Moved, News::Unsure) => Phase::Unsure,
            (Phase::Submitted, News::Queued) => Phase::Queued,
            (Phase::Queued, News::Moved) => Phase::Moved,
            (phase, _) => phase,
        };
    }

    /// What to tell its caller, if anything.
    pub(super) fn take(&mut self) -> Option<Woken> {
        let (woken, phase) = match self.phase {
            Phase::Queued => return None,
            Phase::Moved => (Woken::Waiting(self.ticket.clone()), Phase::Queued),
            Phase::Unsure => (Woken::Look, Phase::Queued),
            Phase::Granted(grant, sent) => (Woken::Granted { grant, sent }, self.phase),
            Phase::Submitted | Phase::Abandoned => (Woken::Look, self.phase),
        };
        self.phase = phase;
        Some(woken)
    }

    pub(super) fn abandon(&mut self) {
        debug_assert_eq!(self.calls, 0, "a claim is wanted while a call awaits it");
        self.phase = Phase::Abandoned;
    }

    pub(super) fn is_abandoned(&self) -> bool {
        matches!(self.phase, Phase::Abandoned)
    }

    /// Whether its caller would pick up a grant.
    pub(crate) fn is_wanted(&self, now: Instant) -> bool {
        !self.is_abandoned() && (self.calls > 0 || now < self.last_active.plus(self.patience))
    }

    pub(super) fn begin_call(&mut self) -> Arc<Notify> {
        self.calls += 1;
        self.wake.clone()
    }

    /// Whether `wake` came from this waiter's [`begin_call`](Self::begin_call).
    pub(super) fn has_call(&self, wake: &Arc<Notify>) -> bool {
        Arc::ptr_eq(&self.wake, wake)
    }

    pub(super) fn end_call(&mut self, now: Instant) {
        (self.calls, self.last_active) = (self.calls - 1, now);
    }

    /// What wakes its calls, if it has any.
    pub(super) fn call(&self) -> Option<Arc<Notify>> {
        (self.calls > 0).then(|| self.wake.clone())
    }

    /// The same, if there is a reason to.
    pub(super) fn call_with_news(&self) -> Option<Arc<Notify>> {
        if let Phase::Submitted | Phase::Queued = self.phase { None } else { self.call() }
    }
}
