//! Points in time.

use std::time::Duration;

/// A point in time on the boot-time clock. Arithmetic saturates, so an expired lease never wraps around.
///
/// ```
/// # use std::time::Duration;
/// use leasehold::clock::{Instant, now};
/// let later = now().plus(Duration::from_secs(1));
/// assert!(later > now() && later < Instant::FAR);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Instant(Duration);

impl Instant {
    /// The latest possible instant.
    pub const FAR: Self = Self(Duration::MAX);

    /// The instant `elapsed` after boot.
    pub const fn since_boot(elapsed: Duration) -> Self {
        Self(elapsed)
    }

    /// The time since boot.
    pub const fn after_boot(self) -> Duration {
        self.0
    }

    /// The time since `earlier`, or zero if that is later.
    #[must_use]
    pub const fn since(self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }

    /// This instant plus `span`.
    #[must_use]
    pub const fn plus(self, span: Duration) -> Self {
        Self(self.0.saturating_add(span))
    }

    /// This instant minus `span`.
    #[must_use]
    pub const fn minus(self, span: Duration) -> Self {
        Self(self.0.saturating_sub(span))
    }
}

/// A reading of both system clocks.
///
/// ```
/// let now = leasehold::clock::read();
/// println!("{:?} since boot, {:?} since 1970", now.boot.after_boot(), now.wall);
/// ```
#[derive(Clone, Copy, Debug)]
pub struct Now {
    /// The boot-time clock.
    pub boot: Instant,
    /// Time since the Unix epoch. Compared only with other local readings, never with a server's clock.
    pub wall: Duration,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arithmetic_saturates() {
        let early = Instant::since_boot(Duration::from_secs(1));
        let late = Instant::since_boot(Duration::from_secs(2));
        assert_eq!(early.since(late), Duration::ZERO);
        assert_eq!(early.minus(Duration::from_secs(5)), Instant::since_boot(Duration::ZERO));
        assert_eq!(Instant::FAR.plus(Duration::from_secs(5)), Instant::FAR);
    }
}
