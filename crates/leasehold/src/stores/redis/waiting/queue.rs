//! The waiters of this process for one lock.

use std::collections::{HashSet, VecDeque};
use std::time::Duration;

use super::Seen;
use crate::clock::{self, Instant, Now};
use crate::store::refresh_interval;
use crate::types::ClaimId;

/// Attempts per lock whose send time is remembered.
const REMEMBERED: usize = 64;
/// Staggers polls by position after the holder's lease expires, so that a dead holder costs only one poll.
const PER_PLACE: Duration = Duration::from_millis(100);
/// Caps the stagger, plus up to as much jitter, because all waiters ahead may be dead.
const LATEST: Duration = Duration::from_millis(400);
/// How late the server may expire a key.
const EXPIRY_GRAIN: Duration = Duration::from_millis(1);
/// The first waiter's backoff when no message will come: the lock is free, or held by another library.
const FOREIGN_LEAST: Duration = Duration::from_millis(10);
const FOREIGN_MOST: Duration = Duration::from_millis(500);

/// The waiters for one lock.
#[derive(Debug)]
pub(super) struct Queue {
    pub(super) claims: HashSet<ClaimId>,
    /// The shortest TTL among them.
    pub(super) ttl: Duration,
    pub(super) sent: VecDeque<(u64, Now)>,
    /// The latest attempt that got a reply.
    pub(super) answered: u64,
    pub(super) due: Instant,
    pub(super) in_flight: bool,
    /// Since when refreshes have been failing.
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

    /// When to poll the lock, apart from regular refreshes. `ahead` is the position of the first local
    /// waiter.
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
            // The lock is free, and a waiter ahead may be about to take it.
            return now.plus(later);
        }
        seen.left.map_or(Instant::FAR, |left| now.plus(left + EXPIRY_GRAIN + later))
    }
}
