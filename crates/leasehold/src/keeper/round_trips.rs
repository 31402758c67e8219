//! Estimates the distance to the store from the requests of waiters.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::Duration;

use crate::clock::Instant;
use crate::clock::task::locked;

/// How many rounds count as recent.
const ROUNDS: usize = 3;

/// Requests that overlap form one round, because a single stall delays them all.
#[derive(Debug)]
struct Round {
    first_reply: Instant,
    shortest: Duration,
}

#[derive(Debug, Default)]
pub(crate) struct RoundTrips(Mutex<VecDeque<Round>>);

impl RoundTrips {
    pub(crate) fn record(&self, sent: Instant, answered: Instant) {
        let (mut rounds, took) = (locked(&self.0), answered.since(sent));
        match rounds.front_mut().filter(|latest| sent < latest.first_reply) {
            Some(latest) => latest.shortest = latest.shortest.min(took),
            None => rounds.push_front(Round { first_reply: answered, shortest: took }),
        }
        rounds.truncate(ROUNDS);
    }

    /// The shortest recent round trip. `None` at first, because a first request often takes several steps.
    pub(crate) fn shortest(&self) -> Option<Duration> {
        let rounds = locked(&self.0);
        rounds.iter().map(|round| round.shortest).min().filter(|_| rounds.len() == ROUNDS)
    }
}
