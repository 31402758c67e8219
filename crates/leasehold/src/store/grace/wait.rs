//! Waits out a grace period, for a caller whose own limit is not meant for that.

use std::time::Duration;

use crate::clock::{Clock, Instant};
use crate::types::Error;

/// Asking this often keeps a database awake that sleeps when idle. It would start another grace on waking.
const MAX_PAUSE: Duration = Duration::from_secs(1);
/// Allows for the requests around the end of a grace.
const MARGIN: Duration = Duration::from_secs(2);

/// The refusals that one call has met. For the command.
#[derive(Debug)]
#[doc(hidden)]
pub struct GraceWait {
    clock: Clock,
    max_pause: Duration,
    since: Option<Instant>,
    longest: Duration,
}

impl GraceWait {
    pub(crate) fn new(clock: &Clock) -> Self {
        Self { clock: clock.clone(), max_pause: MAX_PAUSE, since: None, longest: Duration::ZERO }
    }

    pub(crate) fn pausing_at_most(self, pause: Duration) -> Self {
        Self { max_pause: pause.min(MAX_PAUSE), ..self }
    }

    /// The time since the first refusal.
    pub fn elapsed(&self) -> Duration {
        self.since.map_or(Duration::ZERO, |since| self.clock.now().since(since))
    }

    /// If a grace has caused `error`, pauses and returns true: the caller tries again. It outlasts two in a row,
    /// as on a changing ring, but not a server that keeps restarting.
    pub async fn outlasts(&mut self, error: &Error) -> bool {
        let Some(left) = error.grace_left() else { return false };
        self.since.get_or_insert(self.clock.now());
        self.longest = self.longest.max(left);
        if self.elapsed() > self.longest * 2 + MARGIN {
            return false;
        }
        self.clock.sleep(left.min(self.max_pause) + Duration::from_millis(1)).await;
        true
    }
}
