//! The order in which the worker takes its jobs: from each lane in turn.
//!
//! So a rush on one lock delays a renewal, or another lock, by one job instead of all that are waiting.

use std::collections::VecDeque;

use crate::clock::collections::HashMap;
use crate::types::Name;

/// The jobs of one lane keep their order.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Lane {
    Renewals,
    Lock(Name),
    /// The monitor, and requests that concern no single lock.
    Other,
}

#[derive(Debug)]
pub(crate) struct Backlog<T> {
    /// No lane is empty.
    lanes: HashMap<Lane, VecDeque<T>>,
    turns: VecDeque<Lane>,
}

impl<T> Backlog<T> {
    pub(crate) fn new() -> Self {
        Self { lanes: HashMap::default(), turns: VecDeque::new() }
    }

    pub(crate) fn push(&mut self, lane: Lane, job: T) {
        let jobs = self.lanes.entry(lane.clone()).or_default();
        jobs.push_back(job);
        if jobs.len() == 1 {
            self.schedule(lane);
        }
    }

    /// Renewals get every other turn, however many locks are in use.
    fn schedule(&mut self, lane: Lane) {
        let ahead = if lane == Lane::Renewals { self.turns.len().min(1) } else { self.turns.len() };
        self.turns.insert(ahead, lane);
    }

    pub(crate) fn pop(&mut self) -> Option<T> {
        let lane = self.turns.pop_front()?;
        let jobs = self.lanes.get_mut(&lane)?;
        let job = jobs.pop_front();
        if jobs.is_empty() {
            self.lanes.remove(&lane);
        } else {
            self.schedule(lane);
        }
        job
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renewals_pass_the_jobs_of_many_locks() {
        let mut backlog = Backlog::new();
        for name in ["a", "b", "c", "d"] {
            backlog.push(Lane::Lock(Name::new(name).unwrap()), name);
        }
        backlog.push(Lane::Renewals, "1");
        backlog.push(Lane::Renewals, "2");
        assert_eq!(std::iter::from_fn(|| backlog.pop()).collect::<String>(), "a1b2cd");
    }
}
