//! Counts the nodes' replies to a claim. No I/O.

use std::sync::Arc;

use crate::clock::Instant;
use crate::stores::quorum::client::outcomes::grouped;
use crate::types::{Acquired, ClaimId, Error, ErrorKind, FencingToken, Holder, Result, Ticket};

/// The `n`-th largest value, counting from 0.
pub(crate) fn nth_largest<T: Ord + Copy>(values: &[T], n: usize) -> Option<T> {
    values.iter().filter(|value| values.iter().filter(|other| other >= value).count() > n).max().copied()
}

/// The most frequent token. The larger one wins a tie.
pub(crate) fn most_common(tokens: impl Iterator<Item = FencingToken>) -> Option<FencingToken> {
    let tokens: Vec<_> = tokens.collect();
    tokens.iter().copied().max_by_key(|token| (tokens.iter().filter(|other| *other == token).count(), *token))
}

/// The result of a claim on one node.
#[derive(Clone, Debug)]
pub(crate) enum Vote {
    /// The node was skipped, because it is set aside for this reason.
    SetAside(String),
    Pending,
    /// The node granted the lock with this token until this instant, before allowing for clock drift.
    Granted(FencingToken, Instant),
    /// The node granted the lock to an attempt that has been given up since.
    Free,
    Busy(Box<Holder>),
    Queued(Box<Ticket>),
    Failed(Error),
    TimedOut,
    /// The node has not been asked yet, or the round was decided before its reply arrived.
    NotAwaited,
}

impl Vote {
    /// Whether this vote shows who holds the lock on the node.
    fn is_answer(&self) -> bool {
        matches!(self, Self::Granted(..) | Self::Free | Self::Busy(_) | Self::Queued(_))
    }

    /// Whether the node has answered. A node that was not awaited is assumed to be responsive too.
    pub(crate) fn is_responsive(&self) -> bool {
        self.is_answer() || matches!(self, Self::NotAwaited)
    }
}

/// The votes of all nodes, by index.
#[derive(Clone, Debug)]
pub(crate) struct Tally {
    pub(crate) votes: Vec<Vote>,
    majority: usize,
    /// The attempts that this client had released before the call, and the call's own earlier attempts. None
    /// of them can be the holder.
    leftovers: Vec<ClaimId>,
}

impl Tally {
    pub(crate) fn new(votes: Vec<Vote>) -> Self {
        let majority = votes.len() / 2 + 1;
        Self { votes, majority, leftovers: Vec::new() }
    }

    /// Records the reply to a request sent at `sent`.
    pub(crate) fn record(&mut self, index: usize, reply: Result<Acquired>, sent: Instant) {
        self.votes[index] = match reply {
            Ok(Acquired::Granted(grant)) => Vote::Granted(grant.token, sent.plus(grant.ttl)),
            Ok(Acquired::Busy(holder)) => Vote::Busy(Box::new(holder)),
            Ok(Acquired::Queued(ticket)) => Vote::Queued(Box::new(ticket)),
            Err(error) => Vote::Failed(error),
        };
    }

    /// Ends a round, which was either decided `in_time` or timed out.
    pub(crate) fn close(&mut self, in_time: bool) {
        for vote in &mut self.votes {
            if matches!(vote, Vote::Pending) {
                *vote = if in_time { Vote::NotAwaited } else { Vote::TimedOut };
            }
        }
    }

    /// Treats a node that was not awaited as timed out.
    pub(crate) fn assume_timed_out(&mut self, index: usize) {
        if matches!(self.votes[index], Vote::NotAwaited) {
            self.votes[index] = Vote::TimedOut;
        }
    }

    /// Makes sure that the grants of one attempt never count for another.
    pub(crate) fn mark_grants_as_free(&mut self) {
        for vote in self.votes.iter_mut().filter(|vote| matches!(vote, Vote::Granted(..))) {
            *vote = Vote::Free;
        }
    }

    pub(crate) fn add_leftovers(&mut self, released: impl IntoIterator<Item = ClaimId>) {
        self.leftovers.extend(released);
    }

    fn is_leftover(&self, holder: &Holder) -> bool {
        holder.id.is_some_and(|id| self.leftovers.contains(&id))
    }

    pub(crate) fn nodes_with_leftovers(&self) -> Vec<usize> {
        self.nodes_where(|vote| Self::holder(vote).is_some_and(|holder| self.is_leftover(holder)))
    }

    /// Whether the only holders that were reported are leftovers, and a majority is lacking but would be possible
    /// without them.
    pub(crate) fn is_blocked_by_leftovers(&self) -> bool {
        self.has_only_leftovers() && !self.has_majority() && self.may_be_responsive()
    }

