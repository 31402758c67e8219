//! The client's rules for claims (clauses 23 to 26 of the contract), written once.
//!
//! [`ClaimState`] has the rules for one claim at one store. Whoever sends a claim keeps one: the waiting
//! caller, and a quorum or a changing ring for each of its nodes. Every store also passes its own calls through
//! a [`Ledger`] of them, so that the rules hold whoever calls it.

mod claim;
mod table;

use std::future::poll_fn;
use std::sync::{Mutex, MutexGuard};
use std::task::{Poll, Waker};
use std::time::Duration;

use crate::clock;
use crate::clock::host::{self, Branch};
use crate::clock::task::{locked, wake};
use crate::types::{Acquired, Claim, ClaimId, Error, Grant, Held, Released, Result, Withdrawal};
pub(crate) use claim::{ClaimState, Standing};
use table::Table;

/// The claims of one store's client.
#[derive(Debug, Default)]
pub(crate) struct Ledger(Mutex<Book>);

#[derive(Debug, Default)]
struct Book {
    table: Table,
    /// The calls that wait for the end of an earlier one for the same claim.
    followers: Vec<Waker>,
}

impl Ledger {
    fn book(&self) -> MutexGuard<'_, Book> {
        locked(&self.0)
    }

    fn update<T>(&self, id: ClaimId, ttl: Duration, change: impl FnOnce(&mut ClaimState) -> T) -> T {
        let mut book = self.book();
        let output = book.table.update((id, ttl), clock::now, change);
        if !book.followers.is_empty() {
            let followers = std::mem::take(&mut book.followers);
            drop(book);
            followers.into_iter().for_each(wake);
        }
        output
    }

    /// Begins an acquire, once any earlier one for the claim has ended or been dropped.
    ///
    /// # Errors
    /// Fails with an error that [needs a new claim](crate::Error::needs_new_claim) if a release could undo a
    /// grant.
    pub(crate) fn acquire<'a>(&'a self, claim: &'a Claim) -> impl Future<Output = Result<Acquiring<'a>>> {
        poll_fn(move |cx| {
            let mut book = self.book();
            let state = book.table.begin(claim.id);
            if state.is_in_flight() && state.is_live() {
                host::reached(Branch::OverlappingAcquire);
                if !book.followers.iter().any(|waker| waker.will_wake(cx.waker())) {
                    book.followers.push(cx.waker().clone());
                }
                return Poll::Pending;
            }
            Poll::Ready(match state.check_live().and_then(|()| state.sending(claim)) {
                Ok(()) => Ok(Acquiring { ledger: self, claim }),
                Err(error) => {
                    host::reached(Branch::RefusedId);
                    Err(error.for_name(&claim.name))
                }
            })
        })
    }

    /// Begins a caller's release. Send [`Releasing::held`], which also covers what the caller does not know.
    pub(crate) fn release(&self, held: &Held) -> Releasing<'_> {
        let (mut held, mut book) = (held.clone(), self.book());
        let state = book.table.begin(held.id);
        let is_repeated = state.is_spent() || state.is_being_released();
        state.complete(&mut held);
        state.release(held.suspect);
        Releasing { ledger: self, held, is_repeated, reply: None }
    }

    /// Begins a withdrawal. Returns `None` if the store must release the claim instead, because a request for it may
    /// still arrive or it is not known to wait.
    pub(crate) fn withdraw(&self, held: &Held) -> Option<Withdrawing<'_>> {
        let mut book = self.book();
        if held.suspect || !book.table.get(held.id)?.can_withdraw() {
            return None;
        }
        book.table.begin(held.id).release(false);
        Some(Withdrawing { ledger: self, id: held.id })
    }

    /// Refuses a repeated withdrawal of a granted claim, for a store that cannot repeat the grant. The store
    /// must not fall back to a release, which would end the hold.
    pub(crate) fn check_not_granted(&self, id: ClaimId) -> Result<()> {
        match self.state(id).standing() {
            Standing::Granted(..) => {
                Err(Error::invalid("the claim is not waiting, because it has been granted the lock"))
            }
            _ => Ok(()),
        }
    }

    /// Records a grant that was pushed to a waiter. Returns false if the waiter must resubmit instead: the claim
    /// has been released, or has waited so long that it was forgotten, and so was not protected from [`reap`].
    ///
    /// [`reap`]: Self::reap
    pub(crate) fn accept(&self, id: ClaimId, grant: &Grant) -> bool {
        self.update(id, grant.ttl, |state| {
            let is_live = state.is_live() && !state.is_clear();
            if is_live {
                state.handed_off(grant);
            }
            is_live
        })
    }

    /// Fails if the claim has been released or retired, for an acquire that is about to take another step.
    pub(crate) fn check_live(&self, id: ClaimId) -> Result<()> {
        self.book().table.get(id).map_or(Ok(()), ClaimState::check_live)
    }
}

