//! Delays writes after the servers have rate-limited one.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::clock::task::locked;
use crate::clock::{self, Instant};

/// The first pause. It doubles each time a write is rejected after a pause.
const MIN_PAUSE: Duration = Duration::from_millis(250);
const MAX_PAUSE: Duration = Duration::from_secs(2);

/// Shared by all requests of a store.
#[derive(Clone, Debug, Default)]
pub(crate) struct Throttle(Arc<Mutex<Option<Pause>>>);

#[derive(Clone, Copy, Debug)]
struct Pause {
    until: Instant,
    length: Duration,
}

impl Throttle {
    /// Records whether a write was rate-limited.
    pub(crate) fn record(&self, is_rate_limited: bool) {
        let (mut pause, now) = (locked(&self.0), clock::now());
        match *pause {
            _ if !is_rate_limited => *pause = None,
            // The write was sent before the pause began.
            Some(Pause { until, .. }) if now < until => {}
            before => {
                let length = before.map_or(MIN_PAUSE, |before| (before.length * 2).min(MAX_PAUSE));
                *pause = Some(Pause { until: now.plus(length), length });
            }
        }
    }

    /// Waits until a write may be sent, with jitter to spread the delayed writes.
    pub(crate) async fn ready(&self) {
        let pause = *locked(&self.0);
        if let Some(Pause { until, length }) = pause.filter(|pause| clock::now() < pause.until) {
            clock::sleep_until(until.plus(clock::jitter(length))).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_doubles_on_consecutive_rejections_and_resets_on_success() {
        let throttle = Throttle::default();
        let length = || locked(&throttle.0).map(|pause| pause.length);
        throttle.record(true);
        throttle.record(true);
        assert_eq!(length(), Some(MIN_PAUSE), "both were in flight together");
        let started = clock::now();
        pollster::block_on(throttle.ready());
        assert!(clock::now().since(started) >= MIN_PAUSE / 2);
        throttle.record(true);
        assert_eq!(length(), Some(MIN_PAUSE * 2));
        throttle.record(false);
        assert_eq!(length(), None);
        pollster::block_on(throttle.ready());
    }
}
