//! The waiters of this process for one lock.

use std::collections::{HashSet, VecDeque};
use std::time::Duration;

use super::Seen;
use crate::clock::{self, Instant, Now};
use crate::store::refresh_interval;
use crate::types::ClaimId;

/// Presentations whose send time is remembered, for each lock.
const REMEMBERED: usize = 64;
/// How much later each place looks than the one before it, when the holder's time is up: the first one's look is the only
/// one that a dead holder costs.
const PER_PLACE: Duration = Duration::from_millis(100);
/// From this on at random, up to twice as late: those before may all be dead.
const LATEST: Duration = Duration::from_millis(400);
/// What the server may take to let a key end, after its time.
const EXPIRY_GRAIN: Duration = Duration::from_millis(1);
/// How the first in line looks after a lock that ends without a message: another library's, or one that nobody has.
const FOREIGN_LEAST: Duration = Duration::from_millis(10);
const FOREIGN_MOST: Duration = Duration::from_millis(500);

/// The waiters for one lock.
#[derive(Debug)]
pub(super) struct Queue {
    pub(super) claims: HashSet<ClaimId>,
    /// The shortest TTL among them.
    pub(super) ttl: Duration,
    pub(super) sent: VecDeque<(u64, Now)>,
    /// The latest attempt that was answered.
    pub(super) answered: u64,
    pub(super) due: Instant,
    pub(super) in_flight: bool,
    /// Since when no answer came.
    pub(super) failing: Option<Instant>,
    pub(super) foreign_wait: Duration,
}

impl Queue {
    pub(super) fn new(ttl: Duration, sent: Instant) -> Self {
        Self {
            claims: HashSet::new(),
            ttl,
            sent: VecDeque::new(),
            answered: 0,
            due: sent.plus(refresh_interval(ttl)),
            in_flight: false,
            failing: None,
            foreign_wait: FOREIGN_LEAST,
        }
    }

    /// Remembers when an attempt was sent.
    pub(super) fn remember(&mut self, number: u64, sent: Now) {
        if self.sent.back().is_some_and(|(latest, _)| *latest == number) {
            return;
        }
        self.sent.push_back((number, sent));
        if self.sent.len() > REMEMBERED {
            self.sent.pop_front();
        }
    }

    /// When the first of ours, with so many ahead, has reason to look, apart from being heard of.
    pub(super) fn looks_again(&mut self, now: Instant, ahead: u64, seen: &Seen) -> Instant {
        let is_foreign = seen.holder.as_ref().is_none_or(|holder| holder.id.is_none());
        if is_foreign && ahead == 0 {
            let wait = self.foreign_wait;
            self.foreign_wait = (wait * 2).min(FOREIGN_MOST);
            let ends = seen.left.map_or(Duration::MAX, |left| left + EXPIRY_GRAIN);
            return now.plus((wait / 2 + clock::jitter(wait / 2)).min(ends));
        }
        self.foreign_wait = FOREIGN_LEAST;
        let place = u32::try_from(ahead).unwrap_or(u32::MAX);
        let mut later = PER_PLACE.saturating_mul(place);
        if later >= LATEST {
            later = LATEST + clock::jitter(LATEST);
        }
        if seen.holder.is_none() {
            // The lock is free, and those before may be about to take it.
            return now.plus(later);
        }
        seen.left.map_or(Instant::FAR, |left| now.plus(left + EXPIRY_GRAIN + later))
    }
}
