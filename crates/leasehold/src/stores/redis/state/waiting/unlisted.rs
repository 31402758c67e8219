//! Collects the contended locks that no renewal adds to the index for `ls`.
//!
//! A hold of under a second is never renewed, and neither is that of a dead process or another library. Waiters
//! list such locks instead: in batches, and apart from the commands that take and pass on a lock.

use std::time::Duration;

use crate::clock::Instant;
use crate::clock::collections::HashSet;
use crate::types::Name;

/// How long a waiter's entry stays in the index. Listings omit the lock while it is free.
pub(crate) const LISTED_FOR: Duration = Duration::from_secs(30);
/// Keeps a batch away from the hand-off that causes it.
const DELAY: Duration = Duration::from_millis(100);
/// The shortest time between batches.
const INTERVAL: Duration = Duration::from_secs(3);
/// Bounds the cost of a batch. A lock that stays contended gets into a later one.
const MAX_NAMES: usize = 1_000;

/// The next batch.
#[derive(Debug, Default)]
pub(super) struct Unlisted {
    names: HashSet<Name>,
    due: Option<Instant>,
    last_taken: Option<Instant>,
}

impl Unlisted {
    /// Adds a lock, and returns when the batch is due.
    pub(super) fn add(&mut self, name: &Name, now: Instant) -> Instant {
        if self.names.len() < MAX_NAMES && !self.names.contains(name) {
            self.names.insert(name.clone());
        }
        let earliest = self.last_taken.map_or(now, |taken| taken.plus(INTERVAL));
        *self.due.get_or_insert(now.plus(DELAY).max(earliest))
    }

    pub(super) fn due(&self) -> Instant {
        self.due.unwrap_or(Instant::FAR)
    }

    /// Removes the batch if it is due.
    pub(super) fn take(&mut self, now: Instant) -> Vec<Name> {
        if self.due.take_if(|due| *due <= now).is_none() {
            return Vec::new();
        }
        self.last_taken = Some(now);
        std::mem::take(&mut self.names).into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_rate_of_hand_offs_causes_one_bounded_batch_per_interval() {
        let (mut unlisted, mut batches) = (Unlisted::default(), Vec::new());
        for millis in 0..7_000 {
            let now = Instant::since_boot(Duration::from_millis(millis));
            unlisted.add(&Name::new(millis.to_string()).unwrap(), now);
            batches.extend(Some((millis, unlisted.take(now).len())).filter(|(_, count)| *count > 0));
        }
        assert_eq!(batches, [(100, 101), (3_100, MAX_NAMES), (6_100, MAX_NAMES)]);
    }
}
