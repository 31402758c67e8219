//! Finds the nodes that *lag*: they answer in time, but stay much slower than a majority. No I/O.

use std::sync::Mutex;
use std::time::Duration;

use crate::clock::Instant;
use crate::clock::task::locked;

/// A reply is late if it takes this many times as long as a majority does, and at least `MIN_LAG` longer.
const LAG_FACTOR: u32 = 4;
const MIN_LAG: Duration = Duration::from_millis(30);
/// A node begins or ceases to lag after this many replies in a row that say so, over at least `MIN_SPAN`.
const MIN_REPLIES: u32 = 5;
const MIN_SPAN: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) struct Pace(Mutex<Vec<Timing>>);

#[derive(Clone, Copy, Debug, Default)]
struct Timing {
    round_trip: Option<Duration>,
    lags: bool,
    /// The latest replies that contradict `lags`: how many, and when the first arrived.
    streak: Option<(u32, Instant)>,
}

impl Pace {
    pub(crate) fn new(nodes: usize) -> Self {
        Self(Mutex::new(vec![Timing::default(); nodes]))
    }

    /// Records a node's reply to a request that takes one round trip. Only nodes that are up can be part of the majority.
    pub(crate) fn record(&self, node: usize, sent: Instant, now: Instant, is_up: impl Fn(usize) -> bool) {
        let (mut all, took) = (locked(&self.0), now.since(sent));
        all[node].round_trip = Some(took);
        let is_much_faster = |other: Duration| took > other * LAG_FACTOR && took > other + MIN_LAG;
        let faster =
            (0..all.len()).filter(|at| is_up(*at) && all[*at].round_trip.is_some_and(is_much_faster));
        let is_late = faster.count() > all.len() / 2;
        let timing = &mut all[node];
        let (replies, since) = timing.streak.map_or((1, now), |(replies, since)| (replies + 1, since));
        // The span ends with a request and not with its reply, so one stall never fills it.
        if replies >= MIN_REPLIES && sent.since(since) >= MIN_SPAN {
            timing.lags = is_late;
        }
        timing.streak = (is_late != timing.lags).then_some((replies, since));
    }

    pub(crate) fn lagging(&self) -> Vec<usize> {
        let all = locked(&self.0);
        (0..all.len()).filter(|node| all[*node].lags).collect()
    }

    /// The node's latest round trip, or else the longest of any.
    pub(crate) fn round_trip(&self, node: usize) -> Duration {
        let all = locked(&self.0);
        all[node].round_trip.or_else(|| all.iter().filter_map(|it| it.round_trip).max()).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Holds rounds `gap` ms apart. Each phase has a number of them, and the nodes' round trips in ms. 0 means down.
    fn lagging(gap: u64, phases: &[(u32, [u64; 3])]) -> Vec<usize> {
        let (pace, mut sent) = (Pace::new(3), Instant::since_boot(Duration::ZERO));
        for (rounds, times) in phases {
            for _ in 0..*rounds {
                for node in (0..3).filter(|node| times[*node] > 0) {
                    pace.record(node, sent, sent.plus(Duration::from_millis(times[node])), |at| {
                        times[at] > 0
                    });
                }
                sent = sent.plus(Duration::from_millis(gap));
            }
        }
        pace.lagging()
    }

    #[test]
    fn node_lags_only_while_it_stays_much_slower_than_a_majority() {
        let (slow, even) = ([1, 1, 70], [1, 1, 1]);
        assert_eq!(lagging(100, &[(15, slow)]), [2]);
        assert_eq!(lagging(100, &[(15, slow), (8, even)]), [2]);
        for (why, gap, phases) in [
            ("too briefly", 100, &[(8, slow), (1, even), (8, slow)][..]),
            ("too few replies", 5000, &[(4, slow)]),
            ("one stall", 100, &[(20, [1, 1, 2000])]),
            ("too little", 100, &[(30, [1, 1, 25])]),
            ("not several times", 100, &[(30, [1, 60, 200])]),
            ("recovered", 100, &[(15, slow), (15, even)]),
            ("needed for a majority", 100, &[(15, slow), (15, [1, 0, 70])]),
        ] {
            assert!(lagging(gap, phases).is_empty(), "{why}");
        }
    }
}
