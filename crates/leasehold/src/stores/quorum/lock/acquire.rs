//! Acquiring: holds rounds of votes, and carries out the [decision](super::decision) after each.

use std::sync::Arc;
use std::time::Duration;

use super::decision::{Role, Situation, Step};
use super::voting::Voting;
use crate::clock::{self, Instant};
use crate::store::check_ttl_of;
use crate::stores::quorum::client::guarantees::require_exclusive;
use crate::stores::quorum::state::Quorum;
use crate::stores::quorum::state::claims::{Place, Progress};
use crate::stores::quorum::state::contention::STALL_TIMEOUT;
use crate::stores::quorum::state::rivals::{Changes, Rivals};
use crate::stores::quorum::state::tally::Vote;
use crate::types::{Acquired, Claim, ErrorKind, Result, Ticket};

/// How often one call tries to join a queue. After that, its caller backs off.
const MAX_JOINS: usize = 4;
/// The bounds of the pause between two rounds, which grows with the duration of the call.
const MIN_PAUSE: Duration = Duration::from_millis(1);
const MAX_PAUSE: Duration = Duration::from_millis(32);

impl Quorum {
    pub(crate) async fn acquire(self: &Arc<Self>, claim: &Claim) -> Result<Acquired> {
        require_exclusive(claim)?;
        check_ttl_of(&self.guarantees(), &claim.name, claim.ttl, claim.beyond_grace)?;
        // A release that has already looked for the claim's attempt would miss a new one.
        self.ledger.check_live(claim.id)?;
        if claim.is_copy {
            return Box::pin(self.copy_note(claim)).await;
        }
        self.submit(claim).await
    }

    /// Takes a claim on from where its last call left it.
    pub(crate) async fn submit(self: &Arc<Self>, claim: &Claim) -> Result<Acquired> {
        let place = self.claims.queued(claim.id).map(|(_, place)| place);
        let (mut voting, progress) = Voting::begin(self, claim);
        let opening = match progress {
            Progress::QueuedAt(node) if claim.queue => Opening::Check(node),
            Progress::HandedOff => Opening::Collect,
            Progress::Leads(rivals) => Opening::Resume(rivals),
            Progress::Holds(token) => {
                voting.confirm(token).await;
                if voting.tally.has_majority() {
                    return voting.win().await;
                }
                Opening::Decide
            }
            Progress::None | Progress::QueuedAt(_) => {
                if let Some(node) = voting.known_queue() {
                    Opening::Join(node)
                } else {
                    voting.propose().await;
                    if voting.tally.is_clear_win(&voting.ranking) {
                        return voting.win().await;
                    }
                    Opening::Decide
                }
            }
        };
        // Boxed: it is several times the size of the path of a free lock.
        Box::pin(Contest::new(voting).run(opening, place)).await
    }

    /// Gives up a waiter's place at a node that does not answer, and tries for a majority of the others.
    pub(crate) async fn submit_without(self: &Arc<Self>, claim: &Claim, silent: usize) -> Result<Acquired> {
        let (mut voting, _) = Voting::begin(self, claim);
        voting.tally.votes[silent] = Vote::TimedOut;
        let mut contest = Contest::new(voting);
        contest.start_over().await;
        contest.run(Opening::Decide, None).await
    }
}

/// How a contest begins.
enum Opening {
    /// The first round has met a rival or an error.
    Decide,
    /// The lock is known to have a queue. A round would only take nodes from its leader.
    Join(usize),
    /// The claim waits at this node.
    Check(usize),
    /// The claim has been handed a node.
    Collect,
    /// The claim was insisting against these rivals when its last call ended.
    Resume(Rivals),
}

/// A call for a lock that others want too.
struct Contest<'a> {
    voting: Voting<'a>,
    role: Role,
    has_waited: bool,
    joins: usize,
    rivals: Rivals,
}

impl<'a> Contest<'a> {
    fn new(voting: Voting<'a>) -> Self {
        let rivals = Rivals::new(voting.quorum.nodes.len(), clock::now());
        Self { role: Role::Newcomer, has_waited: false, joins: 0, rivals, voting }
    }

    async fn run(mut self, opening: Opening, place: Option<Place>) -> Result<Acquired> {
        self.has_waited = !matches!(opening, Opening::Decide | Opening::Join(_));
        let mut reply = None;
        match opening {
            Opening::Decide => {}
            Opening::Join(node) => reply = self.join(node).await,
            Opening::Check(node) => reply = self.check(node, place).await.map(Ok),
            Opening::Collect => self.collect().await,
            Opening::Resume(rivals) => {
                (self.role, self.rivals) = (Role::Successor, rivals);
                self.voting.resume().await;
            }
        }
        loop {
            if let Some(reply) = reply.take() {
                return reply;
            }
            match self.decide() {
                Step::Win => return self.voting.win().await,
                Step::Insist => {
                    // The first request to be next cannot come too early.
                    if self.voting.has_insisted {
                        self.pause(Duration::ZERO).await;
                    }
                    self.voting.insist().await;
                }
                Step::CarryOver(node) => return Ok(self.voting.carry_over(node, self.rivals).await),
                Step::AwaitReleases => {
                    self.pause(Duration::ZERO).await;
                    self.voting.poll_missing().await;
                }
                Step::Yield => {
                    self.voting.release_grants().await;
                    self.pause(self.voting.round_trip).await;
                    self.voting.propose().await;
                }
                Step::Join(node) if self.joins < MAX_JOINS => reply = self.join(node).await,
                Step::Stay(node) if self.voting.is_open() => {
                    return Ok(self.voting.wait_at(node, clock::now().plus(STALL_TIMEOUT / 2)));
                }
                Step::Stay(node) => return Ok(self.voting.wait_at(node, Instant::FAR)),
                Step::Lose | Step::Join(_) => return self.voting.lose().await,
                Step::Draw => return self.voting.draw().await,
            }
        }
    }

