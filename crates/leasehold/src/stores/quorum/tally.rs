//! Counts the nodes' replies to a claim. No I/O.

use std::collections::VecDeque;
use std::fmt::Write as _;
use std::sync::Arc;

use crate::clock::Instant;
use crate::types::{Acquired, ClaimId, Error, ErrorKind, FencingToken, Holder, Result, Ticket};

/// The `n`-th largest value, counting from 0.
pub(super) fn nth_largest<T: Ord + Copy>(values: &[T], n: usize) -> Option<T> {
    values.iter().filter(|value| values.iter().filter(|other| other >= value).count() > n).max().copied()
}

/// The most frequent token. The larger one wins a tie.
pub(super) fn most_common(tokens: impl Iterator<Item = FencingToken>) -> Option<FencingToken> {
    let tokens: Vec<_> = tokens.collect();
    tokens.iter().copied().max_by_key(|token| (tokens.iter().filter(|other| *other == token).count(), *token))
}

/// The result of a claim on one node.
#[derive(Clone, Debug)]
pub(super) enum Outcome {
    /// Skipped, because the node is set aside for this reason.
    SetAside(String),
    Pending,
    /// Granted with this token until this instant, before allowing for clock drift.
    Granted(FencingToken, Instant),
    Busy(Box<Holder>),
    Queued(Box<Ticket>),
    Failed(Error),
    TimedOut,
    /// The round was decided before the reply arrived.
    NotAwaited,
}

/// The outcomes of all nodes, by index.
#[derive(Clone, Debug)]
pub(super) struct Tally {
    pub(super) outcomes: Vec<Outcome>,
    majority: usize,
}

impl Tally {
    pub(super) fn new(outcomes: Vec<Outcome>) -> Self {
        let majority = outcomes.len() / 2 + 1;
        Self { outcomes, majority }
    }

    /// Records the reply to a request sent at `sent`.
    pub(super) fn record(&mut self, index: usize, reply: Result<Acquired>, sent: Instant) {
        self.outcomes[index] = match reply {
            Ok(Acquired::Granted(grant)) => Outcome::Granted(grant.token, sent.plus(grant.ttl)),
            Ok(Acquired::Busy(holder)) => Outcome::Busy(Box::new(holder)),
            Ok(Acquired::Queued(ticket)) => Outcome::Queued(Box::new(ticket)),
            Err(error) => Outcome::Failed(error),
        };
    }

    /// Ends a round, which was either decided `in_time` or timed out.
    pub(super) fn close(&mut self, in_time: bool) {
        for outcome in &mut self.outcomes {
            if matches!(outcome, Outcome::Pending) {
                *outcome = if in_time { Outcome::NotAwaited } else { Outcome::TimedOut };
            }
        }
    }

    /// Treats a node that was not awaited as timed out.
    pub(super) fn assume_timed_out(&mut self, index: usize) {
        if matches!(self.outcomes[index], Outcome::NotAwaited) {
            self.outcomes[index] = Outcome::TimedOut;
        }
    }

    /// Whether the only holders that were reported are known to be `released`, and a majority is lacking but
    /// would be possible without them.
    pub(super) fn is_blocked_by(&self, released: &VecDeque<ClaimId>) -> bool {
        let is_possible = || self.responsive() + self.pending() >= self.majority;
        self.has_only_holders_in(released) && !self.has_majority() && is_possible()
    }

    /// Whether a holder was reported, and all of them are known to be `released`.
    pub(super) fn has_only_holders_in(&self, released: &VecDeque<ClaimId>) -> bool {
        let mut holders = self.outcomes.iter().filter_map(Self::holder).peekable();
        holders.peek().is_some() && holders.all(|holder| holder.id.is_some_and(|id| released.contains(&id)))
    }

    /// Counts the busy nodes as failed, for this reason.
    pub(super) fn fail_busy_nodes(&mut self, reason: &'static str) {
        for index in self.nodes_where(|outcome| Self::holder(outcome).is_some()) {
            self.outcomes[index] = Outcome::Failed(Error::new(ErrorKind::Unavailable, reason));
        }
    }

