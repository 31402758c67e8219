//! Topping up: resubmits a held lock to the nodes that lack it.
//!
//! The acquiring process tracks those nodes itself, but a process with only a handle learns them from the
//! renewal's replies. A top-up that arrives after a release by handle or a revocation has no effect, because
//! both leave tombstones.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::clock::task::spawn_boxed;
use crate::clock::{self, Instant};
use crate::store::{HAND_OFF_TTL, refresh_interval};
use crate::stores::quorum::client::node::Node;
use crate::stores::quorum::client::race::Call;
use crate::stores::quorum::state::attempt::{Attempt, Request};
use crate::stores::quorum::state::{NODE_TIMEOUT, Quorum};
use crate::types::{Acquired, Claim, ClaimId, FencingToken, LockView, Page, Query, Record, Result};

/// The pause in milliseconds before each of a new holder's requests to a busy node. After the last request,
/// top-ups are left to the holder's renewals.
const PAUSES: [u64; 5] = [1, 4, 16, 64, 256];

/// A lock that a majority has just renewed but some nodes lack.
#[derive(Debug)]
pub(crate) struct TopUp {
    /// The claim as the nodes know it, with the majority's token as its ballot. The record is filled in
    /// later.
    pub(crate) claim: Claim,
    /// A node that has the lock.
    pub(crate) known_at: usize,
    /// The nodes that lack the lock.
    pub(crate) nodes: Vec<usize>,
    /// The expiry of the majority's lease. The claim must not be sent after that.
    pub(crate) valid_until: Instant,
}

impl TopUp {
    /// Copies the holder's record from `page`. Returns `false` if the claim no longer holds that node.
    fn copy_record(&mut self, page: Result<Page<LockView>>) -> bool {
        let view = page.ok().and_then(|page| page.items.into_iter().next());
        let holder = view.and_then(|view| view.holder).filter(|holder| holder.id == Some(self.claim.id));
        let Some(holder) = holder else { return false };
        let record = holder.record.as_ref().map(Record::encode);
        self.claim.record = record.map_or_else(|| self.claim.record.clone(), Arc::from);
        true
    }
}

impl Quorum {
    /// If the claim has just won without this node, takes the node in the background once the rival has
    /// released it. Until then, the failure of a single node could end the hold.
    pub(crate) fn take_when_free(self: &Arc<Self>, id: ClaimId, index: usize) {
        let Some((attempt, _)) = self.claims.held(id).filter(|(it, _)| it.claim.renewed) else { return };
        let quorum = self.clone();
        spawn_boxed(&self.runtime, async move {
            let node = &quorum.nodes[index];
            for pause in PAUSES {
                clock::sleep(Duration::from_millis(pause)).await;
                let call = quorum.claims.while_valid(id, &attempt, |token| {
                    let is_due = attempt.refused().contains(&index) && attempt.handed_over().is_none();
                    (is_due && node.is_in_service())
                        .then(|| Call::new(node, attempt.submit(node, Request::Propose(token))))
                });
                let Some(call) = call else { return };
                quorum.race(vec![call]).next_before(clock::now().plus(NODE_TIMEOUT)).await;
            }
        });
    }

    /// Tops up one node after a renewal. The holder queues if the node is busy. If the holder only polled:
    /// 1. a node restarts, and a rival takes it;
    /// 2. other rivals queue there, and pass it on from one to the next;
    /// 3. the holder never finds it free, and loses the lock when the next node restarts.
    pub(crate) fn regain(
        self: &Arc<Self>,
        attempt: &Arc<Attempt>,
        node: &Arc<Node>,
        token: FencingToken,
    ) -> Call<()> {
        let is_missing = attempt.lacking().contains(&node.index) || attempt.refused().contains(&node.index);
        // Do not queue after a hand-over: a hand-off has a token of its own, which the handle would not
        // count.
        let queues = attempt.claim.renewed && attempt.handed_over().is_none() && is_missing;
        let reply =
            attempt.submit(node, if queues { Request::Insist(token) } else { Request::Propose(token) });
        let (quorum, ttl) = (self.clone(), attempt.claim.ttl);
        let call = Call::new(node, async move {
            let is_short_lived = match reply.await {
                Ok(Acquired::Queued(_)) => true,
                Ok(Acquired::Granted(grant)) => grant.ttl <= HAND_OFF_TTL,
                Ok(Acquired::Busy(_)) | Err(_) => false,
            };
            if is_short_lived && ttl > HAND_OFF_TTL {
                quorum.renew_early();
            }
        });
        // Joining a queue can take several round trips.
        if queues { call.untimed() } else { call }
    }

    /// Schedules an early renewal. With a long TTL, a place in a queue or the lease of a hand-off would
    /// expire before the next regular one.
    fn renew_early(self: Arc<Self>) {
        if !self.renews_early.swap(true, Ordering::AcqRel) {
            spawn_boxed(&self.runtime.clone(), async move {
                clock::sleep(refresh_interval(HAND_OFF_TTL)).await;
                self.renews_early.store(false, Ordering::Release);
                self.revalidate.notify_one();
            });
        }
    }

    /// Sends the top-ups and waits for them, because a process that only renews exits right afterwards.
    pub(crate) async fn top_up(self: &Arc<Self>, mut top_ups: Vec<TopUp>) {
        if top_ups.is_empty() {
            return;
        }
        let inspect = |(at, top_up): (usize, &TopUp)| {
            let (node, query) = (self.nodes[top_up.known_at].clone(), Query::One(top_up.claim.name.clone()));
            Call::new(&self.nodes[top_up.known_at], async move { (at, node.inspect(&query).await) })
        };
        let valid_until = top_ups.iter().map(|top_up| top_up.valid_until).min().unwrap_or(Instant::FAR);
        let calls = top_ups.iter().enumerate().map(inspect).collect();
        let mut ready = Vec::new();
        let mut race = self.race(calls);
        let deadline = clock::now().plus(NODE_TIMEOUT).min(valid_until);
        while let Some((_, (at, page))) = race.next_before(deadline).await {
            if top_ups[at].copy_record(page) {
                ready.push(at);
            }
        }
        drop(race);
        let calls = ready.iter().flat_map(|at| self.top_up_calls(&top_ups[*at])).collect();
        let mut race = self.race(calls);
        let deadline = clock::now().plus(NODE_TIMEOUT).min(valid_until);
        while race.next_before(deadline).await.is_some() {}
    }

    fn top_up_calls(&self, top_up: &TopUp) -> Vec<Call<()>> {
        let nodes = top_up.nodes.iter().map(|index| &self.nodes[*index]);
        let call = |node| {
            let (claim, valid_until) = (top_up.claim.clone(), top_up.valid_until);
            Call::with(node, |node| async move {
                if clock::now() < valid_until {
                    // The next renewal reveals whether the top-up succeeded.
                    drop(node.acquire(&claim).await);
                }
            })
        };
        nodes.filter(|node| node.is_in_service()).map(call).collect()
    }
}
