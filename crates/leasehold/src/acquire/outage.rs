//! Which errors a waiter outlasts, and for how long.

use std::time::Duration;

use crate::acquire::options::{WaitOptions, is_endless};
use crate::acquire::retry::Retry;
use crate::clock::{Clock, Instant};
use crate::keeper::Keeper;
use crate::types::{Error, Setback};

/// The shortest outage that a waiter tolerates. A restart or failover takes this long, however short the TTL.
const MIN_TOLERATED_OUTAGE: Duration = Duration::from_secs(30);
/// The delay before a set retries during an outage.
pub(crate) const OUTAGE_RETRY_DELAY: Duration = Duration::from_millis(50);
/// The longest pause between attempts during an outage.
const MAX_PAUSE: Duration = Duration::from_secs(2);

/// The longest outage that a waiter with this TTL tolerates without `wait_for_store`.
pub(crate) fn tolerated_outage(ttl: Duration) -> Duration {
    ttl.max(MIN_TOLERATED_OUTAGE)
}

/// Whether `error` shows that the store is down, to a wait with these limits.
///
/// A rejection whose cause may pass, such as a full server, counts too if the wait is endless and the store has
/// served a claim before, which shows that the configuration is right. A grace period, in which a restarted server
/// grants nothing, does not count: every waiter outlasts that, within its own limits.
pub(crate) fn is_outage(keeper: &Keeper, error: &Error, retry: Option<&Retry>, deadline: Instant) -> bool {
    match error.setback() {
        Setback::Grace(_) => false,
        Setback::Outage => true,
        Setback::Final => error.has_passing_cause() && is_endless(retry, deadline) && keeper.has_served(),
    }
}

/// A run of errors from the store, because it is down or in a grace period.
pub(super) struct Outage {
    since: Instant,
    latest: Error,
}

impl Outage {
    /// Continues or begins an outage. The time of a grace period counts separately.
    pub(super) fn after(before: Option<Self>, error: Error, clock: &Clock) -> Self {
        let is_grace = error.grace_left().is_some();
        let alike = before.filter(|before| before.grace_left().is_some() == is_grace);
        let since = alike.map_or_else(|| clock.now(), |before| before.since);
        Self { since, latest: error }
    }

    /// Whether the waiter tries again. Without `wait_for_store`, it fails fast if the store is down at first.
    pub(super) fn is_outlasted(
        &self,
        keeper: &Keeper,
        options: &WaitOptions<'_>,
        ttl: Duration,
        has_waited: bool,
    ) -> bool {
        let is_tolerated = has_waited && keeper.clock().now().since(self.since) <= tolerated_outage(ttl);
        match self.latest.setback() {
            _ if options.retry.is_none() => false,
            Setback::Grace(_) => true,
            Setback::Outage | Setback::Final => {
                is_outage(keeper, &self.latest, options.retry, options.deadline)
                    && (is_tolerated || options.wait_for_store)
            }
        }
    }

    pub(super) fn grace_left(&self) -> Option<Duration> {
        self.latest.grace_left()
    }

    /// The minimum pause, which grows with the outage. Otherwise thousands of retrying waiters would
    /// overwhelm a server that has just restarted.
    pub(super) fn pause(&self, clock: &Clock) -> Duration {
        let half = (clock.now().since(self.since) / 8).min(MAX_PAUSE / 2);
        half + clock.random_fraction(half)
    }

    pub(super) fn into_error(self) -> Error {
        self.latest
    }
}
