//! Retry policies: how often a waiter polls, and when it gives up.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::clock::Clock;

/// The delays of one acquisition. The acquisition gives up when they run out.
pub(crate) type Waits = Box<dyn Iterator<Item = Duration> + Send>;

/// A retry policy: how long to wait between attempts on a busy lock, and how many to make.
///
/// Each acquisition restarts the policy. A delay is cut short if the holder's lease is known to expire
/// sooner. Waiters poll only when the store cannot wake them. A delay of zero counts as one millisecond, so
/// no policy can become a busy loop.
///
/// # Default
/// Exponential back-off from 4 ms to 256 ms with full jitter, forever: `lock` waits until it succeeds.
///
/// ```
/// # use leasehold::Retry; use std::time::Duration;
/// let retry = Retry::exponential(Duration::from_millis(10), Duration::from_secs(1)).at_most(30);
/// assert_eq!(retry.with_jitter().waits().count(), 30);
/// ```
#[derive(Clone)]
pub struct Retry {
    make: Arc<dyn Fn(&Clock) -> Waits + Send + Sync>,
    /// Whether the policy is known to be infinite, so that queued waiters need not search for its end.
    endless: bool,
}

impl Retry {
    /// Takes the delays from an iterator, which `make` creates for each acquisition.
    pub fn from_fn<I>(make: impl Fn() -> I + Send + Sync + 'static) -> Self
    where
        I: IntoIterator<Item = Duration>,
        I::IntoIter: Send + 'static,
    {
        Self { make: Arc::new(move |_| Box::new(make().into_iter())), endless: false }
    }

    fn endless(self) -> Self {
        Self { endless: true, ..self }
    }

    pub(crate) fn is_endless(&self) -> bool {
        self.endless
    }

    /// The same delay every time, forever.
    pub fn constant(wait: Duration) -> Self {
        Self::from_fn(move || std::iter::repeat(wait)).endless()
    }

    /// Delays of `step`, twice `step`, and so on up to `max`, forever.
    pub fn linear(step: Duration, max: Duration) -> Self {
        Self::from_fn(move || (1_u32..).map(move |n| step.saturating_mul(n).min(max))).endless()
    }

    /// Delays that start at `min` and double up to `max`, forever.
    pub fn exponential(min: Duration, max: Duration) -> Self {
        Self::from_fn(move || {
            std::iter::successors(Some(min), move |wait| Some(wait.saturating_mul(2).min(max)))
        })
        .endless()
    }

    /// Draws each delay at random between zero and its length ("full jitter"), so that waiters that started
    /// together do not retry together. A [`World`](crate::testing::World) uses the full length, to stay
    /// deterministic.
    #[must_use]
    pub fn with_jitter(self) -> Self {
        let Self { make, endless } = self;
        let make = move |clock: &Clock| -> Waits {
            let jitter_source = clock.clone();
            Box::new(make(clock).map(move |wait| jitter_source.random_fraction(wait)))
        };
        Self { make: Arc::new(make), endless }
    }

    /// Gives up after `waits` delays, that is, after `waits + 1` attempts.
    #[must_use]
    pub fn at_most(self, waits: usize) -> Self {
        let make = move |clock: &Clock| -> Waits { Box::new((self.make)(clock).take(waits)) };
        Self { make: Arc::new(make), endless: false }
    }

    /// Gives up as soon as the lock is found busy.
    pub fn never() -> Self {
        Self::from_fn(std::iter::empty)
    }

    /// The delays of one acquisition.
    pub fn waits(&self) -> Waits {
        self.waits_with(&Clock::default())
    }

    /// Like [`waits`](Self::waits), with jitter drawn from `clock`.
    pub(crate) fn waits_with(&self, clock: &Clock) -> Waits {
        (self.make)(clock)
    }
}

impl Default for Retry {
    fn default() -> Self {
        Self::exponential(Duration::from_millis(4), Duration::from_millis(256)).with_jitter()
    }
}

impl fmt::Debug for Retry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Retry")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn millis(retry: &Retry) -> Vec<u128> {
        retry.waits().take(5).map(|wait| wait.as_millis()).collect()
    }

    #[test]
    fn built_in_policies_yield_the_documented_delays() {
        let ms = Duration::from_millis;
        assert_eq!(millis(&Retry::constant(ms(7))), [7; 5]);
        assert_eq!(millis(&Retry::linear(ms(10), ms(35))), [10, 20, 30, 35, 35]);
        assert_eq!(millis(&Retry::exponential(ms(4), ms(20))), [4, 8, 16, 20, 20]);
        assert_eq!(millis(&Retry::exponential(ms(9), ms(5))), [9, 5, 5, 5, 5]);
        assert_eq!(Retry::exponential(ms(1), Duration::MAX).waits().nth(200), Some(Duration::MAX));
        assert_eq!(millis(&Retry::constant(ms(7)).at_most(2)), [7, 7]);
        assert_eq!(millis(&Retry::never()), [0; 0]);
        assert!(Retry::default().is_endless() && Retry::constant(ms(1)).is_endless());
        assert!(!Retry::default().at_most(9).with_jitter().is_endless() && !Retry::never().is_endless());
        let long = Retry::default().waits().take(2_000).collect::<Vec<_>>();
        assert!(long.len() == 2_000 && long.iter().all(|wait| *wait <= ms(256)));
        assert!(long.iter().collect::<std::collections::HashSet<_>>().len() > 100, "the delays vary");
    }
}