    /// Whether at least one holder was reported, and all reported holders are leftovers.
    fn has_only_leftovers(&self) -> bool {
        self.votes.iter().any(|vote| Self::holder(vote).is_some()) && self.rivals().next().is_none()
    }

    /// Counts the busy nodes as failed if they have only leftovers, unless a grace explains the defeat anyway.
    pub(crate) fn blame_leftovers(&mut self) {
        if !self.has_only_leftovers() || self.decisive_grace().is_some() {
            return;
        }
        for index in self.nodes_where(|vote| Self::holder(vote).is_some()) {
            self.votes[index] = Vote::Failed(Error::unavailable("still has a lock that was released"));
        }
    }

    fn count(&self, is: impl Fn(&Vote) -> bool) -> usize {
        self.votes.iter().filter(|vote| is(vote)).count()
    }

    pub(crate) fn granted(&self) -> usize {
        self.count(|vote| matches!(vote, Vote::Granted(..)))
    }

    pub(crate) fn pending(&self) -> usize {
        self.count(|vote| matches!(vote, Vote::Pending))
    }

    /// The nodes that granted the claim, or may have because they were not awaited.
    pub(crate) fn grantors(&self) -> Vec<usize> {
        self.nodes_where(|vote| matches!(vote, Vote::Granted(..) | Vote::NotAwaited))
    }

    fn nodes_where(&self, is: impl Fn(&Vote) -> bool) -> Vec<usize> {
        self.votes.iter().enumerate().filter(|(_, vote)| is(vote)).map(|(index, _)| index).collect()
    }

    pub(crate) fn has_granted(&self, index: usize) -> bool {
        matches!(self.votes[index], Vote::Granted(..))
    }

    pub(crate) fn responsive_nodes(&self) -> Vec<usize> {
        self.nodes_where(Vote::is_responsive)
    }

    pub(crate) fn is_busy(&self, index: usize) -> bool {
        matches!(self.votes[index], Vote::Busy(_) | Vote::Queued(_))
    }

    pub(crate) fn has_majority(&self) -> bool {
        self.granted() >= self.majority
    }

    pub(crate) fn has_majority_of(&self, is: impl Fn(&Vote) -> bool) -> bool {
        self.count(is) >= self.majority
    }

    /// Whether a majority has granted, including the first node of `ranking` that responds.
    pub(crate) fn is_clear_win(&self, ranking: &[usize]) -> bool {
        let first = ranking.iter().find(|node| self.votes[**node].is_responsive());
        self.has_majority() && first.is_none_or(|node| self.has_granted(*node))
    }

    /// Whether the missing replies cannot change the claim's next step. Every claim needs the reply of the
    /// queue node, which ranks no lower than the first node of whoever has the majority. Without that reply:
    /// 1. a claim hears that a rival has a majority, and reports a busy lock;
    /// 2. it was granted the queue node, so that rival yields to a leader that has left.
    pub(crate) fn is_complete(&self, ranking: &[usize]) -> bool {
        let knows_queue_node = |is_of_majority: &dyn Fn(&Vote) -> bool| {
            let mut above =
                ranking.iter().map(|node| &self.votes[*node]).take_while(|it| !is_of_majority(it));
            above.all(|vote| !matches!(vote, Vote::Pending))
        };
        if self.has_majority() {
            knows_queue_node(&|vote| matches!(vote, Vote::Granted(..)))
        } else if let Some(holder) = self.majority_holder() {
            knows_queue_node(&|vote| Self::names(vote, holder))
        } else {
            self.pending() == 0 || !self.may_be_responsive()
        }
    }

    /// Whether a majority has answered, all rivals there can yield, and only nodes among `others` have yet to answer.
    pub(crate) fn awaits_only(&self, others: &[usize]) -> bool {
        let is_awaited = |(node, vote)| matches!(vote, &Vote::Pending) && !others.contains(&node);
        !self.votes.iter().enumerate().any(is_awaited)
            && self.has_majority_of(Vote::is_answer)
            && self.rivals().all(|(_, holder)| Self::contender(holder).is_some())
    }

    /// Whether a majority has granted the claim or its scout, or has named one rival.
    pub(crate) fn has_winner(&self) -> bool {
        self.has_majority_of(|vote| matches!(vote, Vote::Granted(..) | Vote::Free))
            || self.majority_holder().is_some()
    }

    /// Whether a majority has granted or is no longer possible.
    fn is_decided(&self) -> bool {
        self.has_majority() || self.granted() + self.pending() < self.majority
    }

