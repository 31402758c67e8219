//! Tracks what a client knows about one claim at one store. This module does no I/O.

use crate::types::{
    Acquired, Claim, Error, ErrorKind, FencingToken, Grant, Held, Released, Result, Withdrawal,
};

/// What the store's replies have shown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Standing {
    #[default]
    Absent,
    /// The claim was queued on this session, and may have been granted since.
    Queued(u64),
    /// The claim was granted with this token, on this session. The grant may have expired since.
    Granted(FencingToken, u64),
    /// The claim's grant is gone. A store with several nodes may still have a part of the grant.
    Lost,
}

/// The state of a claim's acquire requests. At most one request is in flight at a time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Requests {
    #[default]
    Answered,
    InFlight,
    /// A request went unanswered, and may still reach the store.
    Doubtful,
    InFlightAndDoubtful,
}

/// Whether the claim has ever asked to join the queue, or has been queued.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Exposure {
    #[default]
    None,
    Asked,
    Queued,
}

/// Whether the id may be submitted again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Validity {
    #[default]
    Usable,
    /// A release leaves a tombstone for the id, so the store rejects it.
    Withdrawn,
    /// A release that its caller has not seen answered may still arrive, and would undo a new grant.
    Spent,
}

/// The state of a claim. Its owner keeps it under one mutex, and decides and records in one critical section.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ClaimState {
    standing: Standing,
    requests: Requests,
    exposure: Exposure,
    validity: Validity,
    /// The number of releases in flight.
    releases: u32,
}

impl ClaimState {
    pub(crate) fn standing(&self) -> Standing {
        self.standing
    }

    /// Whether a request to acquire is in flight.
    pub(crate) fn is_in_flight(&self) -> bool {
        matches!(self.requests, Requests::InFlight | Requests::InFlightAndDoubtful)
    }

    pub(crate) fn is_being_released(&self) -> bool {
        self.releases > 0
    }

    /// Whether a request to acquire may still arrive, so that a release must leave a tombstone.
    pub(crate) fn is_suspect(&self) -> bool {
        self.requests != Requests::Answered
    }

    /// Like [`is_suspect`](Self::is_suspect), but ignores the request in flight.
    pub(crate) fn is_doubtful(&self) -> bool {
        matches!(self.requests, Requests::Doubtful | Requests::InFlightAndDoubtful)
    }

    /// Whether the store is known to have queued the claim at some time.
    pub(crate) fn has_queued(&self) -> bool {
        self.exposure == Exposure::Queued
    }

    pub(crate) fn is_spent(&self) -> bool {
        self.validity == Validity::Spent
    }

    /// Whether the id may be submitted, and a grant to it relied on.
    pub(crate) fn is_live(&self) -> bool {
        self.validity == Validity::Usable && self.releases == 0
    }

    /// Whether the claim needs no release, because the store has nothing of it and no acquire can still
    /// arrive.
    pub(crate) fn is_clear(&self) -> bool {
        self.standing == Standing::Absent && !self.is_suspect()
    }

    /// Whether the claim is both clear and live, like one that has never been sent.
    pub(crate) fn is_blank(&self) -> bool {
        self.is_clear() && self.is_live()
    }

    /// Fails with an error that [needs a new claim](Error::needs_new_claim) unless the claim is live.
    pub(crate) fn check_live(&self) -> Result<()> {
        match self.validity {
            _ if self.is_live() => Ok(()),
            Validity::Withdrawn => Err(Error::withdrawn_claim()),
            Validity::Usable | Validity::Spent => Err(Error::spent_claim()),
        }
    }

    /// Records that `claim` is about to be sent, unless it is no longer live.
    pub(crate) fn sending(&mut self, claim: &Claim) -> Result<()> {
        debug_assert!(!self.is_in_flight(), "requests for one claim must not overlap");
        self.check_live()?;
        self.requests = if self.is_suspect() { Requests::InFlightAndDoubtful } else { Requests::InFlight };
        self.exposure = self.exposure.max(if claim.queue { Exposure::Asked } else { Exposure::None });
        Ok(())
    }

    /// Records the reply to the request in flight.
    pub(crate) fn answered(&mut self, reply: &Result<Acquired>) {
        debug_assert!(self.is_in_flight(), "a reply needs a request");
        let mut is_doubtful = self.requests == Requests::InFlightAndDoubtful;
        match reply {
            Ok(Acquired::Granted(grant)) => self.granted(grant),
            Ok(Acquired::Queued(ticket)) => {
                (self.standing, self.exposure) = (Standing::Queued(ticket.session), Exposure::Queued);
                // No position means that the request to join the queue went unanswered.
                is_doubtful |= ticket.is_queued() && ticket.ahead().is_none();
            }
            // A request that does not queue leaves an earlier entry in the queue.
            Ok(Acquired::Busy(_)) if matches!(self.standing, Standing::Queued(_)) => {}
            Ok(Acquired::Busy(_)) => self.standing = Standing::Absent,
            Err(error) => {
                is_doubtful |= error.kind() == ErrorKind::Unknown;
                if error.needs_new_claim() && error.is_transient() {
                    self.retire();
                } else if error.needs_new_claim() {
                    self.validity = self.validity.max(Validity::Withdrawn);
                }
            }
        }
        self.requests = if is_doubtful { Requests::Doubtful } else { Requests::Answered };
    }

