//! Renewing: a lease stays valid while a majority renews it. Nodes that lack the lock are then topped up.

use std::sync::Arc;
use std::time::Duration;

use super::top_up::TopUp;
use crate::clock::{self, Instant};
use crate::store::drift;
use crate::store::lease::{Loss, capped_timeout};
use crate::stores::quorum::client::node::Node;
use crate::stores::quorum::client::outcomes::grouped;
use crate::stores::quorum::client::race::{Call, Race};
use crate::stores::quorum::state::attempt::{Attempt, attempt_id};
use crate::stores::quorum::state::tally::nth_largest;
use crate::stores::quorum::state::{NEEDED_NODE_TIMEOUT, NODE_TIMEOUT, Quorum};
use crate::types::{Binding, Claim, Error, FencingToken, Held, Renewal, Result, Stage};

/// The replies for one lock in a batch of renewals.
#[derive(Default)]
struct RenewalTally {
    attempt: Option<Arc<Attempt>>,
    /// The remaining lease on each node that renewed.
    left: Vec<Duration>,
    /// The number of nodes known not to have the lock.
    missing: usize,
    /// The nodes that replied `Renewed` and `Lost`, respectively.
    renewed_at: Vec<usize>,
    lost_at: Vec<usize>,
    failures: Vec<(usize, String)>,
    /// The reply of a node that has given the lock up for a cause of its own. It explains a loss.
    given_up: Option<Error>,
    /// Whether a node has said that it no longer has the lock.
    is_removed: bool,
    reply: Option<Result<Renewal>>,
}

impl RenewalTally {
    fn record(&mut self, index: usize, reply: Result<Renewal>, majority: usize, nodes: usize) {
        let loss = Loss::in_reply(&reply);
        match reply {
            Ok(Renewal::Renewed(left)) => {
                self.left.push(left);
                self.renewed_at.push(index);
            }
            Err(error) if loss.is_none() => self.failures.push((index, error.brief())),
            lost => {
                self.missing += 1;
                self.lost_at.push(index);
                match lost {
                    Err(_) if loss == Some(Loss::Expired) && self.given_up.is_some() => {}
                    Err(cause) => self.given_up = Some(cause),
                    Ok(_) => self.is_removed = true,
                }
            }
        }
        self.decide(majority, nodes);
    }

    /// The remaining lease, if this is a successful renewal of a lock known only by its handle.
    fn by_handle(&self) -> Option<Duration> {
        match (&self.attempt, &self.reply) {
            (None, Some(Ok(Renewal::Renewed(left)))) => Some(*left),
            _ => None,
        }
    }

    /// The top-up for a lock renewed by handle, if any node lacks it.
    fn to_top_up(&self, held: &Held, started: Instant) -> Option<TopUp> {
        let (left, ttl, token) = (self.by_handle()?, held.extend?, held.token?);
        if self.lost_at.is_empty() {
            return None;
        }
        let claim = Claim::new(held.name.clone(), attempt_id(held.id, held.session), ttl)
            .with_ballot(token)
            .with_binding(Binding::Expiry);
        let claim = Claim { beyond_grace: held.beyond_grace, ..claim };
        let valid_until = started.plus(left.saturating_sub(drift(left)));
        Some(TopUp { claim, known_at: *self.renewed_at.first()?, nodes: self.lost_at.clone(), valid_until })
    }

    fn decide(&mut self, majority: usize, nodes: usize) {
        if self.reply.is_some() {
            return;
        }
        if let Some(left) = nth_largest(&self.left, majority - 1) {
            self.reply = Some(Ok(Renewal::Renewed(left)));
        } else if self.missing > nodes - majority {
            let reply = self.given_up.take().map_or(Ok(Renewal::Lost), Err);
            // One slow node must not hide that the others were broken.
            let hides_removal = self.is_removed && Loss::in_reply(&reply) == Some(Loss::Expired);
            self.reply = Some(if hides_removal { Ok(Renewal::Lost) } else { reply });
        }
    }
}

/// One lock of a batch, on its way to one node.
struct Lock {
    /// The lock's position in the batch.
    at: usize,
    attempt: Option<Arc<Attempt>>,
    held: Held,
}

impl Lock {
    fn is_in_flight(&self, index: usize) -> bool {
        self.attempt.as_ref().is_some_and(|attempt| attempt.is_in_flight(index))
    }

    /// Returns the renewal to send to a node. Once that node's lease is over, the renewal must not reclaim:
    /// this process would not count the restored hold, but a handle would.
    fn request(&self, index: usize) -> Held {
        let has_lapsed = self.attempt.as_ref().is_some_and(|attempt| attempt.has_lapsed(index));
        let tenure = self.held.tenure.clone().filter(|_| !has_lapsed);
        Held { tenure, is_relied_on: true, ..self.held.clone() }
    }

