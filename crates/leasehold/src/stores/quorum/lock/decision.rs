//! What a claim does after a round of votes. No I/O.
//!
//! The claim that has the queue node *leads*: it keeps its grants, and all others give theirs up. These rules decide
//! only order and progress. Whatever they say, nothing is granted without a majority.

use std::time::Duration;

use crate::store::HAND_OFF_TTL;
use crate::stores::quorum::state::contention::{REACTION_TIME, STALL_TIMEOUT};
use crate::stores::quorum::state::tally::{Tally, Vote};
use crate::stores::quorum::state::{NEEDED_NODE_TIMEOUT, NODE_TIMEOUT};
use crate::types::Claim;

/// How a claim has come to this round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    Newcomer,
    /// It waits in this node's queue. The other votes are those of its scout.
    QueuedAt(usize),
    /// It has waited in a queue, and was handed that node.
    Successor,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Agree on a token with the majority.
    Win,
    /// Keep the grants, and ask to be next on the busy nodes.
    Insist,
    /// Keep the grants and places, report this node's holder, and go on insisting in the next call.
    CarryOver(usize),
    /// Keep the grants, and poll the nodes that this client's own releases have not reached yet.
    AwaitReleases,
    /// Release the grants, and ask again once the leader has had time to take them.
    Yield,
    /// Release everything, and wait in this node's queue.
    Join(usize),
    /// Go on waiting in this node's queue.
    Stay(usize),
    /// Release everything, and report the holder or the nodes' errors.
    Lose,
    /// Release everything, and report that the vote is undecided, so that the claim is sent again.
    Draw,
}

/// All that the decision depends on.
#[derive(Debug)]
pub(crate) struct Situation<'a> {
    pub(crate) claim: &'a Claim,
    pub(crate) role: Role,
    /// Whether an earlier call has queued the claim.
    pub(crate) has_waited: bool,
    pub(crate) tally: &'a Tally,
    /// Whether nobody is known to have a majority, and a lagging node has yet to answer.
    pub(crate) is_open: bool,
    /// The nodes, from the highest rank for this name to the lowest. Empty for a note.
    pub(crate) ranking: &'a [usize],
    /// The busy nodes whose holders have no majority, and are not collecting one.
    pub(crate) stalled: Vec<usize>,
    /// The nodes that have passed from one rival to another since the round before.
    pub(crate) changed_hands: Vec<usize>,
    /// Whether a rival has raised its token since the round before.
    pub(crate) rival_insists: bool,
    /// The time since the call began.
    pub(crate) elapsed: Duration,
    /// The time since then, or since a node last changed hands. Earlier calls count if they met the same holder
    /// without the queue node, or were carried over.
    pub(crate) standstill: Duration,
    pub(crate) round_trip: Duration,
}

