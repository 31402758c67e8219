//! The rounds of votes in one call, and the ways in which it ends. Only [`Voting::win`] grants a lock.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::release::STRAGGLER_GRACE;
use crate::clock::{self, Instant};
use crate::store::lease::capped_timeout;
use crate::store::{HAND_OFF_TTL, drift};
use crate::stores::quorum::client::race::{Call, Race};
use crate::stores::quorum::renewal::renew::confirm_at;
use crate::stores::quorum::state::attempt::{Attempt, Request};
use crate::stores::quorum::state::claims::{Place, Progress};
use crate::stores::quorum::state::contention::REACTION_TIME;
use crate::stores::quorum::state::rivals::Rivals;
use crate::stores::quorum::state::tally::{Tally, Vote};
use crate::stores::quorum::state::{NEEDED_NODE_TIMEOUT, NODE_TIMEOUT, Quorum};
use crate::types::{Acquired, Claim, Error, ErrorKind, FencingToken, Grant, Held, Released, Result, Ticket};

/// The maximum number of additional rounds for agreeing on a token.
const MAX_RAISES: usize = 3;
/// The longest wait for the releases of an attempt that has failed.
const MAX_RELEASE_WAIT: Duration = Duration::from_millis(50);
/// The longest lease of a scout, which matters only if its process dies.
const SCOUT_TTL: Duration = Duration::from_secs(3);

/// The state of one call to `acquire`.
pub(crate) struct Voting<'a> {
    pub(crate) quorum: &'a Arc<Quorum>,
    pub(crate) claim: &'a Claim,
    attempt: Arc<Attempt>,
    /// Each node's latest vote. A node that has failed is not asked again in this call.
    pub(crate) tally: Tally,
    pub(crate) ranking: Vec<usize>,
    /// The nodes that are much slower than a majority.
    lagging: Vec<usize>,
    /// When to stop waiting for a node at the latest.
    cut_off: Instant,
    /// The lease counts from this instant.
    pub(crate) started: Instant,
    /// The duration of the latest round.
    pub(crate) round_trip: Duration,
    pub(crate) has_insisted: bool,
    ballot: FencingToken,
}

impl<'a> Voting<'a> {
    pub(crate) fn begin(quorum: &'a Arc<Quorum>, claim: &'a Claim) -> (Self, Progress) {
        let started = clock::now();
        let start = quorum.claims.begin(claim, quorum.nodes.len(), started);
        if let Some(replaced) = &start.replaced {
            drop(quorum.abandon(claim, replaced));
        }
        let targets = quorum.targets();
        let votes = quorum.nodes.iter().map(|node| {
            if targets.contains(&node.index) {
                Vote::NotAwaited
            } else {
                Vote::SetAside(node.reason().brief())
            }
        });
        let mut tally = Tally::new(votes.collect());
        // A waiter just queues behind leftovers.
        if !claim.queue {
            // Leftovers are read only once, so a lock that another task releases later is no leftover for
            // this call. If it were, then on a hot lock:
            // 1. the call yields to one holder after another, until its time is up;
            // 2. its last round meets a release that is on its way, and blames the nodes for being slow.
            tally.add_leftovers(quorum.leftovers.of(&claim.name));
        }
        let lagging = quorum.pace.lagging();
        let voting = Self {
            quorum,
            claim,
            attempt: start.attempt,
            tally,
            ranking: quorum.ranking(&claim.name, &lagging),
            lagging,
            cut_off: Instant::FAR,
            started,
            round_trip: Duration::ZERO,
            has_insisted: false,
            ballot: FencingToken::new(0),
        };
        (voting, start.progress)
    }

    /// The queue that a new waiter can join without a round.
    pub(crate) fn known_queue(&self) -> Option<usize> {
        if !self.claim.queue {
            return None;
        }
        let node = self.quorum.contention.recent_queue(&self.claim.name, self.started)?;
        (self.quorum.nodes[node].is_in_service() && self.attempt.is_blank()).then_some(node)
    }

    /// Chooses the ballot for a new round. Rivals raise the fences of the nodes that they take, so an earlier
    /// round's ballot would be too low.
    fn next_ballot(&mut self) -> FencingToken {
        self.ballot = self.claim.ballot.unwrap_or_else(|| self.quorum.ballots.next());
        self.ballot
    }

    fn to_all(&self, request: Request) -> Vec<(usize, Request)> {
        self.tally.responsive_nodes().into_iter().map(|node| (node, request)).collect()
    }

    fn is_complete(&self) -> bool {
        self.tally.is_complete(&self.ranking)
    }

