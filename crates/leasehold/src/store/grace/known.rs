//! What one `Locks` knows of grace periods, and whether it is a newcomer to its store.
//!
//! A *newcomer* is a client that is new, has been idle for a minute, or uses a node for the first time. It waits for a
//! default grace period as part of connecting: that time counts towards no limit, and even a single attempt waits.
//! Otherwise the first test against a new server would fail, and so would the first request after a nightly restart.
//! To any other client the period is an outage, in which its limits hold.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use super::default::CATCH_UP;
use crate::clock::Instant;
use crate::clock::task::locked;
use crate::store::lease::drift;
use crate::types::Error;

const IDLE_AFTER: Duration = Duration::from_secs(60);
/// Only a server that keeps restarting makes one period so long that this limits the delay of a call.
const MAX_DELAY: Duration = Duration::from_secs(2);
/// A refusal this soon after the end of a period belongs to it: the nodes of a quorum end theirs one by one.
const SAME_PERIOD: Duration = Duration::from_secs(1);

/// A grace period that some call of this process has met.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KnownGrace {
    pub(crate) end: Instant,
    pub(super) met: Instant,
    /// Whether the client has met it as a newcomer.
    pub(crate) is_part_of_connecting: bool,
}

impl KnownGrace {
    pub(crate) fn left(self, now: Instant) -> Option<Duration> {
        Some(self.end.since(now)).filter(|left| !left.is_zero())
    }

    /// For how long after the end of a default grace period a call that `arrived` then lets earlier calls go first.
    pub(super) fn delay_of(self, arrived: Instant) -> Duration {
        (arrived.since(self.met) / CATCH_UP).min(MAX_DELAY)
    }

    /// Whether a call that arrives `now` has to wait for its turn.
    pub(crate) fn delays(self, now: Instant) -> bool {
        now < self.end.plus(self.delay_of(now))
    }
}

#[derive(Debug, Default)]
pub(crate) struct KnownGraces {
    /// The latest period of each [outage group](crate::store::Store::outage_group), for the callers that wait in the
    /// process and so don't ask the store themselves.
    groups: Mutex<BTreeMap<u64, KnownGrace>>,
    /// Spares most clients the mutex.
    has_any: AtomicBool,
    /// From this second since boot on, the client is idle. Zero until the store has answered.
    idle_from: AtomicU64,
}

impl KnownGraces {
    /// Records that the store has answered a claim or has been sent a renewal.
    pub(crate) fn record_activity(&self, now: Instant) {
        let second = (now.after_boot() + IDLE_AFTER).as_secs();
        // Reading first keeps the cache line shared.
        if self.idle_from.load(Ordering::Relaxed) < second {
            self.idle_from.store(second, Ordering::Relaxed);
        }
    }

    /// Records that a claim has failed, unless a newcomer has been refused. A new client stays new.
    pub(crate) fn record_failure(&self, error: &Error, now: Instant) {
        if self.idle_from.load(Ordering::Relaxed) != 0 && !self.refuses_newcomer(error, now) {
            self.record_activity(now);
        }
    }

    pub(crate) fn is_new_or_idle(&self, now: Instant) -> bool {
        now.after_boot().as_secs() >= self.idle_from.load(Ordering::Relaxed)
    }

    /// Whether `error` is from a default grace period that this client waits for as part of connecting.
    pub(crate) fn refuses_newcomer(&self, error: &Error, now: Instant) -> bool {
        error.default_grace().is_some_and(|grace| grace.is_first_use || self.is_new_or_idle(now))
    }

    /// Whether a call that begins `now` may have to wait behind earlier ones, without asking the store.
    pub(crate) fn may_have_turns(&self, now: Instant) -> bool {
        self.has_any.load(Ordering::Relaxed) && self.is_new_or_idle(now)
    }

    /// Records the `refusal` that a server has given at some time from `asked` to `now`. Returns whether it is the
    /// first of its grace period.
    pub(crate) fn record(&self, group: u64, asked: Instant, now: Instant, refusal: &Error) -> bool {
        let Some(left) = refusal.grace_left() else { return false };
        let is_part_of_connecting = self.refuses_newcomer(refusal, now);
        let mut groups = locked(&self.groups);
        let known = groups.get(&group).copied();
        // A reply that was read late must not postpone a known end that agrees with it. The server rounds
        // `left`, and measures it on its own clock.
        let earliest = asked.plus(left).minus(drift(left));
        if known.is_some_and(|known| (earliest..now.plus(left)).contains(&known.end)) {
            return false;
        }
        let met = known.filter(|known| now <= known.end).map_or(now, |known| known.met);
        groups.insert(group, KnownGrace { end: now.plus(left), met, is_part_of_connecting });
        self.has_any.store(true, Ordering::Relaxed);
        known.is_none_or(|known| asked > known.end.plus(SAME_PERIOD))
    }

    pub(crate) fn latest(&self, group: impl FnOnce() -> u64) -> Option<KnownGrace> {
        let group = self.has_any.load(Ordering::Relaxed).then(group)?;
        locked(&self.groups).get(&group).copied()
    }
}
