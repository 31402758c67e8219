//! Estimates the distance to the store from the requests of waiters.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::Duration;

use crate::clock::Instant;
use crate::clock::task::locked;

/// How many rounds count as recent.
const ROUNDS: usize = 3;
/// For how long the fastest round trip counts as the usual one. A failover can move the store for good.
const USUAL_FOR: Duration = Duration::from_secs(60);

/// Requests that overlap form one round, because a single stall delays them all.
#[derive(Debug)]
struct Round {
    first_reply: Instant,
    shortest: Duration,
}

#[derive(Debug, Default)]
pub(crate) struct RoundTrips(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    rounds: VecDeque<Round>,
    /// The usual round trip, and when it was seen.
    usual: Option<(Duration, Instant)>,
}

impl RoundTrips {
    pub(crate) fn record(&self, sent: Instant, answered: Instant) {
        let (State { rounds, usual }, took) = (&mut *locked(&self.0), answered.since(sent));
        if usual.is_none_or(|(fastest, seen)| took <= fastest || answered.since(seen) > USUAL_FOR) {
            *usual = Some((took, answered));
        }
        match rounds.front_mut().filter(|latest| sent < latest.first_reply) {
            Some(latest) => latest.shortest = latest.shortest.min(took),
            None => rounds.push_front(Round { first_reply: answered, shortest: took }),
        }
        rounds.truncate(ROUNDS);
    }

    /// The shortest recent round trip. `None` at first, because a first request often takes several steps.
    pub(crate) fn shortest(&self) -> Option<Duration> {
        let rounds = &locked(&self.0).rounds;
        rounds.iter().map(|round| round.shortest).min().filter(|_| rounds.len() == ROUNDS)
    }

    /// The fastest round trip over a longer time, which an overloaded store does not lengthen.
    pub(crate) fn usual(&self) -> Option<Duration> {
        locked(&self.0).usual.map(|(fastest, _)| fastest)
    }
}
