//! How soon a tick whose runs leave no result may start again.

use std::time::{Duration, SystemTime};

/// This many starts of a tick are not delayed, so that a rolling deployment costs no time.
const PROMPT_STARTS: usize = 3;
/// The least time from each further start to the one before it. The last applies from then on.
const GAPS: [Duration; 4] = [minutes(1), minutes(4), minutes(16), minutes(60)];

const fn minutes(count: u64) -> Duration {
    Duration::from_secs(count * 60)
}

/// The runs that have begun since a tick, and have no result. Ordered by their number, and then by the last start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Starts {
    pub(super) count: usize,
    last: Option<SystemTime>,
}

impl Starts {
    pub(crate) fn of(times: impl IntoIterator<Item = SystemTime>) -> Self {
        let mut starts = Self::default();
        for time in times {
            starts.add(time);
        }
        starts
    }

    pub(super) fn add(&mut self, time: SystemTime) {
        self.count += 1;
        self.last = self.last.max(Some(time));
    }

    /// Takes in what the history shows. That has this runner's starts too, unless the store has lost them.
    pub(super) fn merge(&mut self, stored: Self) {
        self.count = self.count.max(stored.count);
        self.last = self.last.max(stored.last);
    }

    /// The earliest time for the next start, or `None` if that is not delayed.
    pub(super) fn next_try(self) -> Option<SystemTime> {
        let delayed = self.count.checked_sub(PROMPT_STARTS)?;
        Some(self.last? + GAPS[delayed.min(GAPS.len() - 1)])
    }
}