    /// Whether the latest round has ended without a winner, and without the reply of a lagging node.
    pub(crate) fn is_open(&self) -> bool {
        self.lagging.iter().any(|node| matches!(self.tally.votes[*node], Vote::NotAwaited))
            && !self.tally.has_winner()
    }

    /// Whether only a lagging node can still decide this round. That node's reply may be queued behind its
    /// replies to earlier rounds.
    fn needs_lagging_node(&self) -> bool {
        !self.lagging.is_empty() && self.tally.awaits_only(&self.lagging) && !self.tally.has_winner()
    }

    /// Whether this client's releases can still be expected to free the prompt nodes before a lagging one
    /// answers. If the releases do not, the lagging node must answer twice within one round, so the TTL has
    /// to allow for both round trips.
    fn expects_prompt_releases(&self) -> bool {
        let lag = self.lagging.iter().map(|node| self.quorum.pace.round_trip(*node)).max();
        lag.is_some_and(|lag| lag * 2 + REACTION_TIME < capped_timeout(NEEDED_NODE_TIMEOUT, self.claim.ttl))
            && self.tally.awaits_only(&self.lagging)
            && clock::now().since(self.started) < REACTION_TIME
    }

    /// Whether the call could end with a grant or a holder, even if no other node replied.
    fn has_reply_for_caller(&self) -> bool {
        self.tally.agreed().is_some() || !self.claim.queue && self.tally.majority_holder().is_some()
    }

    /// Asks all nodes.
    pub(crate) async fn propose(&mut self) {
        let request = Request::Propose(self.next_ballot());
        self.contend(&self.attempt.clone(), &self.to_all(request)).await;
    }

    /// Holds a round in which rivals may split the votes. A lagging node is awaited only if the split
    /// persists: rivals usually settle a split before that node answers, and a claim that waited for it would
    /// keep the other nodes from the leader.
    async fn contend(&mut self, attempt: &Arc<Attempt>, requests: &[(usize, Request)]) {
        let hurries = !self.lagging.is_empty()
            && !self.ranking.is_empty()
            && !self.quorum.contention.has_lasting_split(&self.claim.name);
        let is_decided = |this: &Self| this.is_complete() || hurries && this.tally.awaits_only(&this.lagging);
        self.ask_for(attempt, requests, is_decided).await;
    }

    /// Asks all nodes on behalf of a claim that already holds the lock. Waits for the nodes that have the
    /// holder's token, because another round would change the token.
    pub(crate) async fn confirm(&mut self, token: FencingToken) {
        self.ballot = self.claim.ballot.unwrap_or(token);
        self.ask(&self.to_all(Request::Propose(self.ballot)), |this| this.tally.is_settled()).await;
    }

    /// Asks all nodes, and queues on the busy ones. Mere polling would starve the leader of a hot lock:
    /// 1. a newcomer takes a free node, learns that it does not lead, and releases it;
    /// 2. the next newcomer takes that node before the leader asks again.
    pub(crate) async fn insist(&mut self) {
        let ballot = self.next_ballot();
        let mut requests = self.to_all(Request::Propose(ballot));
        for (_, request) in requests.iter_mut().filter(|(node, _)| self.tally.is_busy(*node)) {
            *request = Request::Insist(ballot);
        }
        self.has_insisted = true;
        self.contend(&self.attempt.clone(), &requests).await;
    }

    /// Asks all nodes, and keeps the places that the last call has [carried over](Self::carry_over).
    pub(crate) async fn resume(&mut self) {
        let request = Request::Insist(self.next_ballot());
        self.has_insisted = true;
        self.contend(&self.attempt.clone(), &self.to_all(request)).await;
    }

    /// Asks the nodes that have not granted.
    pub(crate) async fn poll_missing(&mut self) {
        let mut requests = self.to_all(Request::Propose(self.ballot));
        requests.retain(|(node, _)| !self.tally.has_granted(*node));
        if self.is_open() && self.expects_prompt_releases() {
            requests.retain(|(node, _)| !self.lagging.contains(node));
        }
        self.ask(&requests, Self::is_complete).await;
    }

