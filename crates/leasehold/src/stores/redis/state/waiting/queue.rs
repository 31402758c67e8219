//! When this process's waiters for one lock are refreshed.

use std::collections::VecDeque;
use std::time::Duration;

use super::unlisted::LISTED_FOR;
use crate::clock::{self, Instant, Now};
use crate::store::refresh_interval;
use crate::types::Holder;

/// Attempts per lock whose send time is remembered.
const MAX_ATTEMPTS: usize = 64;
/// Staggers polls by position after the holder's lease expires, so that a dead holder costs only one poll.
const STAGGER: Duration = Duration::from_millis(100);
/// Caps the stagger, plus up to as much jitter, because all waiters ahead may be dead.
const MAX_STAGGER: Duration = Duration::from_millis(400);
/// How late the server may expire a key.
const EXPIRY_RESOLUTION: Duration = Duration::from_millis(1);
/// The shortest wait for a reader or permit holder to expire, since thousands may expire one after another.
const MIN_MEMBER_WAIT: Duration = Duration::from_millis(40);
/// The first waiter's backoff when no message will come: the lock is free, or held by another library.
const MIN_FOREIGN_WAIT: Duration = Duration::from_millis(10);
const MAX_FOREIGN_WAIT: Duration = Duration::from_millis(500);

/// A lease that has shrunk by this much is taken to be no longer renewed.
const UNRENEWED_AFTER: Duration = Duration::from_secs(5);

/// Refreshes are aligned to this many ticks per interval: one every 50 ms at the usual three seconds.
const TICKS_PER_INTERVAL: u32 = 60;

/// Who holds a lock, according to a reply.
#[derive(Debug)]
pub(crate) struct Occupancy {
    pub(crate) holder: Option<Holder>,
    pub(crate) left: Option<Duration>,
    pub(crate) session: u64,
}

/// The schedule of one lock's waiters.
#[derive(Debug)]
pub(super) struct Queue {
    /// The shortest TTL among them.
    pub(super) ttl: Duration,
    pub(super) due: Instant,
    sent: VecDeque<(u64, Now)>,
    /// The latest refresh. For a long queue it takes many commands, and outlasts its entry in `sent`.
    refresh: Option<(u64, Now)>,
    is_refreshing: bool,
    /// Since when refreshes have been failing.
    failing: Option<Instant>,
    foreign_wait: Duration,
    /// The longest remaining lease that a refresh has reported.
    longest_left: Duration,
    /// Until then, the index has the lock for a holder that does not renew it.
    listed_until: Instant,
}

impl Default for Queue {
    fn default() -> Self {
        Self {
            ttl: Duration::MAX,
            due: Instant::FAR,
            sent: VecDeque::new(),
            refresh: None,
            is_refreshing: false,
            failing: None,
            foreign_wait: MIN_FOREIGN_WAIT,
            longest_left: Duration::ZERO,
            listed_until: Instant::since_boot(Duration::ZERO),
        }
    }
}

impl Queue {
    /// When the next refresh begins, unless one is in flight.
    pub(super) fn next_due(&self) -> Instant {
        if self.is_refreshing { Instant::FAR } else { self.due }
    }

    /// Records a refresh for claims whose shortest TTL is `ttl`.
    pub(super) fn begin_refresh(&mut self, ttl: Duration, number: u64, sent: Now) {
        debug_assert!(!self.is_refreshing, "the refreshes of a lock take turns");
        (self.ttl, self.is_refreshing, self.refresh) = (ttl, true, Some((number, sent)));
        self.due = self.next_refresh(sent);
        self.remember(number, sent);
    }

    /// Whether this is its latest refresh, and not one from before all waiters left and others came.
    pub(super) fn awaits(&self, number: u64) -> bool {
        self.refresh.is_some_and(|(latest, _)| latest == number)
    }

    pub(super) fn refreshed(&mut self) {
        (self.is_refreshing, self.failing) = (false, None);
    }

    /// Returns since when refreshes have been failing.
    pub(super) fn refresh_failed(&mut self, sent: Instant) -> Instant {
        self.is_refreshing = false;
        *self.failing.get_or_insert(sent)
    }

    /// Whether it is time to list the lock on behalf of a holder that is dead or from another library.
    pub(super) fn lists_for_holder(&mut self, now: Instant, lock: &Occupancy) -> bool {
        let Some(holder) = &lock.holder else { return false };
        let left = lock.left.unwrap_or_default();
        self.longest_left = self.longest_left.max(left);
        let lists_itself = holder.id.is_some() && self.longest_left.saturating_sub(left) < UNRENEWED_AFTER;
        if lists_itself || now < self.listed_until {
            return false;
        }
        self.listed_until = now.plus(LISTED_FOR * 2 / 3);
        true
    }

    /// Remembers when an attempt was sent.
    pub(super) fn remember(&mut self, number: u64, sent: Now) {
        if self.sent.back().is_some_and(|(latest, _)| *latest == number) {
            return;
        }
        self.sent.push_back((number, sent));
        if self.sent.len() > MAX_ATTEMPTS {
            self.sent.pop_front();
        }
    }

    pub(super) fn sent_at(&self, attempt: u64) -> Option<Now> {
        self.sent
            .iter()
            .rev()
            .chain(&self.refresh)
            .find(|(number, _)| *number == attempt)
            .map(|(_, sent)| *sent)
    }

    /// One interval after `sent`, rounded down to a tick of the wall clock.
    ///
    /// Processes thereby refresh in small groups. Waking the server costs more than a refresh itself.
    fn next_refresh(&self, sent: Now) -> Instant {
        let interval = refresh_interval(self.ttl);
        let past_tick = sent.wall.as_nanos() % (interval / TICKS_PER_INTERVAL).as_nanos();
        sent.boot.plus(interval).minus(Duration::from_nanos(past_tick.try_into().unwrap_or(0)))
    }

    /// When to poll the lock, apart from regular refreshes. `ahead` is the position of the first local
    /// waiter.
    pub(super) fn next_poll(&mut self, now: Instant, ahead: u64, lock: &Occupancy) -> Instant {
        let is_foreign = lock.holder.as_ref().is_none_or(|holder| holder.id.is_none());
        if is_foreign && ahead == 0 {
            let wait = self.foreign_wait;
            self.foreign_wait = (wait * 2).min(MAX_FOREIGN_WAIT);
            let expires = lock.left.map_or(Duration::MAX, |left| left + EXPIRY_RESOLUTION);
            return now.plus((wait / 2 + clock::jitter(wait / 2)).min(expires));
        }
        self.foreign_wait = MIN_FOREIGN_WAIT;
        let position = u32::try_from(ahead).unwrap_or(u32::MAX);
        let mut later = STAGGER.saturating_mul(position);
        if later >= MAX_STAGGER {
            later = MAX_STAGGER + clock::jitter(MAX_STAGGER);
        }
        let Some(holder) = &lock.holder else {
            // The lock is free, and a waiter ahead may be about to take it.
            return now.plus(later);
        };
        let min = if holder.mode.is_exclusive() { Duration::ZERO } else { MIN_MEMBER_WAIT };
        lock.left.map_or(Instant::FAR, |left| now.plus(left.max(min) + EXPIRY_RESOLUTION + later))
    }
}
