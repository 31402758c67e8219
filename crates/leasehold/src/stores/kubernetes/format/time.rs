//! The API server's clock, as far as the `Date` header of one reply shows it.

use std::time::Duration;

use crate::clock::Instant;

/// How far the clocks of a cluster's API servers may differ. A hold ends this long after its deadline.
pub(crate) const MAX_SKEW: Duration = Duration::from_millis(500);
/// A `Date` has whole seconds.
pub(crate) const RESOLUTION: Duration = Duration::from_secs(1);
/// The rates of the local clock and the server's differ by at most one part in this many.
const DRIFT_DIVISOR: u32 = 100;

/// The server's clock showed `date`, rounded down, at some moment between `sent` and `received`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ServerTime {
    pub(crate) date: Duration,
    pub(crate) sent: Instant,
    pub(crate) received: Instant,
}

/// The lower and upper bounds on the server's time at one moment. Both count from the Unix epoch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Bounds {
    pub(crate) earliest: Duration,
    pub(crate) latest: Duration,
}

impl ServerTime {
    /// The bounds at `now`, which is after the reply.
    pub(crate) fn at(&self, now: Instant) -> Bounds {
        let (least, most) = (now.since(self.received), now.since(self.sent));
        Bounds {
            earliest: self.date + least.saturating_sub(least / DRIFT_DIVISOR),
            latest: self.date + RESOLUTION + most + most / DRIFT_DIVISOR,
        }
    }

    /// When the server's clock will certainly have reached `time`.
    pub(crate) fn when(&self, time: Duration) -> Instant {
        let span = time.saturating_sub(self.date);
        self.received.plus(span).plus(span / (DRIFT_DIVISOR - 1))
    }

    /// Returns by how much the time of a later reply contradicts this one, if the gap exceeds [`MAX_SKEW`].
    pub(crate) fn contradiction(&self, later: &Self) -> Option<Duration> {
        let ahead = later.date.saturating_sub(self.at(later.received).latest);
        // The requests may have overlapped.
        let overlap = self.received.since(later.sent);
        let behind = self.at(later.sent).earliest.saturating_sub(later.date + RESOLUTION + overlap);
        Some(ahead.max(behind)).filter(|gap| *gap > MAX_SKEW)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reply(date: u64, sent: u64, received: u64) -> ServerTime {
        let at = |millis| Instant::since_boot(Duration::from_millis(millis));
        ServerTime { date: Duration::from_secs(date), sent: at(sent), received: at(received) }
    }

    #[test]
    fn bounds_cover_the_rounding_the_round_trip_and_the_drift() {
        let time = reply(100, 1_000, 1_200);
        let Bounds { earliest, latest } = time.at(time.received.plus(Duration::from_secs(10)));
        assert_eq!((earliest.as_millis(), latest.as_millis()), (109_900, 111_302));
        let target = Duration::from_secs(199);
        assert_eq!(time.at(time.when(target)).earliest, target);
    }

    #[test]
    fn only_a_gap_beyond_the_allowed_skew_is_a_contradiction() {
        let gap = |date| reply(100, 0, 0).contradiction(&reply(date, 0, 0)).map(|gap| gap.as_secs());
        assert_eq!([97, 99, 100, 101, 103].map(gap), [Some(2), None, None, None, Some(2)]);
        assert_eq!(reply(105, 0, 5_000).contradiction(&reply(100, 10, 5_010)), None);
    }
}