    fn count(&self, is: impl Fn(&Outcome) -> bool) -> usize {
        self.outcomes.iter().filter(|outcome| is(outcome)).count()
    }

    pub(super) fn granted(&self) -> usize {
        self.count(|outcome| matches!(outcome, Outcome::Granted(..)))
    }

    fn pending(&self) -> usize {
        self.count(|outcome| matches!(outcome, Outcome::Pending))
    }

    /// The nodes that granted the claim, or may have because they were not awaited.
    pub(super) fn grantors(&self) -> Vec<usize> {
        self.nodes_where(|outcome| matches!(outcome, Outcome::Granted(..) | Outcome::NotAwaited))
    }

    fn nodes_where(&self, is: impl Fn(&Outcome) -> bool) -> Vec<usize> {
        self.outcomes.iter().enumerate().filter(|(_, outcome)| is(outcome)).map(|(index, _)| index).collect()
    }

    pub(super) fn has_granted(&self, index: usize) -> bool {
        matches!(self.outcomes[index], Outcome::Granted(..))
    }

    /// Whether the node is busy or was not awaited.
    pub(super) fn should_retry(&self, index: usize) -> bool {
        self.is_busy(index) || matches!(self.outcomes[index], Outcome::NotAwaited)
    }

    pub(super) fn is_busy(&self, index: usize) -> bool {
        matches!(self.outcomes[index], Outcome::Busy(_) | Outcome::Queued(_))
    }

    pub(super) fn has_majority(&self) -> bool {
        self.granted() >= self.majority
    }

    /// Whether a majority has granted or is no longer possible.
    pub(super) fn is_decided(&self) -> bool {
        self.has_majority() || self.granted() + self.pending() < self.majority
    }

    /// Whether a majority stores exactly `token`, or all nodes have replied.
    pub(super) fn is_agreed_or_split(&self, token: FencingToken) -> bool {
        let exact = self.count(|outcome| matches!(outcome, Outcome::Granted(other, _) if *other == token));
        exact >= self.majority || self.pending() == 0
    }

    /// The token that a majority stores, and the expiry of that majority's lease.
    pub(super) fn agreed(&self) -> Option<(FencingToken, Instant)> {
        self.outcomes.iter().find_map(|outcome| {
            let Outcome::Granted(token, _) = outcome else { return None };
            let until: Vec<Instant> = self
                .outcomes
                .iter()
                .filter_map(|other| match other {
                    Outcome::Granted(other, until) if other == token => Some(*until),
                    _ => None,
                })
                .collect();
            nth_largest(&until, self.majority - 1).map(|until| (*token, until))
        })
    }

    /// The largest granted token after discarding the `spare` largest.
    pub(super) fn largest_but(&self, spare: usize) -> u64 {
        let token = |outcome: &Outcome| match outcome {
            Outcome::Granted(token, _) => Some(token.get()),
            _ => None,
        };
        let tokens: Vec<u64> = self.outcomes.iter().filter_map(token).collect();
        nth_largest(&tokens, spare).unwrap_or(0)
    }

    /// The competing holder that a node reported.
    pub(super) fn holder(outcome: &Outcome) -> Option<&Holder> {
        match outcome {
            Outcome::Busy(holder) => Some(holder),
            Outcome::Queued(ticket) => ticket.holder(),
            _ => None,
        }
    }

    /// The holder that most nodes reported, and their number.
    fn most_reported(&self) -> Option<(&Holder, usize)> {
        let holders: Vec<&Holder> = self.outcomes.iter().filter_map(Self::holder).collect();
        let named = |holder: &&Holder| {
            let same = |other: &&&Holder| other.id == holder.id && other.foreign == holder.foreign;
            holders.iter().filter(same).count()
        };
        holders.iter().map(|holder| (*holder, named(holder))).max_by_key(|(_, count)| *count)
    }

    /// Whether a single other claim holds a majority.
    pub(super) fn is_held_by_other(&self) -> bool {
        self.most_reported().is_some_and(|(_, count)| count >= self.majority)
    }

    /// The number of responsive nodes. Those that were not awaited are assumed to be.
    fn responsive(&self) -> usize {
        self.count(|outcome| {
            matches!(
                outcome,
                Outcome::Granted(..) | Outcome::Busy(_) | Outcome::Queued(_) | Outcome::NotAwaited
            )
        })
    }

