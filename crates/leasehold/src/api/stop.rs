//! The request to a leader's work to finish.

use std::time::Duration;

use tokio::sync::watch;

use crate::api::run::unless;
use crate::clock::Clock;
use crate::clock::task::shielded;

/// How long a sleep lasts that begins after the request.
const SHORTEST_SLEEP: Duration = Duration::from_millis(1);

/// Tells the work of [`Election::run_gracefully`](crate::Election::run_gracefully) that the shutdown has
/// begun. Clones can go to other tasks: for them, the end of the term is a request too.
///
/// ```
/// # async fn step() {}
/// async fn every_minute(stop: leasehold::Stop) {
///     while !stop.is_requested() {
///         step().await;
///         stop.sleep(std::time::Duration::from_secs(60)).await;
///     }
/// }
/// ```
#[derive(Clone, Debug)]
pub struct Stop {
    /// Closed by the request.
    request: watch::Receiver<()>,
    clock: Clock,
}

impl Stop {
    /// Dropping the sender makes the request.
    pub(super) fn new(clock: Clock) -> (watch::Sender<()>, Self) {
        let (sender, request) = watch::channel(());
        (sender, Self { request, clock })
    }

    /// Whether the work should finish. No I/O.
    pub fn is_requested(&self) -> bool {
        self.request.has_changed().is_err()
    }

    /// Resolves once the work should finish.
    ///
    /// # Cancel safety
    /// Safe: it only watches.
    pub async fn requested(&self) {
        let _closed = shielded(self.request.clone().changed()).await;
    }

    /// Waits for `span` on the [clock of the locks](crate::Locks::clock), or until the work should finish.
    ///
    /// # Cancel safety
    /// Safe: it only waits.
    pub async fn sleep(&self, span: Duration) {
        // A loop that ignores the request must still let the end of the grace period cancel it.
        if self.is_requested() {
            return self.clock.sleep(span.min(SHORTEST_SLEEP)).await;
        }
        let _either = unless(self.requested(), self.clock.sleep(span)).await;
    }
}