/// Releases that a store makes on its own.
#[allow(dead_code, reason = "only some stores make any")]
impl Ledger {
    /// Returns what is known about a claim.
    pub(crate) fn state(&self, id: ClaimId) -> ClaimState {
        self.book().table.get(id).copied().unwrap_or_default()
    }

    /// Forbids an id whose claim the store is about to release, whatever its caller believes. An acquire in
    /// flight then fails.
    pub(crate) fn retire(&self, id: ClaimId) {
        self.update(id, Duration::ZERO, ClaimState::retire);
    }

    /// Whether an acquire that has ended went unanswered, and may still arrive.
    pub(crate) fn is_doubtful(&self, id: ClaimId) -> bool {
        self.book().table.get(id).is_some_and(ClaimState::is_doubtful)
    }

    /// Decides whether to release a grant that no waiter wants. If so, call [`reaped`](Self::reaped) afterwards.
    ///
    /// A message about a live claim does not prove that its grant is unwanted. A live claim is therefore
    /// released only if it `is_abandoned` and has never been given a grant.
    pub(crate) fn reap(&self, id: ClaimId, is_abandoned: bool) -> bool {
        self.book().table.reap(id, is_abandoned)
    }

    /// Ends the release that [`reap`](Self::reap) allowed.
    pub(crate) fn reaped(&self, id: ClaimId, is_answered: bool) {
        self.update(id, Duration::ZERO, |state| state.reaped(is_answered));
    }
}

/// An acquire in flight. Dropping it records that the request may still arrive.
#[derive(Debug)]
#[must_use]
pub(crate) struct Acquiring<'a> {
    ledger: &'a Ledger,
    claim: &'a Claim,
}

impl Acquiring<'_> {
    /// Records the reply and returns it, or an error if the claim was released meanwhile.
    pub(crate) fn answered(self, reply: Result<Acquired>) -> Result<Acquired> {
        let Self { ledger, claim } = self;
        std::mem::forget(self);
        let is_live = ledger.update(claim.id, claim.ttl, |state| {
            let is_live = state.check_live();
            state.answered(&reply);
            is_live
        });
        is_live.map_err(|error| {
            host::reached(Branch::ReleasedInFlight);
            error.for_name(&claim.name)
        })?;
        reply
    }
}

impl Drop for Acquiring<'_> {
    fn drop(&mut self) {
        self.ledger.update(self.claim.id, self.claim.ttl, ClaimState::cancelled);
    }
}

/// A release in flight. Dropping it records that the release may still arrive.
#[derive(Debug)]
#[must_use]
pub(crate) struct Releasing<'a> {
    ledger: &'a Ledger,
    /// The release to send to the store.
    pub(crate) held: Held,
    /// Whether an earlier release of the claim has no answer.
    #[allow(dead_code, reason = "only some stores need it")]
    pub(crate) is_repeated: bool,
    reply: Option<Result<Released>>,
}

impl Releasing<'_> {
    /// Records the reply and returns it.
    pub(crate) fn answered(mut self, reply: Result<Released>) -> Result<Released> {
        self.reply.insert(reply).clone()
    }
}

impl Drop for Releasing<'_> {
    fn drop(&mut self) {
        let ttl = self.held.extend.unwrap_or_default();
        self.ledger.update(self.held.id, ttl, |state| state.released(self.reply.as_ref()));
    }
}

/// A withdrawal in flight, during which only its own result can grant the claim. Dropping it forbids the id.
#[derive(Debug)]
#[must_use]
pub(crate) struct Withdrawing<'a> {
    ledger: &'a Ledger,
    id: ClaimId,
}

impl Withdrawing<'_> {
    /// Records the reply and returns it, or an error in place of a grant that was released meanwhile.
    pub(crate) fn answered(self, reply: Result<Withdrawal>) -> Result<Withdrawal> {
        let reply = reply?;
        let Self { ledger, id } = self;
        std::mem::forget(self);
        let ttl = match reply {
            Withdrawal::Granted(grant) => grant.ttl,
            Withdrawal::Left => Duration::ZERO,
        };
        ledger.update(id, ttl, |state| state.withdrawn(reply))
    }
}

impl Drop for Withdrawing<'_> {
    fn drop(&mut self) {
        self.ledger.update(self.id, Duration::ZERO, |state| state.released(None));
    }
}

#[cfg(test)]
mod tests;
