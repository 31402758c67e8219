//! Sends fewer requests at a time while etcd is slow to answer them.
//!
//! A fixed limit per process does not bound the server's backlog, because any number of processes may take part.

use std::sync::Mutex;
use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};

use crate::clock::task::locked;
use crate::clock::{self, Instant};
use crate::types::Result;

/// The calls in flight weigh at most this much together.
const CAPACITY: u32 = 32;
const MAX_WEIGHT: u32 = CAPACITY / 2;
/// A call is slow if it takes this much longer than its round trips.
const BACKLOG: Duration = Duration::from_millis(100);
/// Few calls need more round trips.
const ROUND_TRIPS: u32 = 4;

#[derive(Debug)]
pub(crate) struct Pace {
    capacity: Semaphore,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    fastest: Duration,
    /// What the next call takes of the capacity. It doubles after a slow call, and falls by one after any other.
    weight: u32,
}

impl Pace {
    pub(crate) fn new() -> Self {
        let state = State { fastest: Duration::MAX, weight: 1 };
        Self { capacity: Semaphore::new(CAPACITY as usize), state: Mutex::new(state) }
    }

    pub(crate) fn is_slowed(&self) -> bool {
        locked(&self.state).weight > 1
    }

    /// Waits until another call may be sent, or until `deadline`.
    pub(crate) async fn turn(&self, deadline: Instant) -> Option<SemaphorePermit<'_>> {
        let weight = locked(&self.state).weight;
        clock::timeout_at(deadline, self.capacity.acquire_many(weight)).await?.ok()
    }

    /// Learns from a call that has just ended. An error shows nothing about the backlog.
    pub(crate) fn record<T>(&self, began: Instant, reply: Result<T>) -> Result<T> {
        let (took, mut state) = (clock::now().since(began), locked(&self.state));
        if reply.is_ok() {
            state.fastest = state.fastest.min(took);
            let is_slow = took > state.fastest * ROUND_TRIPS + BACKLOG;
            state.weight = if is_slow { state.weight * 2 } else { state.weight - 1 }.clamp(1, MAX_WEIGHT);
        }
        reply
    }
}