    /// Undoes [`sending`](Self::sending), for a request that has never reached the store and never will.
    pub(crate) fn recalled(&mut self) {
        self.requests = if self.is_doubtful() { Requests::Doubtful } else { Requests::Answered };
    }

    /// Records that the request in flight, if any, will get no reply.
    pub(crate) fn cancelled(&mut self) {
        if self.is_in_flight() {
            self.requests = Requests::Doubtful;
        }
    }

    pub(crate) fn granted(&mut self, grant: &Grant) {
        self.standing = Standing::Granted(grant.token, grant.session);
    }

    /// Records a grant that came from the queue.
    pub(crate) fn handed_off(&mut self, grant: &Grant) {
        self.granted(grant);
        self.exposure = Exposure::Queued;
    }

    /// Records that the grant with `token` is gone.
    pub(crate) fn lost(&mut self, token: Option<FencingToken>) {
        if matches!(self.standing, Standing::Granted(own, _) if Some(own) == token) {
            self.standing = Standing::Lost;
        }
    }

    /// Forbids the id for good.
    pub(crate) fn retire(&mut self) {
        self.validity = Validity::Spent;
    }

    /// Returns `held` with this store's token and session for a renewal, or `None` if the claim has no grant.
    pub(crate) fn to_renew(self, held: &Held) -> Option<Held> {
        let Standing::Granted(token, session) = self.standing else { return None };
        Some(Held { token: Some(token), session, ..held.clone() })
    }

    /// The release that removes whatever the store may have of `claim`, if anything.
    pub(crate) fn to_release(self, claim: &Claim) -> Option<Held> {
        let (token, session) = match self.standing {
            _ if self.is_suspect() => (None, 0),
            Standing::Absent => return None,
            Standing::Lost => (None, 0),
            Standing::Queued(session) => (None, session),
            Standing::Granted(token, session) => (Some(token), session),
        };
        let mut held = Held { token, session, suspect: false, waiting: false, ..Held::unanswered(claim) };
        self.complete(&mut held);
        Some(held)
    }

    /// Makes a release leave a tombstone, and leave the queue, if that may be necessary.
    pub(crate) fn complete(&self, held: &mut Held) {
        held.suspect |= self.is_suspect();
        // A late request could queue the claim behind its own hold.
        let may_arrive = held.suspect && self.exposure != Exposure::None;
        held.waiting |= may_arrive || matches!(self.standing, Standing::Queued(_));
    }

    /// Records that a release is about to be sent. `has_tombstone` is true for the release of a suspect
    /// claim.
    pub(crate) fn release(&mut self, has_tombstone: bool) {
        self.releases += 1;
        if has_tombstone {
            self.validity = self.validity.max(Validity::Withdrawn);
        }
    }

    /// Records the end of a release. `reply` is `None` if the release was cancelled.
    pub(crate) fn released(&mut self, reply: Option<&Result<Released>>) {
        self.releases -= 1;
        match reply {
            Some(Ok(_)) => self.forget(),
            Some(Err(error)) if !error.is_transient() => {}
            _ => self.retire(),
        }
    }

    /// Whether the reply to a withdrawal would settle the claim: it has queued, and nothing else is on its way.
    pub(crate) fn can_withdraw(&self) -> bool {
        self.has_queued() && self.is_live() && !self.is_suspect() && !self.is_clear()
    }

    /// Records the reply to a withdrawal, which has counted as a [`release`](Self::release) until now.
    pub(crate) fn withdrawn(&mut self, reply: Withdrawal) -> Result<Withdrawal> {
        self.releases -= 1;
        match reply {
            Withdrawal::Left => self.forget(),
            Withdrawal::Granted(grant) if self.can_withdraw() => self.handed_off(&grant),
            // A release has overlapped the withdrawal, and may have reached the store after it.
            Withdrawal::Granted(_) => return Err(Error::spent_claim()),
        }
        Ok(reply)
    }

    /// Records the end of a release that the store made on its own. Such a release leaves no tombstone, so
    /// the caller's release must still cover everything.
    pub(crate) fn reaped(&mut self, is_answered: bool) {
        self.releases -= 1;
        if !is_answered {
            self.retire();
        }
    }

    /// Records that nothing more needs to be released.
    pub(crate) fn forget(&mut self) {
        self.standing = Standing::Absent;
        if self.requests == Requests::Doubtful {
            self.requests = Requests::Answered;
        }
    }
}
