//! Timing of lock and unlock cycles.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

/// The bounds of a `cycle` request.
#[derive(Clone, Copy)]
pub(crate) struct Round {
    start: Instant,
    span: Duration,
    max_cycles: usize,
}

impl Round {
    /// Parses `SECONDS [CYCLES]` and starts the clock.
    pub(crate) fn start(bounds: &[&str]) -> Self {
        let max_cycles = bounds.get(1).map_or(usize::MAX, |count| count.parse().unwrap());
        Self { start: Instant::now(), span: crate::seconds(bounds[0]), max_cycles }
    }

    /// Records a cycle that ends now, and returns whether the worker is done.
    pub(crate) fn record(&self, times: &mut Vec<Duration>, began: Instant) -> bool {
        let now = Instant::now();
        times.push(now - began);
        now - self.start >= self.span || times.len() >= self.max_cycles
    }

    pub(crate) fn summary(&self, mut times: Vec<Duration>) -> Value {
        let (seconds, count) = (self.start.elapsed().as_secs_f64(), times.len());
        let mut at = |percent: usize| times.select_nth_unstable(count * percent / 100).1.as_secs_f64();
        json!({ "cycles": count, "seconds": seconds, "p50": at(50), "p99": at(99) })
    }
}