    /// The lock as one node knows it, if that node may have it.
    fn for_node(self, index: usize) -> Option<Self> {
        let held = match &self.attempt {
            Some(attempt) => attempt.renewable(index, &self.held)?,
            // Another process acquired the lock. A majority stores exactly the caller's token. The leases of
            // the nodes are unknown, so the renewal cannot reclaim.
            None => Held {
                id: attempt_id(self.held.id, self.held.session),
                session: 0,
                tenure: None,
                ..self.held
            },
        };
        Some(Self { held, ..self })
    }
}

/// The locks of a batch that have no result yet.
fn undecided(items: &[RenewalTally], held: &[Held]) -> impl Iterator<Item = Lock> {
    let open = items.iter().zip(held).enumerate().filter(|(_, (item, _))| item.reply.is_none());
    open.map(|(at, (item, held))| Lock { at, attempt: item.attempt.clone(), held: held.clone() })
}

/// Renews the locks on one node, and returns each reply with its lock's position in the batch.
async fn renew_at(node: Arc<Node>, locks: Vec<Lock>) -> Vec<(usize, Result<Renewal>)> {
    let requests: Vec<_> = locks.iter().map(|lock| lock.request(node.index)).collect();
    let sent = clock::now();
    let mut replies = node.renew(&requests).await;
    for (Lock { attempt, held, .. }, reply) in locks.iter().zip(&mut replies) {
        let Some(attempt) = attempt else { continue };
        // A reclaim counts only within the node's own lease. After that lease, the node may have granted the
        // lock to another claim and forgotten that grant too.
        let is_guarded = held.tenure_in(Stage::Held).is_some();
        if matches!(reply, Ok(Renewal::Renewed(_))) && is_guarded && attempt.has_lapsed(node.index) {
            *reply = Err(Loss::Expired.into());
        }
        match *reply {
            Ok(Renewal::Renewed(left)) => attempt.record_lease(node.index, sent, left),
            _ if Loss::in_reply(reply).is_none() => {}
            _ if attempt.may_have_raised(node.index, held.token) => {
                *reply = Err(Error::unknown("the token was raised meanwhile"));
            }
            _ => attempt.record_loss(node.index, held.token),
        }
    }
    locks.into_iter().map(|lock| lock.at).zip(replies).collect()
}

/// Waits for the node's replies to the locks' claims, and renews those that it has granted.
async fn renew_once_granted(node: Arc<Node>, locks: Vec<Lock>) -> Vec<(usize, Result<Renewal>)> {
    for attempt in locks.iter().filter_map(|lock| lock.attempt.as_ref()) {
        attempt.wait_until_settled(node.index).await;
    }
    let granted: Vec<_> = locks.into_iter().filter_map(|lock| lock.for_node(node.index)).collect();
    if granted.is_empty() { Vec::new() } else { renew_at(node, granted).await }
}

/// Renews a lock on one node, and returns its token there.
pub(crate) async fn confirm_at(node: Arc<Node>, attempt: Arc<Attempt>, held: Held) -> Result<FencingToken> {
    let missing = || Error::unknown("the node does not have the lock");
    attempt.wait_until_settled(node.index).await;
    let lock = Lock { at: 0, attempt: Some(attempt), held };
    let lock = lock.for_node(node.index).ok_or_else(missing)?;
    let token = lock.held.token.ok_or_else(missing)?;
    let (_, reply) = renew_at(node, vec![lock]).await.pop().ok_or_else(missing)?;
    if Loss::in_reply(&reply).is_some() {
        return Err(missing());
    }
    reply.map(|_| token)
}