    /// Joins one node's queue, and returns that node's vote. A holder that lacks the node is in that queue too, but
    /// does not count towards the claim's queue limit.
    pub(crate) async fn join(&mut self, node: usize) -> Vote {
        let vote = self.enqueue(node).await;
        let is_full = matches!(&vote, Vote::Failed(error) if error.kind() == ErrorKind::QueueFull);
        let Some(limit) = self.claim.queue_limit.filter(|limit| is_full && *limit > 0) else { return vote };
        let (quorum, name) = (self.quorum, &self.claim.name);
        let Some(holder) = quorum.contention.outsider(name) else { return vote };
        let mut search = quorum.race(vec![quorum.find_in_queue(node, name, holder)]);
        let deadline = clock::now().plus(NODE_TIMEOUT.min(self.claim.time_left / 2));
        if !matches!(search.next_before(deadline).await, Some((_, Some(_)))) {
            // The next caller holds a round, so that an outdated outsider does not cost every refusal a search.
            quorum.contention.set_queue(name, None);
            return vote;
        }
        self.restart();
        let request = Request::Enqueue(Some(limit.saturating_add(1)));
        self.ask(&[(node, request)], |this| this.tally.pending() == 0).await;
        self.tally.votes[node].clone()
    }

    /// Joins one node's queue or keeps the place there, and returns that node's vote.
    async fn enqueue(&mut self, node: usize) -> Vote {
        if self.tally.votes[node].is_responsive() {
            let request = Request::Enqueue(self.claim.queue_limit);
            self.ask(&[(node, request)], |this| this.tally.pending() == 0).await;
        }
        self.tally.votes[node].clone()
    }

    /// Like [`enqueue`](Self::enqueue), for a claim that is already queued. Once the waiter has reached its
    /// time limit, stops waiting for an overdue node, so that there is time to ask the other nodes.
    pub(crate) async fn confirm_place(&mut self, node: usize) -> Vote {
        self.cut_off = self.started.plus(self.claim.time_left).max(self.quorum.overdue_at(node));
        let vote = self.enqueue(node).await;
        self.cut_off = Instant::FAR;
        vote
    }

    /// Asks the other nodes on behalf of a waiter, with a separate attempt that is released right away. The waiter's
    /// own attempt could not give up a grant without giving up its place too.
    pub(crate) async fn scout(&mut self, queued_at: usize) {
        let Self { quorum, claim, .. } = *self;
        let ttl = claim.ttl.min(SCOUT_TTL.max(quorum.guarantees().least_ttl));
        let attempt = Attempt::another(&Claim { ttl, ..claim.clone() }, quorum.nodes.len());
        let scout = Scout { quorum, claim, attempt };
        let request = Request::Propose(self.next_ballot());
        let mut requests = self.to_all(request);
        requests.retain(|(node, _)| *node != queued_at);
        self.contend(&scout.attempt, &requests).await;
        self.tally.mark_grants_as_free();
    }

    async fn ask(&mut self, requests: &[(usize, Request)], is_decided: impl Fn(&Self) -> bool) {
        self.ask_for(&self.attempt.clone(), requests, is_decided).await;
    }

    /// Holds one round: sends the requests, and waits until `is_decided` holds or they time out.
    async fn ask_for(
        &mut self,
        attempt: &Arc<Attempt>,
        requests: &[(usize, Request)],
        is_decided: impl Fn(&Self) -> bool,
    ) {
        let (quorum, asked) = (self.quorum, || requests.iter().map(|(node, _)| *node));
        if self.attempt.has_ended() {
            self.tally.votes.fill(Vote::Failed(Error::withdrawn_claim()));
            return;
        }
        let calls = requests.iter().map(|(node, request)| self.call(attempt, *node, *request)).collect();
        for node in asked() {
            self.tally.votes[node] = Vote::Pending;
        }
        // Joining a queue can take a node's client several round trips.
        let may_queue = requests.iter().any(|(_, request)| !matches!(request, Request::Propose(_)));
        let timeout = if may_queue { NEEDED_NODE_TIMEOUT } else { NODE_TIMEOUT };
        let sent = clock::now();
        let mut race = Race::new(calls, &quorum.runtime, sent.plus(timeout));
        let soft_deadline = sent.plus(capped_timeout(timeout, self.claim.ttl));
        let hard_deadline = sent.plus(capped_timeout(NEEDED_NODE_TIMEOUT, self.claim.ttl));
        // If only leftovers block the claim, keep waiting, because a later reply may still name the real
        // holder.
        let is_done = |this: &Self| {
            is_decided(this) && (!this.tally.is_blocked_by_leftovers() || this.expects_prompt_releases())
        };
        let mut in_time = is_done(self);
        while !in_time {
            let mut deadline = if self.tally.is_responsive() && !self.needs_lagging_node() {
                soft_deadline
            } else {
                hard_deadline
            };
            if self.has_reply_for_caller() {
                // Only the order of the claims depends on the queue node's reply, so the wait for that reply
                // must not use up the caller's time limit.
                deadline = deadline.min(self.started.plus(self.claim.time_left / 2));
            }
            let Some((node, reply)) = race.next_before(deadline.min(self.cut_off)).await else { break };
            self.tally.record(node, reply, sent);
            if let Some(token) = Tally::holder(&self.tally.votes[node]).and_then(|holder| holder.token) {
                quorum.ballots.observe(token);
            }
            in_time = is_done(self);
        }
        self.tally.close(in_time);
        self.round_trip = clock::now().since(sent);
        // A node that is set aside was only asked as a last resort, so assume that it would not have replied.
        for node in asked().filter(|node| !quorum.nodes[*node].is_in_service()) {
            self.tally.assume_timed_out(node);
        }
    }