impl Situation<'_> {
    pub(crate) fn decide(&self) -> Step {
        if !self.tally.is_responsive() {
            return Step::Lose;
        }
        if let Role::QueuedAt(node) = self.role {
            return self.stay_or_move(node);
        }
        let leads = self.queue_node().is_some_and(|node| self.tally.has_granted(node));
        let has_time = self.elapsed < self.time_limit() && !self.is_caller_leaving();
        if self.tally.has_majority() && (leads || self.ranking.is_empty()) {
            return Step::Win;
        }
        if self.tally.is_blocked_by_leftovers() {
            return if self.elapsed < self.time_limit() { Step::AwaitReleases } else { Step::Lose };
        }
        if leads && self.standstill < self.patience() {
            if has_time {
                return Step::Insist;
            }
            if let Some(node) = self.contested().next().filter(|_| self.outlasts_call()) {
                return Step::CarryOver(node);
            }
        }
        if self.is_open && !leads && has_time && !self.is_being_passed_on() {
            return Step::Yield;
        }
        // A waiter does not queue for a lock that may be free. Otherwise:
        // 1. the queue node misses a release;
        // 2. a waiter wins the other nodes, gives them up, and queues;
        // 3. its limit passes before it has found the queue stalled, so it reports a busy lock.
        let may_be_free = self.tally.has_majority() && !self.is_in_use();
        if self.claim.queue && !may_be_free {
            let node = self.contested().next().or_else(|| self.busy().next());
            return node.map_or(Step::Lose, Step::Join);
        }
        if self.is_in_use() {
            Step::Lose
        } else if !leads && has_time {
            // It is too early to say "busy": the leader may be the remains of a release that its node has missed.
            Step::Yield
        } else if self.tally.has_majority() {
            Step::Win
        } else if self.may_be_won_soon(has_time) {
            Step::Draw
        } else {
            // Claims that keep their nodes make the lock busy, as a dead holder or an unpolled waiter does on one server.
            Step::Lose
        }
    }

    /// The highest-ranked node that answers and is not stalled.
    pub(crate) fn queue_node(&self) -> Option<usize> {
        let is_usable =
            |node: &usize| self.tally.votes[*node].is_responsive() && !self.stalled.contains(node);
        self.ranking.iter().copied().find(is_usable)
    }

    fn busy(&self) -> impl Iterator<Item = usize> {
        self.ranking.iter().copied().filter(|node| self.tally.is_busy(*node))
    }

    /// The busy nodes that their holders can be expected to release.
    fn contested(&self) -> impl Iterator<Item = usize> {
        self.busy().filter(|node| !self.stalled.contains(node))
    }

    /// A waiter leaves only a stalled queue, and only if the other nodes are of more use.
    fn stay_or_move(&self, node: usize) -> Step {
        let is_free = self.tally.has_majority_of(|vote| matches!(vote, Vote::Free));
        let has_prospects = is_free || self.contested().next().is_some();
        match self.queue_node() {
            Some(next) if self.stalled.contains(&node) && has_prospects => Step::Join(next),
            _ => Step::Stay(node),
        }
    }

    /// Whether "busy" is the truth: a rival may have a majority, the lock is being passed on, or no node is free.
    fn is_in_use(&self) -> bool {
        self.may_have_holder() || self.is_being_passed_on() || self.queue_node().is_none()
    }

    /// Whether a split vote may still be won by this claim. If such a claim reported a busy lock, its rivals could do
    /// the same, and all would skip their work.
    fn may_be_won_soon(&self, has_time: bool) -> bool {
        // With time left, the claim has given its rivals all the time that they get.
        let is_cut_short = !has_time && self.contested().next().is_some();
        is_cut_short || !self.tally.nodes_with_leftovers().is_empty()
    }

    fn may_have_holder(&self) -> bool {
        self.tally.rivals().any(|(_, holder)| self.tally.may_have_majority(holder))
    }

    /// On a hot lock, each node may have another holder by the time that a distant client's request arrives.
    fn is_being_passed_on(&self) -> bool {
        // A claim with a majority knows that nobody holds the lock. It may queue, but must not say "busy".
        let knows_better = self.tally.has_majority() && !self.claim.queue;
        !knows_better && self.queue_node().is_some_and(|node| self.changed_hands.contains(&node))
    }

    /// The lease counts from the start of the call, and most of it must be left.
    fn time_limit(&self) -> Duration {
        let limit = self.claim.ttl.min(HAND_OFF_TTL) / 4;
        if self.claim.queue { limit } else { limit.min(NEEDED_NODE_TIMEOUT) }
    }

    /// Whether a caller that has heard nothing yet needs its reply now. At its limit, silence would be an error.
    fn is_caller_leaving(&self) -> bool {
        !self.has_waited && self.elapsed >= self.claim.time_left / 2
    }

    /// Whether a leader goes on when its call has run out of time. Another queue can take any time to move over. If
    /// the leader gave up before that, the two queues would exchange their waiters for ever.
    fn outlasts_call(&self) -> bool {
        self.claim.queue && self.has_waited && self.tally.majority_holder().is_none()
    }

    /// For how long a leader insists while no node changes hands.
    fn patience(&self) -> Duration {
        let moment = (REACTION_TIME + self.round_trip * 4).min(STALL_TIMEOUT);
        // A rival yields when its round ends, however near this claim is to the nodes. If `try_lock` gave up sooner:
        // 1. a distant rival takes the other nodes, sees the leader, and reports a busy lock;
        // 2. the leader takes that rival for a holder, and reports a busy lock too.
        // A waiter can give up, because it goes on to queue behind the rival.
        let time_to_yield = if self.claim.queue { moment } else { NODE_TIMEOUT + moment };
        if self.contested().next().is_none() {
            return Duration::ZERO;
        }
        if let Some(holder) = self.tally.majority_holder() {
            // Usually that is a newcomer which is about to yield, or the last holder, whose release is on its way.
            // But it may really hold the lock, without the queue node.
            return match self.role {
                Role::Successor => STALL_TIMEOUT,
                _ if Tally::contender(holder).is_some() => time_to_yield,
                _ => Duration::ZERO,
            };
        }
        if !self.claim.queue && self.is_in_use() {
            // The rival may hold the lock with a node that has not answered, and `try_lock` waits for no holder.
            return time_to_yield;
        }
        // Clients that rank the nodes differently have a leader each. With equal patience:
        // 1. both give up, and each joins the queue at the other's node;
        // 2. both nodes pass to their next waiters, which do the same.
        // So the smaller id stays, while the other queue moves over to its node.
        let mut rivals = self.contested().filter_map(|node| Tally::holder(&self.tally.votes[node])?.id);
        let has_priority = rivals.all(|rival| self.claim.id < rival);
        if !has_priority {
            let has_met_leader = self.faces_another_queue() || self.claim.queue && self.rival_insists;
            return if has_met_leader { Duration::ZERO } else { STALL_TIMEOUT };
        }
        // A newcomer has no queue behind it, so it is quicker to join the other one.
        if self.faces_another_queue() && !self.has_waited {
            return moment;
        }
        STALL_TIMEOUT * 2 + self.round_trip * 4
    }

    /// Whether every majority needs a node on which others wait ahead of this claim.
    fn faces_another_queue(&self) -> bool {
        !self.tally.has_majority_of(|vote| match vote {
            Vote::Queued(ticket) => ticket.ahead().is_none_or(|ahead| ahead == 0),
            vote => vote.is_responsive(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::Step::{AwaitReleases, CarryOver, Draw, Insist, Join, Lose, Stay, Win, Yield};
    use super::*;
    use crate::clock::Instant;
    use crate::types::{ClaimId, FencingToken, Holder, Name, Ticket};

    fn id(letter: u8) -> ClaimId {
        ClaimId::from_bytes([letter; 16])
    }

    fn claim() -> Claim {
        Claim::new(Name::new("a").unwrap(), id(b'm'), Duration::from_secs(30))
    }

    /// One sign for each node, by rank: `+` granted, `.` free, `-` timed out, `?` not awaited, `#` another library's lock.
    /// A letter is a rival, with other waiters ahead if it is a capital. The claim itself is `m`, and `l` is a leftover.
    fn tally(votes: &str) -> Tally {
        let holder = |letter: u8| Holder { id: Some(id(letter.to_ascii_lowercase())), ..Holder::default() };
        let vote = |sign| match sign {
            b'+' => Vote::Granted(FencingToken::new(1), Instant::FAR),
            b'.' => Vote::Free,
            b'-' => Vote::TimedOut,
            b'?' => Vote::NotAwaited,
            b'#' => Vote::Busy(Box::default()),
            b'A'..=b'Z' => {
                Vote::Queued(Box::new(Ticket::new(&claim()).with_ahead(1).with_holder(Some(holder(sign)))))
            }
            _ => Vote::Busy(Box::new(holder(sign))),
        };
        let mut tally = Tally::new(votes.bytes().map(vote).collect());
        tally.add_leftovers([id(b'l')]);
        tally
    }

    /// How a case differs from a newcomer that does not wait.
    #[derive(Clone, Copy, Debug, PartialEq)]
    enum Fact {
        Waits,
        Is(Role),
        Note,
        Stalled(usize),
        ChangedHands(usize),
        /// The caller's limit is 100 ms.
        Hurried,
        /// The TTL is 600 ms.
        ShortTtl,
        RivalInsists,
        /// The call has used a quarter of the TTL.
        Late,
    }
    use Fact::{ChangedHands, Hurried, Is, Late, Note, RivalInsists, ShortTtl, Stalled, Waits};

    /// The votes, the milliseconds for which nothing has changed, and the step.
    const CASES: &[(&str, u64, &[Fact], Step)] = &[
        // Without rivals.
        ("++?", 0, &[], Win),
        ("-++", 0, &[], Win),
        ("+--", 0, &[Waits], Lose),
        ("+l-", 0, &[], AwaitReleases),
        ("+l-", 1000, &[], Lose),
        // A holder.
        ("aa?", 0, &[], Lose),
        ("a+-", 0, &[], Lose),
        ("aa+", 0, &[Waits], Join(0)),
        ("-aa", 0, &[Waits], Join(1)),
        ("baa", 0, &[Waits, Stalled(0)], Join(1)),
        // A majority without the queue node.
        ("a++", 0, &[], Yield),
        ("a++", 0, &[Waits], Yield),
        ("a++", 0, &[Note], Win),
        ("a++", 0, &[Stalled(0)], Win),
        ("a++", 1000, &[], Win),
        ("a++", 50, &[Waits, Hurried], Win),
        ("a++", 0, &[Waits, ChangedHands(0)], Join(0)),
        ("a++", 0, &[ChangedHands(0)], Yield),
        // A leader, and a rival that has a majority or may have one.
        ("+aa", 49, &[Waits], Insist),
        ("+aa", 50, &[Waits], Join(1)),
        ("+aa", 299, &[], Insist),
        ("+aa", 300, &[], Lose),
        ("+a-", 299, &[], Insist),
        ("+a-", 300, &[], Lose),
        ("+aa", 499, &[Waits, Hurried, Is(Role::Successor)], Insist),
        ("+aa", 500, &[Waits, Is(Role::Successor)], Join(1)),
        ("+##", 0, &[], Lose),
        // Nobody has a majority.
        ("a+b", 0, &[], Yield),
        ("a+b", 0, &[ChangedHands(0)], Lose),
        ("a+b", 1000, &[], Draw),
        ("a+b", 50, &[Hurried], Draw),
        ("a+b", 150, &[ShortTtl], Draw),
        ("+ab", 0, &[Stalled(1), Stalled(2)], Lose),
        ("+ab", 50, &[Hurried, Stalled(1), Stalled(2)], Lose),
        ("+AB", 0, &[], Lose),
        ("+lb", 0, &[Stalled(1), Stalled(2)], Draw),
        ("+ab", 0, &[Waits, Stalled(1), Stalled(2)], Join(1)),
        ("abc", 0, &[Stalled(0), Stalled(1), Stalled(2)], Lose),
        // A lagging node may decide it.
        ("+a?", 0, &[], Insist),
        ("a+?", 0, &[], Yield),
        ("a+?", 0, &[Waits], Yield),
        ("a+?", 0, &[Waits, ChangedHands(0)], Join(0)),
        ("a+?", 50, &[Waits, Hurried], Join(0)),
        // Of two leaders, the one with the smaller id stays longer.
        ("+a-", 499, &[Waits], Insist),
        ("+a-", 500, &[Waits], Join(1)),
        ("+z-", 999, &[Waits], Insist),
        ("+z-", 1000, &[Waits], Join(1)),
        ("+A-", 0, &[Waits], Join(1)),
        ("+Z-", 49, &[Waits], Insist),
        ("+Z-", 50, &[Waits], Join(1)),
        ("+Z-", 999, &[Waits, Is(Role::Successor)], Insist),
        ("+Z-", 1000, &[Waits, Is(Role::Successor)], Join(1)),
        ("+a-", 0, &[Waits, RivalInsists], Join(1)),
        ("+z-", 0, &[Waits, RivalInsists], Insist),
        ("+ab", 0, &[RivalInsists], Insist),
        // A leader whose call runs out of time.
        ("+z-", 999, &[Waits, Late, Is(Role::Successor)], CarryOver(1)),
        ("+z-", 1000, &[Waits, Late, Is(Role::Successor)], Join(1)),
        ("+z-", 0, &[Waits, Late], Join(1)),
        ("+zz", 0, &[Waits, Late, Is(Role::Successor)], Join(1)),
        ("+z-", 0, &[Late, Is(Role::Successor)], Lose),
        // A waiter and its scout.
        ("A..", 0, &[Waits, Is(Role::QueuedAt(0))], Stay(0)),
        (".Aa", 0, &[Waits, Is(Role::QueuedAt(1))], Stay(1)),
        ("A..", 0, &[Waits, Is(Role::QueuedAt(0)), Stalled(0)], Join(1)),
        ("Abb", 0, &[Waits, Is(Role::QueuedAt(0)), Stalled(0)], Join(1)),
        ("Ab.", 0, &[Waits, Is(Role::QueuedAt(0)), Stalled(0), Stalled(1)], Stay(0)),
    ];

    #[test]
    fn each_situation_has_its_step() {
        for (votes, millis, facts, step) in CASES {
            let time_left = if facts.contains(&Hurried) { Duration::from_millis(100) } else { Duration::MAX };
            let ttl = if facts.contains(&ShortTtl) { Duration::from_millis(600) } else { claim().ttl };
            let mut situation = Situation {
                claim: &Claim { ttl, time_left, ..claim().with_queue(facts.contains(&Waits)) },
                role: Role::Newcomer,
                has_waited: facts.iter().any(|fact| matches!(fact, Is(_))),
                tally: &tally(votes),
                is_open: votes.contains('?') && !tally(votes).has_winner(),
                ranking: &[0, 1, 2],
                stalled: Vec::new(),
                changed_hands: Vec::new(),
                rival_insists: false,
                elapsed: Duration::from_millis(*millis),
                standstill: Duration::from_millis(*millis),
                round_trip: Duration::ZERO,
            };
            for fact in *facts {
                match *fact {
                    Is(role) => situation.role = role,
                    Note => situation.ranking = &[],
                    Stalled(node) => situation.stalled.push(node),
                    ChangedHands(node) => situation.changed_hands.push(node),
                    RivalInsists => situation.rival_insists = true,
                    Late => situation.elapsed = claim().ttl / 4,
                    Waits | Hurried | ShortTtl => {}
                }
            }
            assert_eq!(situation.decide(), *step, "{votes} after {millis} ms, {facts:?}");
        }
    }
}