    /// Whether a majority is responsive.
    pub(super) fn is_responsive(&self) -> bool {
        self.responsive() >= self.majority
    }

    /// The result for a claim that was not granted. `may_hold` is set if earlier rounds may have left grants.
    pub(super) fn verdict(&self, nodes: &[Arc<str>], may_hold: bool) -> Result<Acquired> {
        let failure = |outcome: &Outcome| match outcome {
            Outcome::Failed(error) if !error.is_transient() => Some(error.clone()),
            _ => None,
        };
        let rejections: Vec<Error> = self.outcomes.iter().filter_map(failure).collect();
        let is_busy = self.outcomes.iter().any(|outcome| Self::holder(outcome).is_some());
        if is_busy && self.is_responsive() {
            let holder = self.most_reported().map(|(holder, _)| holder.clone()).unwrap_or_default();
            return Ok(Acquired::Busy(holder));
        }
        // Nodes that were not awaited do not outweigh rejections.
        let not_awaited = self.count(|outcome| matches!(outcome, Outcome::NotAwaited));
        if let Some(first) = rejections.first()
            && self.outcomes.len() - rejections.len() - not_awaited < self.majority
        {
            let message = format!("a majority of the nodes rejected the claim: {}", self.describe(nodes));
            let error =
                Error::new(first.kind(), message).passing_if(rejections.iter().any(Error::has_passing_cause));
            return Err(match first.advice() {
                Some(advice) => error.advise(advice.to_owned()),
                None => error,
            });
        }
        let may_be_granted = |outcome: &Outcome| match outcome {
            Outcome::Granted(..) | Outcome::Pending | Outcome::TimedOut | Outcome::NotAwaited => true,
            Outcome::Failed(error) => error.kind() == ErrorKind::Unknown,
            _ => false,
        };
        let may_hold = may_hold || self.outcomes.iter().any(may_be_granted);
        let kind = if may_hold { ErrorKind::Unknown } else { ErrorKind::Unavailable };
        let message = if self.has_majority() {
            "the nodes that granted the lock could not agree on a token"
        } else {
            "no majority of the nodes granted the lock"
        };
        Err(Error::new(kind, format!("{message}: {}", self.describe(nodes)))
            .advise("any partial grants are being released; check that enough nodes are reachable"))
    }