    /// Takes note of the latest round, and decides what follows.
    fn decide(&mut self) -> Step {
        let Voting { quorum, claim, ref tally, ref ranking, started, round_trip, .. } = self.voting;
        let is_open = self.voting.is_open();
        let now = clock::now();
        let Changes { changed_hands, rival_insists } = self.rivals.observe(tally, now);
        let stalled = quorum.contention.observe(&claim.name, tally, is_open, now);
        // The time that earlier calls have given this rival to yield counts too. Otherwise:
        // 1. a holder lacks the queue node, for example because that has restarted;
        // 2. one call after another takes that node, and keeps it until its patience ends;
        // 3. the holder never gets it, and loses the lock when one more node fails.
        let unyielding_for = quorum.contention.observe_outsider(&claim.name, tally.outsider(ranking));
        let situation = Situation {
            claim,
            role: self.role,
            has_waited: self.has_waited,
            tally,
            is_open,
            ranking,
            stalled,
            changed_hands,
            rival_insists,
            elapsed: now.since(started),
            standstill: now.since(self.rivals.changed_at).max(unyielding_for),
            round_trip,
        };
        let step = situation.decide();
        if let (Step::Win, Role::Successor, Some(node)) = (step, self.role, situation.queue_node())
            && tally.has_granted(node)
        {
            quorum.contention.set_served(&claim.name, node);
        }
        if claim.queue {
            let has_met_queue = |queue_node: &usize| match step {
                Step::Join(node) | Step::Stay(node) => node == *queue_node,
                // A claim that was granted a node as it joined has found that queue empty.
                Step::Win => self.role == Role::Successor && self.joins == 0,
                Step::Insist | Step::CarryOver(_) => true,
                _ => false,
            };
            quorum.contention.set_queue(&claim.name, situation.queue_node().filter(has_met_queue));
        }
        step
    }

    async fn pause(&self, extra: Duration) {
        let pause = (clock::now().since(self.voting.started) / 4).clamp(MIN_PAUSE, MAX_PAUSE) + extra;
        clock::sleep(pause / 2 + clock::jitter(pause)).await;
    }

    /// Asks all nodes, for a claim whose turn has come on one of them.
    async fn collect(&mut self) {
        (self.role, self.rivals.changed_at) = (Role::Successor, clock::now());
        self.voting.propose().await;
    }

    /// Asks all nodes, for a claim whose queue has failed.
    async fn start_over(&mut self) {
        (self.role, self.rivals.changed_at) = (Role::Newcomer, clock::now());
        self.voting.restart();
        self.voting.propose().await;
    }

    /// Joins a queue. Returns the reply to the call, or else holds another round.
    async fn join(&mut self, node: usize) -> Option<Result<Acquired>> {
        self.joins += 1;
        self.voting.restart();
        let reply = match self.voting.join(node).await {
            Vote::Queued(_) => return Some(Ok(self.voting.wait_at(node, Instant::FAR))),
            // This node has no queue, so the caller must poll.
            Vote::Busy(holder) => {
                self.voting.quorum.contention.set_queue(&self.voting.claim.name, None);
                Ok(Acquired::Busy(*holder))
            }
            Vote::Failed(error) if error.kind() == ErrorKind::QueueFull => Err(error),
            Vote::Granted(..) => {
                self.collect().await;
                return None;
            }
            _ => {
                self.start_over().await;
                return None;
            }
        };
        self.voting.abandon();
        Some(reply)
    }

    /// Confirms the claim's place in a queue, and finds out whether that is still worth waiting in.
    /// Returns the reply to the call, or else holds another round.
    async fn check(&mut self, node: usize, before: Option<Place>) -> Option<Acquired> {
        let holder = |ticket: &Ticket| ticket.holder().map(|holder| holder.id);
        match self.voting.confirm_place(node).await {
            Vote::Queued(ticket) => {
                // A scout takes nodes from the leader, so a queue that moves gets none before its time, and none right
                // after another of this client's rounds has found it in order.
                if let Some(before) = before.filter(|before| holder(&before.ticket) != holder(&ticket)) {
                    let (Voting { quorum, claim, .. }, now) = (&self.voting, clock::now());
                    if now < before.check_at {
                        return Some(self.voting.wait_at(node, before.check_at));
                    }
                    if quorum.contention.recent_queue(&claim.name, now) == Some(node) {
                        return Some(self.voting.wait_at(node, Instant::FAR));
                    }
                }
                self.role = Role::QueuedAt(node);
                self.voting.scout(node).await;
            }
            Vote::Granted(..) => self.collect().await,
            _ => self.start_over().await,
        }
        None
    }
}