    /// Creates one request of a round. The reply is processed even if it comes after the round is decided.
    fn call(&self, attempt: &Arc<Attempt>, index: usize, request: Request) -> Call<Result<Acquired>> {
        let node = &self.quorum.nodes[index];
        let must_wait = attempt.is_in_flight(index);
        let is_one_round_trip =
            matches!(request, Request::Propose(_)) && !must_wait && node.opened().is_some();
        let reply = attempt.submit(node, request);
        let (quorum, id) = (self.quorum.clone(), self.claim.id);
        let call = Call::new(node, async move {
            let sent = clock::now();
            let reply = reply.await;
            if is_one_round_trip && reply.is_ok() {
                quorum.pace.record(index, sent, clock::now(), |node| quorum.nodes[node].is_in_service());
            }
            match &reply {
                Ok(Acquired::Granted(grant)) => quorum.ballots.observe(grant.token),
                Ok(Acquired::Busy(_) | Acquired::Queued(_)) => quorum.take_when_free(id, index),
                Err(_) => {}
            }
            reply
        });
        if must_wait { call.untimed() } else { call }
    }

    /// After a majority has granted, raises the ballot until a majority stores the same token. Nodes that were not
    /// awaited take part too, since one of the first majority may be faulty.
    pub(crate) async fn win(&mut self) -> Result<Acquired> {
        for round in 0..=MAX_RAISES {
            if let Some((token, until)) = self.tally.agreed() {
                return self.grant(token, until);
            }
            let asked = self.tally.grantors();
            if round == MAX_RAISES || asked.len() < self.quorum.majority {
                break;
            }
            // A node with a badly skewed clock may never accept a token that suits the others. From the
            // second raise on, ignore the largest tokens as long as a majority remains.
            let spare =
                if round == 0 { 0 } else { self.tally.granted().saturating_sub(self.quorum.majority) };
            self.quorum.raises.fetch_add(1, Ordering::Relaxed);
            // Skip the whole block if the claim reserves several tokens.
            let beyond = self.tally.largest_but(spare) + u64::from(self.claim.tokens.max(1));
            let ballot = FencingToken::new(beyond.min(FencingToken::MAX));
            let requests: Vec<_> = asked.into_iter().map(|node| (node, Request::Propose(ballot))).collect();
            self.ask(&requests, |this| this.tally.is_agreed_or_split(ballot)).await;
        }
        self.lose().await
    }

    /// Turns an agreement into a grant, unless the lease has expired or the claim was released meanwhile.
    fn grant(&self, token: FencingToken, until: Instant) -> Result<Acquired> {
        let ttl = until.since(self.started).min(self.claim.ttl);
        let valid_until = self.started.plus(ttl.saturating_sub(drift(ttl)));
        if valid_until <= clock::now() {
            self.abandon();
            let message =
                format!("a majority granted the lock, but too slowly for the TTL of {:?}", self.claim.ttl);
            return Err(Error::unknown(message).advise("use a longer TTL"));
        }
        if !self.quorum.claims.mark_held(self.claim.id, &self.attempt, token, valid_until) {
            self.abandon();
            return Err(Error::withdrawn_claim());
        }
        for node in self.attempt.refused() {
            self.quorum.take_when_free(self.claim.id, node);
        }
        Ok(Acquired::Granted(Grant { token, ttl, session: self.attempt.number }))
    }

    /// Ends the call of a claim that `node` has queued. The waiter checks the queue again no later than
    /// `check_by`.
    pub(crate) fn wait_at(&self, node: usize, check_by: Instant) -> Acquired {
        let Vote::Queued(ticket) = self.tally.votes[node].clone() else {
            unreachable!("the node has queued it")
        };
        let outer = Ticket::new(self.claim).with_session(self.attempt.number).updated_from(&ticket);
        let place = Place { node, check_at: self.quorum.next_check(&ticket).min(check_by), ticket };
        if !self.quorum.claims.mark_queued(self.claim.id, &self.attempt, place) {
            self.abandon();
        }
        Acquired::Queued(outer)
    }