    /// Lists each node with its outcome.
    pub(super) fn describe(&self, nodes: &[Arc<str>]) -> String {
        let mut text = String::new();
        for (node, outcome) in nodes.iter().zip(&self.outcomes) {
            let separator = if text.is_empty() { "" } else { "; " };
            // Writing into a string cannot fail.
            let _ = write!(text, "{separator}{node}: ");
            let _ = match outcome {
                Outcome::SetAside(reason) => write!(text, "set aside ({reason})"),
                Outcome::NotAwaited => write!(text, "not waited for"),
                Outcome::Pending | Outcome::TimedOut => write!(text, "timed out"),
                Outcome::Granted(token, _) => write!(text, "granted with token {token}"),
                Outcome::Busy(holder) => write!(text, "busy, held by {holder}"),
                Outcome::Queued(_) => write!(text, "busy, queued"),
                Outcome::Failed(error) => write!(text, "{error}"),
            };
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::types::{ClaimId, Grant};

    fn granted(token: u64) -> Outcome {
        Outcome::Granted(FencingToken::new(token), Instant::since_boot(Duration::from_secs(token)))
    }

    fn busy(id: u8) -> Outcome {
        let holder = Holder { id: Some(ClaimId::from_bytes([id; 16])), ..Holder::default() };
        Outcome::Busy(Box::new(holder))
    }

    fn nodes(count: usize) -> Vec<Arc<str>> {
        (0..count).map(|n| Arc::from(format!("redis://{n}"))).collect()
    }

    #[test]
    fn agreement_needs_the_same_token_on_a_majority_of_all_nodes() {
        let three_of_five = vec![granted(7), Outcome::TimedOut, granted(7), granted(7), granted(9)];
        assert_eq!(Tally::new(three_of_five).agreed().map(|(token, _)| token.get()), Some(7));
        for split in [
            vec![granted(7), granted(7), granted(9), granted(9), granted(8)],
            vec![granted(7), granted(7), Outcome::TimedOut, Outcome::TimedOut, Outcome::TimedOut],
            vec![granted(7), granted(7), busy(1), busy(1)],
        ] {
            assert_eq!(Tally::new(split.clone()).agreed(), None, "{split:?}");
        }
    }

    #[test]
    fn lease_lasts_as_long_as_a_majority_has_it() {
        let at = |s| Instant::since_boot(Duration::from_secs(s));
        let token = FencingToken::new(1);
        let outcomes = [50, 10, 40, 30, 20].map(|s| Outcome::Granted(token, at(s))).to_vec();
        assert_eq!(Tally::new(outcomes).agreed(), Some((token, at(30))));
        let outcomes = [50, 10, 40].map(|s| Outcome::Granted(token, at(s))).to_vec();
        assert_eq!(Tally::new(outcomes).agreed(), Some((token, at(40))));
    }

    #[test]
    fn claim_fails_as_soon_as_a_majority_is_impossible() {
        let mut tally =
            Tally::new(vec![busy(1), busy(2), Outcome::Pending, Outcome::Pending, Outcome::Pending]);
        assert!(!tally.is_decided());
        tally.outcomes[2] = busy(1);
        assert!(tally.is_decided());
        // Two of four nodes are not a majority.
        assert!(!Tally::new(vec![granted(1), granted(1), busy(1), Outcome::Pending]).is_decided());
        assert!(Tally::new(vec![granted(1), granted(1), busy(1), busy(1)]).is_decided());
        assert!(!Tally::new(vec![granted(1), granted(1), busy(1), busy(1)]).has_majority());
    }

    #[test]
    fn error_is_unavailable_only_if_no_node_may_have_granted() {
        let gone = || Outcome::Failed(Error::new(ErrorKind::Unavailable, "refused"));
        let kind = |outcomes: Vec<Outcome>| {
            let count = outcomes.len();
            Tally::new(outcomes).verdict(&nodes(count), false).map(|_| ()).map_err(|error| error.kind())
        };
        let aside = || Outcome::SetAside("x".into());
        assert_eq!(kind(vec![gone(), gone(), aside()]), Err(ErrorKind::Unavailable));
        assert_eq!(kind(vec![gone(), gone(), granted(1)]), Err(ErrorKind::Unknown));
        assert_eq!(kind(vec![gone(), gone(), Outcome::TimedOut]), Err(ErrorKind::Unknown));
        assert_eq!(kind(vec![gone(), gone(), busy(1)]), Err(ErrorKind::Unavailable));
        assert_eq!(kind(vec![busy(2), gone(), busy(1)]), Ok(()));
        let rejected = || Outcome::Failed(Error::new(ErrorKind::Rejected, "no"));
        assert_eq!(kind(vec![rejected(), rejected(), granted(1)]), Err(ErrorKind::Rejected));
        assert_eq!(kind(vec![rejected(), gone(), gone()]), Err(ErrorKind::Unavailable));
        assert_eq!(kind(vec![rejected(), gone(), Outcome::NotAwaited]), Err(ErrorKind::Rejected));
        // Nodes that granted and then failed before agreeing on a token still have the grant.
        let earlier = Tally::new(vec![gone(), gone(), aside()]).verdict(&nodes(3), true);
        assert_eq!(earlier.map(|_| ()).map_err(|error| error.kind()), Err(ErrorKind::Unknown));
    }

    #[test]
    fn error_lists_the_outcome_of_each_node() {
        let mut tally = Tally::new(vec![Outcome::Pending; 4]);
        let sent = Instant::since_boot(Duration::ZERO);
        let grant = Grant { token: FencingToken::new(5), ttl: Duration::from_secs(1), session: 0 };
        tally.record(0, Ok(Acquired::Granted(grant)), sent);
        tally.record(1, Err(Error::new(ErrorKind::Unavailable, "could not connect")), sent);
        tally.outcomes[2] = Outcome::SetAside("timed out".into());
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
