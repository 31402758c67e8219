//! What one `Locks` knows of the grace periods that its calls have met.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::default::CATCH_UP;
use crate::clock::Instant;
use crate::clock::task::locked;
use crate::store::lease::drift;
use crate::types::Error;

/// Only a server that keeps restarting makes one period so long that this limits the delay of a call.
const MAX_DELAY: Duration = Duration::from_secs(2);
/// A refusal this soon after the end of a period belongs to it: the nodes of a quorum end theirs one by one.
const SAME_PERIOD: Duration = Duration::from_secs(1);

/// A grace period that some call of this process has met.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KnownGrace {
    pub(crate) end: Instant,
    pub(super) met: Instant,
    pub(crate) is_default: bool,
    /// Whether it is only a [pause](Error::pause).
    is_pause: bool,
}

impl KnownGrace {
    pub(crate) fn left(self, now: Instant) -> Option<Duration> {
        Some(self.end.since(now)).filter(|left| !left.is_zero())
    }

    /// For how long after the end of a default grace period a call that `arrived` then lets earlier calls go first.
    pub(super) fn delay_of(self, arrived: Instant) -> Duration {
        (arrived.since(self.met) / CATCH_UP).min(MAX_DELAY)
    }

    /// Whether a call that arrives `now` has to wait for its turn. Nobody lines up for a pause.
    pub(crate) fn delays(self, now: Instant) -> bool {
        !self.is_pause && now < self.end.plus(self.delay_of(now))
    }
}

#[derive(Debug, Default)]
pub(crate) struct KnownGraces {
    /// The latest period of each [outage group](crate::store::Store::outage_group), for the callers that wait in the
    /// process and so don't ask the store themselves.
    groups: Mutex<BTreeMap<u64, KnownGrace>>,
    /// Spares most clients the mutex.
    has_any: AtomicBool,
}

impl KnownGraces {
    /// Records the `refusal` that a server has given at some time from `asked` to `now`. Returns whether it is the
    /// first of its grace period.
    pub(crate) fn record(&self, group: u64, asked: Instant, now: Instant, refusal: &Error) -> bool {
        let Some(left) = refusal.grace_left() else { return false };
        let mut groups = locked(&self.groups);
        let is_pause = refusal.is_pause();
        let known = groups.get(&group).copied();
        if is_pause
            && known.is_some_and(|known| !known.is_pause && now <= known.end.plus(SAME_PERIOD + MAX_DELAY))
        {
            return false;
        }
        // A pause often leads to a successor's period, which is news.
        let known = known.filter(|known| known.is_pause == is_pause);
        // A reply that was read late must not postpone a known end that agrees with it. The server rounds
        // `left`, and measures it on its own clock.
        let earliest = asked.plus(left).minus(drift(left));
        if known.is_some_and(|known| (earliest..now.plus(left)).contains(&known.end)) {
            return false;
        }
        let met = known.filter(|known| now <= known.end).map_or(now, |known| known.met);
        groups.insert(
            group,
            KnownGrace { end: now.plus(left), met, is_default: refusal.is_default_grace(), is_pause },
        );
        self.has_any.store(true, Ordering::Relaxed);
        !is_pause && known.is_none_or(|known| asked > known.end.plus(SAME_PERIOD))
    }

    pub(crate) fn latest(&self, group: impl FnOnce() -> u64) -> Option<KnownGrace> {
        let group = self.has_any.load(Ordering::Relaxed).then(group)?;
        locked(&self.groups).get(&group).copied()
    }
}
