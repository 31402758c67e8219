//! Waiting: a claim is queued at a single node, whose hand-off prompts it to acquire the others.

use std::sync::Arc;
use std::time::Duration;

use crate::clock::{self, Instant};
use crate::store::Woken;
use crate::stores::quorum::client::race::Call;
use crate::stores::quorum::state::claims::Place;
use crate::stores::quorum::state::contention::STALL_TIMEOUT;
use crate::stores::quorum::state::{NODE_TIMEOUT, Quorum};
use crate::types::{Acquired, Claim, ClaimId, Grant, Held, Result, Ticket, Withdrawal};

/// How often a waiter resubmits its claim, in case a release never reached the node where it is queued.
const POLL_INTERVAL: Duration = Duration::from_secs(10);

impl Quorum {
    /// Returns when a waiter with this ticket from its node should next check whether the queue has stalled.
    pub(crate) fn next_check(&self, ticket: &Ticket) -> Instant {
        let holder = ticket.holder().and_then(|holder| holder.id);
        let is_in_doubt = holder.is_some_and(|holder| self.contention.is_in_doubt(&ticket.name, holder));
        // Check after half the timeout. With the full timeout, a holder that was seen collecting its nodes
        // and then releasing them would seem to have stalled.
        let interval = if is_in_doubt { STALL_TIMEOUT / 2 } else { POLL_INTERVAL };
        clock::now().plus(interval + clock::jitter(interval / 4))
    }

    /// Waits at the node where the claim is queued.
    pub(crate) async fn wait_for_grant(&self, ticket: &Ticket) -> Woken {
        let Some((attempt, mut place)) = self.claims.queued(ticket.id) else { return Woken::Look };
        let node = &self.nodes[place.node];
        let Some(store) = node.opened() else { return Woken::Look };
        let changed = node.changed.notified();
        tokio::pin!(changed);
        changed.as_mut().enable();
        if !node.is_in_service() {
            return Woken::Look;
        }
        // Skip the check while the queue is serving this client. The checks of thousands of waiters would
        // keep the client from using its hand-offs.
        let check_is_due = async {
            loop {
                clock::sleep(place.check_at.since(clock::now())).await;
                if !self.contention.is_serving(&ticket.name, place.node, clock::now()) {
                    break;
                }
                place.check_at = self.next_check(&place.ticket);
            }
        };
        let woken = tokio::select! {
            biased;
            woken = store.wait_for_grant(&place.ticket) => woken,
            () = changed => Woken::Look,
            () = check_is_due => Woken::Look,
        };
        match woken {
            Woken::Granted { grant, .. } => {
                // Only one node has granted. Resubmitting gets the rest, which the last holder is releasing.
                self.ballots.observe(grant.token);
                self.claims.mark_handed_off(ticket.id, &attempt, place.node, &grant);
                Woken::Look
            }
            Woken::Waiting(now) => {
                let updated = ticket.clone().updated_from(&now);
                if self.claims.mark_queued(ticket.id, &attempt, Place { ticket: Box::new(now), ..place }) {
                    Woken::Waiting(updated)
                } else {
                    Woken::Look
                }
            }
            Woken::Look => Woken::Look,
        }
    }

    /// Waits for a hand-off to a waiter whose check is held up. Returns whether the waiter has been handed
    /// the node where it is queued.
    pub(crate) async fn await_hand_off(&self, id: ClaimId) -> bool {
        while let Some((attempt, place)) = self.claims.queued(id) {
            let Some(store) = self.nodes[place.node].opened() else { break };
            match store.wait_for_grant(&place.ticket).await {
                Woken::Granted { grant, .. } => {
                    self.ballots.observe(grant.token);
                    self.claims.mark_handed_off(id, &attempt, place.node, &grant);
                    return true;
                }
                Woken::Waiting(ticket) => {
                    self.claims.mark_queued(id, &attempt, Place { ticket: Box::new(ticket), ..place });
                }
                Woken::Look => break,
            }
        }
        false
    }

    /// Makes a last try on the other nodes for a waiter whose own node is silent, and so cannot have notified
    /// it of a release.
    async fn try_elsewhere(self: &Arc<Self>, id: ClaimId) -> Option<Grant> {
        let (attempt, place) = self.claims.queued(id)?;
        let claim = Claim { id, time_left: NODE_TIMEOUT, ..attempt.claim.clone() };
        let call = self.checks.enter(&claim.name);
        // If too many checks are running, one of this client's other waiters will find the lock if it is
        // free.
        if call.is_over_limit {
            return None;
        }
        let Ok(Acquired::Granted(grant)) = self.submit_without(&claim, place.node).await else { return None };
        Some(grant)
    }

    /// Leaves the queue. A waiter that has been handed its node tries for a majority instead, like `try_lock`.
    pub(crate) async fn withdraw(self: &Arc<Self>, held: &Held) -> Result<Withdrawal> {
        if let Some((attempt, place)) = self.claims.queued(held.id) {
            let call = Call::with(&self.nodes[place.node], |node| attempt.clone().withdraw(node));
            let reply = self.race(vec![call]).next_before(self.overdue_at(place.node)).await;
            match reply.and_then(|(_, reply)| reply) {
                Some(Withdrawal::Left) => {
                    drop(self.abandon(&Claim { id: held.id, ..attempt.claim.clone() }, &attempt));
                    return Ok(Withdrawal::Left);
                }
                Some(Withdrawal::Granted(grant)) => {
                    self.ballots.observe(grant.token);
                    self.claims.mark_handed_off(held.id, &attempt, place.node, &grant);
                }
                None => {
                    if let Some(grant) = Box::pin(self.try_elsewhere(held.id)).await {
                        return Ok(Withdrawal::Granted(grant));
                    }
                }
            }
        }
        if let Some(attempt) = self.claims.handed_off(held.id) {
            let claim = Claim { id: held.id, ..attempt.claim.clone() };
            if let Ok(Acquired::Granted(grant)) = Box::pin(self.submit(&claim)).await {
                return Ok(Withdrawal::Granted(grant));
            }
        }
        self.release(held).await.map(|_| Withdrawal::Left)
    }
}
