//! Releasing: contacts every node that may have the claim, and defers the release for those that are down.

use std::sync::Arc;
use std::time::Duration;

use crate::clock::task::{locked, spawn_on};
use crate::clock::{self, Instant};
use crate::stores::quorum::client::node::{Node, timed_out};
use crate::stores::quorum::client::outcomes::grouped;
use crate::stores::quorum::client::race::{Call, Race};
use crate::stores::quorum::state::attempt::{Attempt, EXPIRY_MARGIN, attempt_id};
use crate::stores::quorum::state::{NEEDED_NODE_TIMEOUT, NODE_TIMEOUT, Quorum};
use crate::types::{Binding, Claim, ClaimId, Error, Held, Released, Result};

/// Extra time to wait for releases on slower nodes, on top of the time the majority took, so that a process
/// that exits right away leaves nothing behind.
pub(crate) const STRAGGLER_GRACE: Duration = Duration::from_millis(5);
/// How long a release is retried if the claim's TTL is unknown.
const UNKNOWN_LEASE: Duration = Duration::from_secs(60);

impl Quorum {
    pub(crate) async fn release(self: &Arc<Self>, held: &Held) -> Result<Released> {
        let is_unsent = locked(&self.unsent).remove(&held.id);
        if is_unsent && held.token.is_none() && !self.claims.contains(held.id) {
            return Ok(Released::NotHeld);
        }
        let started = clock::now();
        let nodes = self.nodes.len();
        let (mut by_other, mut known) = (0, None);
        let by_handle = |node: &Arc<Node>| {
            let until = started.plus(held.extend.unwrap_or(UNKNOWN_LEASE)).plus(EXPIRY_MARGIN);
            // The acquiring process only waited for a majority, so requests may still be in flight, and the
            // claim may still be queued at one node.
            let id = attempt_id(held.id, held.session);
            release_at(node, Held { id, session: 0, suspect: true, waiting: true, ..held.clone() }, until)
        };
        let (calls, wait_for): (Vec<Call<Result<Released>>>, usize) =
            if let Some((attempt, involved)) = self.begin_release(held.id) {
                let until = started.plus(attempt.claim.ttl).plus(EXPIRY_MARGIN);
                let mut wait_for = involved.len();
                let mut calls = self.release_calls(held.id, &attempt, &involved, until);
                if held.binding == Binding::Expiry {
                    // Another process may have renewed by handle and topped up other nodes.
                    let others = self.nodes.iter().filter(|node| !involved.contains(&node.index));
                    calls.extend(others.inspect(|node| attempt.retire_at(node.index)).map(by_handle));
                    wait_for = nodes;
                } else {
                    by_other = attempt.busy_count(&involved);
                }
                known = Some(attempt);
                (calls, wait_for)
            } else {
                (self.nodes.iter().map(by_handle).collect(), nodes)
            };
        let mut count =
            ReleaseTally { uninvolved: nodes - wait_for - by_other, by_other, ..ReleaseTally::default() };
        let mut race = Race::new(calls, &self.runtime, started.plus(NODE_TIMEOUT));
        let mut deadline = started.plus(NEEDED_NODE_TIMEOUT);
        let mut stragglers_due = deadline;
        let mut missing = self.majority.min(wait_for);
        while let Some((index, reply)) = race.next_before(deadline).await {
            missing = missing.saturating_sub(usize::from(reply.is_ok()));
            count.record(index, reply);
            if count.released >= self.majority && known.as_ref().is_some_and(|attempt| attempt.is_settled()) {
                // The release was sent to every node, and the remaining replies cannot change the result.
                break;
            }
            if missing == 0 {
                let now = clock::now();
                stragglers_due = stragglers_due.min(now.plus(now.since(started)).plus(STRAGGLER_GRACE));
                deadline = stragglers_due;
                if count.is_split(race.unanswered().count()) {
                    deadline = deadline.max(started.plus(NODE_TIMEOUT));
                }
            }
        }
        count.failed.extend(race.unanswered().map(|index| (index, timed_out())));
        count.failed.sort_by_key(|(index, _)| *index);
        drop(race);
        count.verdict(self)
    }

    /// Sends the releases that are waiting for a node to reply or to come back, and gives the nodes one
    /// timeout to answer.
    pub(crate) async fn flush_releases(&self) {
        let mut calls: Vec<_> =
            self.postponed.take().filter_map(|(attempt, index)| self.overtake(&attempt, index)).collect();
        for node in self.nodes.iter().filter(|node| node.backlog() > 0) {
            calls.push(
                Call::with(node, |node| async move {
                    node.flush_backlog().await.then_some(Released::Released).ok_or_else(timed_out)
                })
                .untimed(),
            );
        }
        if calls.is_empty() {
            return;
        }
        let (mut race, deadline) = (self.race(calls), clock::now().plus(NODE_TIMEOUT));
        let _done =
            spawn_on(&self.runtime, async move { while race.next_before(deadline).await.is_some() {} }).await;
    }