    /// Like [`is_decided`](Self::is_decided), but a majority with different tokens waits for the other nodes.
    pub(crate) fn is_settled(&self) -> bool {
        self.is_decided() && (!self.has_majority() || self.agreed().is_some() || self.pending() == 0)
    }

    /// Whether a majority stores exactly `token`, or all nodes have replied.
    pub(crate) fn is_agreed_or_split(&self, token: FencingToken) -> bool {
        let exact = self.count(|vote| matches!(vote, Vote::Granted(other, _) if *other == token));
        exact >= self.majority || self.pending() == 0
    }

    /// The token that a majority stores, and the expiry of that majority's lease.
    pub(crate) fn agreed(&self) -> Option<(FencingToken, Instant)> {
        self.votes.iter().find_map(|vote| {
            let Vote::Granted(token, _) = vote else { return None };
            let until: Vec<Instant> = self
                .votes
                .iter()
                .filter_map(|other| match other {
                    Vote::Granted(other, until) if other == token => Some(*until),
                    _ => None,
                })
                .collect();
            nth_largest(&until, self.majority - 1).map(|until| (*token, until))
        })
    }

    /// The largest granted token after discarding the `spare` largest.
    pub(crate) fn largest_but(&self, spare: usize) -> u64 {
        let token = |vote: &Vote| match vote {
            Vote::Granted(token, _) => Some(token.get()),
            _ => None,
        };
        let tokens: Vec<u64> = self.votes.iter().filter_map(token).collect();
        nth_largest(&tokens, spare).unwrap_or(0)
    }

    /// The competing holder that a node reported.
    pub(crate) fn holder(vote: &Vote) -> Option<&Holder> {
        match vote {
            Vote::Busy(holder) => Some(holder),
            Vote::Queued(ticket) => ticket.holder(),
            _ => None,
        }
    }

    /// The holder's id, if it may be a quorum's claim. Readers, permits and other libraries' locks never yield to a
    /// leader, and all count as one rival.
    pub(crate) fn contender(holder: &Holder) -> Option<ClaimId> {
        holder.id.filter(|_| holder.mode.is_exclusive())
    }

    fn names(vote: &Vote, holder: &Holder) -> bool {
        Self::holder(vote).is_some_and(|other| Self::contender(other) == Self::contender(holder))
    }

    /// The busy nodes and their holders, except for leftovers.
    pub(crate) fn rivals(&self) -> impl Iterator<Item = (usize, &Holder)> {
        let holders = self.votes.iter().enumerate().filter_map(|(node, it)| Some((node, Self::holder(it)?)));
        holders.filter(|(_, holder)| !self.is_leftover(holder))
    }

    /// The rival that most nodes reported.
    fn most_reported(&self) -> Option<&Holder> {
        self.rivals()
            .map(|(_, holder)| holder)
            .max_by_key(|holder| self.count(|vote| Self::names(vote, holder)))
    }

    /// The rival that a majority reported.
    pub(crate) fn majority_holder(&self) -> Option<&Holder> {
        self.most_reported().filter(|holder| self.has_majority_of(|vote| Self::names(vote, holder)))
    }

    /// The rival that has a majority, if it lacks the first node of `ranking` that has answered.
    pub(crate) fn outsider(&self, ranking: &[usize]) -> Option<ClaimId> {
        let first = ranking.iter().map(|node| &self.votes[*node]).find(|vote| vote.is_answer())?;
        self.majority_holder().filter(|holder| !Self::names(first, holder))?.id
    }

    /// Whether a rival would have a majority if it had all nodes that did not answer.
    pub(crate) fn may_have_majority(&self, holder: &Holder) -> bool {
        self.has_majority_of(|vote| Self::names(vote, holder) || !vote.is_answer())
    }

    fn responsive(&self) -> usize {
        self.count(Vote::is_responsive)
    }

    fn may_be_responsive(&self) -> bool {
        self.responsive() + self.pending() >= self.majority
    }

    /// Whether a majority is responsive.
    pub(crate) fn is_responsive(&self) -> bool {
        self.responsive() >= self.majority
    }