    /// Ends the call of a leader that still needs the busy `node`. Its caller submits it again at once.
    ///
    /// The grants are renewed, because resending a claim does not extend them. The results do not matter: the next
    /// call counts only its own votes.
    pub(crate) async fn carry_over(&self, node: usize, rivals: Rivals) -> Acquired {
        let Self { quorum, claim, ref attempt, ref tally, .. } = *self;
        let extend = Some(claim.ttl.min(HAND_OFF_TTL));
        // Without a tenure, a renewal cannot reclaim a grant that its node has forgotten.
        let held = Held { extend, suspect: false, tenure: None, ..Held::unanswered(&attempt.claim) };
        let renew = |node| Call::with(node, |node| confirm_at(node, attempt.clone(), held.clone())).untimed();
        let granted = quorum.nodes.iter().filter(|node| tally.has_granted(node.index));
        let mut renewals = quorum.race(granted.map(renew).collect());
        let deadline = clock::now().plus(capped_timeout(NEEDED_NODE_TIMEOUT, claim.ttl));
        while renewals.next_before(deadline).await.is_some() {}
        if !quorum.claims.mark_leading(claim.id, attempt, rivals) {
            self.abandon();
        }
        let ticket = Ticket::new(claim).with_session(attempt.number).with_ahead(0);
        Acquired::Queued(ticket.with_holder(Tally::holder(&tally.votes[node]).cloned()))
    }

    /// Releases all grants, and reports the holder or why the claim failed.
    pub(crate) async fn lose(&mut self) -> Result<Acquired> {
        if self.attempt.has_ended() {
            return Err(Error::withdrawn_claim());
        }
        self.tally.blame_leftovers();
        // Grants from earlier rounds remain, even on nodes that have since become unreachable.
        let may_hold = !self.attempt.involved().is_empty();
        self.await_briefly(self.quorum.abandon(self.claim, &self.attempt)).await;
        self.tally.verdict(&self.quorum.locations(), may_hold)
    }

    /// Like [`lose`](Self::lose), when no rival has a majority either, and the claim might still get one.
    pub(crate) async fn draw(&mut self) -> Result<Acquired> {
        let _busy = self.lose().await?;
        let votes = self.tally.describe(&self.quorum.locations());
        Err(Error::unknown(format!("the nodes are split between claims, and none has a majority: {votes}"))
            .advise("try again, or allow more time"))
    }

    /// Ends the attempt, and releases it in the background.
    pub(crate) fn abandon(&self) {
        drop(self.quorum.abandon(self.claim, &self.attempt));
    }

    /// Starts a new attempt if the current one left anything on a node, and returns the releases of the old
    /// attempt. A claim that was released keeps its attempt, so that nothing more is sent.
    pub(crate) fn restart(&mut self) -> Option<Race<Result<Released>>> {
        self.tally.mark_grants_as_free();
        self.has_insisted = false;
        if self.attempt.is_blank() || self.attempt.has_ended() {
            return None;
        }
        if !self.claim.queue {
            self.tally.add_leftovers([self.attempt.claim.id]);
        }
        let next = self.quorum.claims.begin_again(self.claim, self.quorum.nodes.len());
        Some(self.quorum.abandon(self.claim, &std::mem::replace(&mut self.attempt, next)))
    }

    /// Like [`restart`](Self::restart), and waits briefly for the releases.
    pub(crate) async fn release_grants(&mut self) {
        if let Some(releases) = self.restart() {
            self.await_briefly(releases).await;
        }
    }

    /// Waits for about as long as the call has taken, so that a process that exits right away leaves nothing behind.
    async fn await_briefly(&self, mut releases: Race<Result<Released>>) {
        let now = clock::now();
        let deadline = now.plus(now.since(self.started).min(MAX_RELEASE_WAIT) + STRAGGLER_GRACE);
        while releases.unanswered().any(|node| !self.lagging.contains(&node))
            && releases.next_before(deadline).await.is_some()
        {}
    }
}

/// An attempt that the claim table does not know, and that must be released even if the call is cancelled.
struct Scout<'a> {
    quorum: &'a Arc<Quorum>,
    claim: &'a Claim,
    attempt: Arc<Attempt>,
}

impl Drop for Scout<'_> {
    fn drop(&mut self) {
        drop(self.quorum.abandon(self.claim, &self.attempt));
    }
}