    /// Releases an ended attempt on one node, without awaiting the node's reply to its claim.
    fn overtake(&self, attempt: &Attempt, index: usize) -> Option<Call<Result<Released>>> {
        let node = &self.nodes[index];
        node.opened()?;
        let held = attempt.overtaking_release(index)?;
        Some(Call::with(node, |node| async move { node.release(&held).await }))
    }

    /// Ends a claim. Returns its attempt and the nodes involved, if there are any.
    fn begin_release(&self, id: ClaimId) -> Option<(Arc<Attempt>, Vec<usize>)> {
        let attempt = self.claims.end(id)?;
        let involved = attempt.end();
        if involved.is_empty() {
            self.claims.forget(id);
            return None;
        }
        // Even if this call fails, the releases go on, and a repeated call no longer finds the attempt.
        attempt.list_in(&self.leftovers);
        Some((attempt, involved))
    }

    /// Ends an attempt and returns its releases, which continue in the background if dropped.
    pub(crate) fn abandon(self: &Arc<Self>, claim: &Claim, attempt: &Arc<Attempt>) -> Race<Result<Released>> {
        self.claims.end_attempt(claim.id, attempt);
        attempt.list_in(&self.leftovers);
        let until = clock::now().plus(claim.ttl).plus(EXPIRY_MARGIN);
        let mut calls = self.release_calls(claim.id, attempt, &attempt.end(), until);
        // Release lagging nodes without awaiting their replies. The next attempt may need such a node, and
        // would find the abandoned attempt there for a whole round trip.
        let unanswered = self.pace.lagging().into_iter().filter(|index| attempt.is_in_flight(*index));
        calls.extend(unanswered.filter_map(|index| self.overtake(attempt, index)));
        if calls.is_empty() {
            self.claims.forget(claim.id);
        }
        self.race(calls)
    }

    /// The calls that release `attempt` on the `involved` nodes.
    fn release_calls(
        self: &Arc<Self>,
        id: ClaimId,
        attempt: &Arc<Attempt>,
        involved: &[usize],
        until: Instant,
    ) -> Vec<Call<Result<Released>>> {
        let all_needed = self.targets().len() == self.nodes.len();
        let call = |index: &usize| {
            let node = &self.nodes[*index];
            let (attempt, quorum) = (attempt.clone(), self.clone());
            let postponed = attempt.is_in_flight(*index).then(|| self.postponed.add(&attempt, *index));
            let must_wait = postponed.is_some();
            let call = Call::with(node, |node| async move {
                let reply = attempt.release(&node, until, all_needed).await;
                drop(postponed);
                quorum.claims.forget(id);
                reply
            });
            if must_wait { call.untimed() } else { call }
        };
        involved.iter().map(call).collect()
    }
}

/// Releases a claim that no attempt tracks. If the node is away, the release waits for it to come back. If
/// the node refuses, the release is retried until `until`.
pub(crate) fn release_at(node: &Arc<Node>, held: Held, until: Instant) -> Call<Result<Released>> {
    Call::with(node, |node| async move {
        let reply = if node.is_in_service() {
            node.release(&held).await
        } else {
            Err(Error::unavailable(format!("set aside ({})", node.reason().brief())))
        };
        if reply.is_err() {
            node.defer_release(Held { suspect: true, ..held }, until, Arc::default());
        }
        reply
    })
}

/// The nodes' replies to a release.
#[derive(Debug, Default)]
struct ReleaseTally {
    /// Nodes that were skipped because they do not have the claim.
    uninvolved: usize,
    released: usize,
    not_held: usize,
    by_other: usize,
    failed: Vec<(usize, Error)>,
}

impl ReleaseTally {
    fn record(&mut self, index: usize, reply: Result<Released>) {
        match reply {
            Ok(Released::Released) => self.released += 1,
            Ok(Released::NotHeld) => self.not_held += 1,
            Ok(Released::HeldByOther) => self.by_other += 1,
            Err(error) => self.failed.push((index, error)),
        }
    }

    fn known(&self) -> usize {
        self.uninvolved + self.released + self.not_held + self.by_other
    }

    /// Whether the nodes disagree about another holder, and the `pending` replies can still decide that.
    fn is_split(&self, pending: usize) -> bool {
        self.released == 0
            && self.by_other.min(self.not_held) > 0
            && self.by_other.abs_diff(self.not_held) <= pending
    }

    fn verdict(self, quorum: &Quorum) -> Result<Released> {
        let nodes = quorum.nodes.len();
        let silent = nodes - self.known();
        if self.known() < quorum.majority {
            let failures =
                self.failed.iter().map(|(index, error)| (quorum.nodes[*index].location(), error.brief()));
            let message = format!(
                "{} of {nodes} nodes replied to the release, {} are needed; {}",
                self.known(),
                quorum.majority,
                grouped(failures)
            );
            return Err(Error::unknown(message)
                .advise("the release is retried on the other nodes until the lock expires"));
        }
        // Silent nodes may have held the lock, so they are no evidence that it was lost.
        Ok(if self.released > 0 && self.released + silent >= quorum.majority {
            Released::Released
        } else if self.by_other > self.not_held {
            Released::HeldByOther
        } else {
            Released::NotHeld
        })
    }
}