impl Quorum {
    pub(crate) async fn renew(self: &Arc<Self>, held: &[Held]) -> Vec<Result<Renewal>> {
        let started = clock::now();
        let mut items: Vec<RenewalTally> = held.iter().map(|held| self.renewal(held)).collect();
        let asked = self.targets();
        let mut calls = Vec::new();
        for &index in &asked {
            // A lock is granted before its slowest nodes have replied, and a majority may need them now.
            let (late, ready): (Vec<_>, Vec<_>) =
                undecided(&items, held).partition(|lock| lock.is_in_flight(index));
            let ready: Vec<_> = ready.into_iter().filter_map(|lock| lock.for_node(index)).collect();
            if !ready.is_empty() {
                calls.push(Call::with(&self.nodes[index], |node| renew_at(node, ready)));
            }
            if !late.is_empty() {
                calls.push(Call::with(&self.nodes[index], |node| renew_once_granted(node, late)).untimed());
            }
        }
        // Use the longest extension: a lock near its maximum hold time must not shorten the batch's timeout.
        let longest = held.iter().filter_map(|held| held.extend).max().unwrap_or(Duration::MAX);
        let deadline = started.plus(capped_timeout(NEEDED_NODE_TIMEOUT, longest));
        let mut race = Race::new(calls, &self.runtime, started.plus(NODE_TIMEOUT));
        while items.iter().any(|item| item.reply.is_none()) {
            let Some((index, replies)) = race.next_before(deadline).await else { break };
            for (at, reply) in replies {
                items[at].record(index, reply, self.majority, self.nodes.len());
            }
        }
        let decided_at = clock::now();
        if items.iter().zip(held).any(|(item, held)| held.extend.is_some() && item.by_handle().is_some()) {
            // Nothing else tops up a lock renewed by handle, so wait for the remaining nodes too.
            let deadline = started.plus(capped_timeout(NODE_TIMEOUT, longest));
            while let Some((index, replies)) = race.next_before(deadline).await {
                for (at, reply) in replies {
                    items[at].record(index, reply, self.majority, self.nodes.len());
                }
            }
        }
        drop(race);
        self.renew_on_skipped_nodes(&items, held, &asked);
        let lacking = items.iter().zip(held).filter_map(|(item, held)| item.to_top_up(held, started));
        self.top_up(lacking.collect()).await;
        let late = clock::now().since(decided_at);
        for item in &mut items {
            // A guard counts its lease from before the request, but a caller with a handle counts from now.
            if let (None, Some(Ok(Renewal::Renewed(left)))) = (&item.attempt, &mut item.reply) {
                *left = left.saturating_sub(late);
            }
        }
        let replies =
            items.into_iter().zip(held).map(|(item, held)| self.settle_renewal(item, held, started));
        replies.collect()
    }

    /// A guard that has no majority without the nodes that are set aside cannot wait for their probes, because it may
    /// have to reclaim its lock there. The replies are not awaited, which would delay the other locks of the batch.
    fn renew_on_skipped_nodes(self: &Arc<Self>, items: &[RenewalTally], held: &[Held], asked: &[usize]) {
        for node in self.nodes.iter().filter(|node| !asked.contains(&node.index)) {
            let guards =
                undecided(items, held).filter(|it| it.attempt.is_some() && !it.is_in_flight(node.index));
            let locks: Vec<_> = guards.filter_map(|lock| lock.for_node(node.index)).collect();
            if !locks.is_empty() {
                drop(self.race(vec![Call::with(node, |node| renew_at(node, locks))]));
            }
        }
    }

    /// The state of a renewal before any request is sent.
    fn renewal(&self, held: &Held) -> RenewalTally {
        let mut item = RenewalTally::default();
        if let Some((attempt, token)) = self.claims.held(held.id) {
            if held.token.is_some_and(|other| other != token && Some(other) != attempt.handed_over()) {
                // The grant with that token is gone, even if the claim has a newer one.
                item.reply = Some(Ok(Renewal::Lost));
            }
            item.missing = attempt.lacking().len() + attempt.hidden_from_handle();
            item.attempt = Some(attempt);
            item.decide(self.majority, self.nodes.len());
        }
        item
    }

    /// Returns the result for one lock. After a successful renewal, tops up the nodes that lack it.
    fn settle_renewal(
        self: &Arc<Self>,
        item: RenewalTally,
        held: &Held,
        started: Instant,
    ) -> Result<Renewal> {
        if let (Some(Ok(Renewal::Renewed(left))), Some(attempt)) = (&item.reply, &item.attempt) {
            let valid_until = started.plus(left.saturating_sub(drift(*left)));
            self.claims.renewed(held.id, attempt, valid_until, |token| {
                let token = attempt.handed_over().unwrap_or(token);
                let lacking = attempt.to_top_up().into_iter().map(|index| &self.nodes[index]);
                let calls = lacking
                    .filter(|node| held.extend.is_some() && node.is_in_service())
                    .map(|node| self.regain(attempt, node, token))
                    .collect();
                drop(self.race(calls));
            });
        }
        item.reply.unwrap_or_else(|| Err(self.not_renewed(&item.left, item.missing, &item.failures)))
    }

    /// The error for a renewal that a majority neither confirmed nor denied.
    fn not_renewed(&self, left: &[Duration], missing: usize, failures: &[(usize, String)]) -> Error {
        let details = grouped(self.nodes.iter().filter_map(|node| {
            let outcome = match failures.iter().find(|(index, _)| *index == node.index) {
                Some((_, failure)) => failure.clone(),
                None if !node.is_in_service() => format!("set aside ({})", node.reason().brief()),
                None => return None,
            };
            Some((node.location(), outcome))
        }));
        let counts = format!(
            "{} of {} nodes renewed the lock, {missing} do not have it, {} are needed",
            left.len(),
            self.nodes.len(),
            self.majority
        );
        Error::unknown(if details.is_empty() { counts } else { format!("{counts}; {details}") })
    }
}
