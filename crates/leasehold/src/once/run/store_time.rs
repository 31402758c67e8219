//! The time by the store's clock.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::clock::{Instant, Now};

/// A reading of the clock that divides time into periods. It goes on by the boot-time clock, so that neither a step
/// of this host's clock nor a suspension misleads it.
#[derive(Clone, Copy, Debug)]
#[doc(hidden)]
pub struct StoreTime {
    wall: SystemTime,
    local: Instant,
    /// How far `wall` may be ahead of the store.
    pub(crate) lead: Duration,
}

impl StoreTime {
    /// From the Unix time in a reply. Without one, this host's clock stands in.
    pub fn new(stamp: Option<Duration>, sent: Instant, received: Now) -> Self {
        let store = stamp.unwrap_or(received.wall);
        // The reply took an unknown part of the round trip. Within that range, the local clock is the best guess.
        let lead = received.wall.saturating_sub(store).min(received.boot.since(sent));
        Self { wall: UNIX_EPOCH + store + lead, local: received.boot, lead }
    }

    /// The time at a moment before or after the reading.
    pub fn at(&self, moment: Instant) -> SystemTime {
        self.wall + moment.since(self.local) - self.local.since(moment)
    }
}