    /// The result for a claim that was not granted. `may_hold` is set if earlier rounds may have left grants.
    pub(crate) fn verdict(&self, nodes: &[Arc<str>], may_hold: bool) -> Result<Acquired> {
        let failure = |vote: &Vote| match vote {
            Vote::Failed(error) if !error.is_transient() => Some(error.clone()),
            _ => None,
        };
        let rejections: Vec<Error> = self.votes.iter().filter_map(failure).collect();
        let is_busy = self.votes.iter().any(|vote| Self::holder(vote).is_some());
        // A grace takes precedence: two claims that split the nodes outside it must not both report a busy
        // lock.
        let grace = self.decisive_grace();
        if is_busy && self.is_responsive() && grace.is_none() {
            let holder = self.most_reported().cloned().unwrap_or_default();
            return Ok(Acquired::Busy(holder));
        }
        // Nodes that were not awaited do not outweigh rejections.
        let not_awaited = self.count(|vote| matches!(vote, Vote::NotAwaited));
        if let Some(first) = rejections.first()
            && self.votes.len() - rejections.len() - not_awaited < self.majority
        {
            let message = format!("a majority of the nodes rejected the claim: {}", self.describe(nodes));
            let error =
                Error::new(first.kind(), message).passing_if(rejections.iter().any(Error::has_passing_cause));
            return Err(match first.advice() {
                Some(advice) => error.advise(advice.to_owned()),
                None => error,
            });
        }
        let may_be_granted = |vote: &Vote| match vote {
            Vote::Granted(..) | Vote::Pending | Vote::TimedOut | Vote::NotAwaited => true,
            Vote::Failed(error) => error.kind() == ErrorKind::Unknown,
            _ => false,
        };
        let may_hold = may_hold || self.votes.iter().any(may_be_granted);
        if let Some(error) = grace {
            return Err(if may_hold { error.clone().into_unknown() } else { error.clone() });
        }
        let kind = if may_hold { ErrorKind::Unknown } else { ErrorKind::Unavailable };
        let message = if self.has_majority() {
            "the nodes that granted the lock could not agree on a token"
        } else {
            "no majority of the nodes granted the lock"
        };
        Err(Error::new(kind, format!("{message}: {}", self.describe(nodes)))
            .advise("any partial grants are being released; check that enough nodes are reachable"))
    }

    /// The grace period that ends first, if the nodes that are in one would complete a majority, and no rival has one.
    fn decisive_grace(&self) -> Option<&Error> {
        let refusals = self.votes.iter().filter_map(|vote| match vote {
            Vote::Failed(error) if error.grace_left().is_some() => Some(error),
            _ => None,
        });
        let is_decisive =
            !self.has_majority() && self.responsive() + refusals.clone().count() >= self.majority;
        refusals
            .min_by_key(|error| error.grace_left())
            .filter(|_| is_decisive && self.majority_holder().is_none())
    }

