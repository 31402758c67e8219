//! The order in which the worker takes its jobs: from each lane in turn.
//!
//! So a rush on one lock delays a renewal, or another lock, by one job instead of all that are waiting.

use std::collections::VecDeque;

use crate::clock::collections::HashMap;
use crate::types::Name;

/// The jobs of one lane keep their order.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Lane {
    Renewals,
    Lock(Name),
    /// The monitor, and requests that concern no single lock.
    Other,
}

#[derive(Debug)]
pub(super) struct Backlog<T> {
    /// No lane is empty.
    lanes: HashMap<Lane, VecDeque<T>>,
    turns: VecDeque<Lane>,
}

impl<T> Backlog<T> {
    pub(super) fn new() -> Self {
        Self { lanes: HashMap::default(), turns: VecDeque::new() }
    }

    pub(super) fn push(&mut self, lane: Lane, job: T) {
        let jobs = self.lanes.entry(lane.clone()).or_default();
        if jobs.is_empty() {
            self.turns.push_back(lane);
        }
        jobs.push_back(job);
    }

    pub(super) fn pop(&mut self) -> Option<T> {
        let lane = self.turns.pop_front()?;
        let jobs = self.lanes.get_mut(&lane)?;
        let job = jobs.pop_front();
        if jobs.is_empty() {
            self.lanes.remove(&lane);
        } else {
            self.turns.push_back(lane);
        }
        job
    }
}