    /// Counts the answers, and lists the nodes by their votes.
    pub(crate) fn describe(&self, nodes: &[Arc<str>]) -> String {
        let outcomes = self.votes.iter().map(|vote| match vote {
            Vote::SetAside(reason) => format!("set aside ({reason})"),
            Vote::NotAwaited => "not waited for".into(),
            Vote::Pending | Vote::TimedOut => "timed out".into(),
            Vote::Granted(token, _) => format!("granted with token {token}"),
            Vote::Free => "free".into(),
            Vote::Busy(holder) => format!("busy, held by {holder}"),
            Vote::Queued(_) => "busy, queued".into(),
            Vote::Failed(error) => error.brief(),
        });
        let is_refusal = |vote: &Vote| matches!(vote, Vote::Failed(error) if !error.is_transient());
        let answered = self.count(|vote| vote.is_answer() || is_refusal(vote));
        format!("{answered} of {} answered; {}", nodes.len(), grouped(nodes.iter().zip(outcomes)))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::types::{ClaimId, Grant};

    fn granted(token: u64) -> Vote {
        Vote::Granted(FencingToken::new(token), Instant::since_boot(Duration::from_secs(token)))
    }

    fn busy(id: u8) -> Vote {
        let holder = Holder { id: Some(ClaimId::from_bytes([id; 16])), ..Holder::default() };
        Vote::Busy(Box::new(holder))
    }

    fn nodes(count: usize) -> Vec<Arc<str>> {
        (0..count).map(|n| Arc::from(format!("redis://{n}"))).collect()
    }

    #[test]
    fn agreement_needs_the_same_token_on_a_majority_of_all_nodes() {
        let three_of_five = vec![granted(7), Vote::TimedOut, granted(7), granted(7), granted(9)];
        assert_eq!(Tally::new(three_of_five).agreed().map(|(token, _)| token.get()), Some(7));
        for split in [
            vec![granted(7), granted(7), granted(9), granted(9), granted(8)],
            vec![granted(7), granted(7), Vote::TimedOut, Vote::TimedOut, Vote::TimedOut],
            vec![granted(7), granted(7), busy(1), busy(1)],
        ] {
            assert_eq!(Tally::new(split.clone()).agreed(), None, "{split:?}");
        }
    }

    #[test]
    fn lease_lasts_as_long_as_a_majority_has_it() {
        let at = |s| Instant::since_boot(Duration::from_secs(s));
        let token = FencingToken::new(1);
        let votes = [50, 10, 40, 30, 20].map(|s| Vote::Granted(token, at(s))).to_vec();
        assert_eq!(Tally::new(votes).agreed(), Some((token, at(30))));
        let votes = [50, 10, 40].map(|s| Vote::Granted(token, at(s))).to_vec();
        assert_eq!(Tally::new(votes).agreed(), Some((token, at(40))));
    }

    #[test]
    fn claim_fails_as_soon_as_a_majority_is_impossible() {
        let mut tally = Tally::new(vec![busy(1), busy(2), Vote::Pending, Vote::Pending, Vote::Pending]);
        assert!(!tally.is_decided());
        tally.votes[2] = busy(1);
        assert!(tally.is_decided());
        // Two of four nodes are not a majority.
        assert!(!Tally::new(vec![granted(1), granted(1), busy(1), Vote::Pending]).is_decided());
        assert!(Tally::new(vec![granted(1), granted(1), busy(1), busy(1)]).is_decided());
        assert!(!Tally::new(vec![granted(1), granted(1), busy(1), busy(1)]).has_majority());
    }

    #[test]
    fn leftover_does_not_hide_a_grace() {
        let left = Duration::from_secs(3);
        let mut tally = Tally::new(vec![busy(1), Vote::TimedOut, Vote::Failed(Error::in_grace(left))]);
        tally.add_leftovers([ClaimId::from_bytes([1; 16])]);
        tally.blame_leftovers();
        assert_eq!(tally.verdict(&nodes(3), false).unwrap_err().grace_left(), Some(left));
    }

    #[test]
    fn error_is_unavailable_only_if_no_node_may_have_granted() {
        let gone = || Vote::Failed(Error::unavailable("refused"));
        let kind = |votes: Vec<Vote>| {
            let count = votes.len();
            Tally::new(votes).verdict(&nodes(count), false).map(|_| ()).map_err(|error| error.kind())
        };
        let aside = || Vote::SetAside("x".into());
        assert_eq!(kind(vec![gone(), gone(), aside()]), Err(ErrorKind::Unavailable));
        assert_eq!(kind(vec![gone(), gone(), granted(1)]), Err(ErrorKind::Unknown));
        assert_eq!(kind(vec![gone(), gone(), Vote::TimedOut]), Err(ErrorKind::Unknown));
        assert_eq!(kind(vec![gone(), gone(), busy(1)]), Err(ErrorKind::Unavailable));
        assert_eq!(kind(vec![busy(2), gone(), busy(1)]), Ok(()));
        let rejected = || Vote::Failed(Error::rejected("no"));
        assert_eq!(kind(vec![rejected(), rejected(), granted(1)]), Err(ErrorKind::Rejected));
        assert_eq!(kind(vec![rejected(), gone(), gone()]), Err(ErrorKind::Unavailable));
        assert_eq!(kind(vec![rejected(), gone(), Vote::NotAwaited]), Err(ErrorKind::Rejected));
        // Nodes that granted and then failed before agreeing on a token still have the grant.
        let earlier = Tally::new(vec![gone(), gone(), aside()]).verdict(&nodes(3), true);
        assert_eq!(earlier.map(|_| ()).map_err(|error| error.kind()), Err(ErrorKind::Unknown));
    }

    #[test]
    fn error_names_a_shared_cause_once() {
        let gone = || Vote::Failed(Error::unavailable("refused").advise("start the server"));
        let described = Tally::new(vec![gone(), granted(5), gone()]).describe(&nodes(3));
        assert_eq!(
            described,
            "1 of 3 answered; redis://0, redis://2: refused; redis://1: granted with token 5"
        );
    }

    #[test]
    fn error_lists_the_outcome_of_each_node() {
        let mut tally = Tally::new(vec![Vote::Pending; 4]);
        let sent = Instant::since_boot(Duration::ZERO);
        let grant = Grant { token: FencingToken::new(5), ttl: Duration::from_secs(1), session: 0 };
        tally.record(0, Ok(Acquired::Granted(grant)), sent);
        tally.record(1, Err(Error::unavailable("could not connect")), sent);
        tally.votes[2] = Vote::SetAside("timed out".into());
        tally.close(false);
        let error = tally.verdict(&nodes(4), false).unwrap_err().to_string();
        for part in [
            "redis://0: granted with token 5;",
            "redis://1: could not connect;",
            "redis://2: set aside (timed out);",
            "redis://3: timed out",
        ] {
            assert!(error.contains(part), "{error}");
        }
    }
}
