//! Metrics through the [`metrics`] facade, and spans and events through [`tracing`], all with stable names.
//! This crate has no exporter. Without a recorder or subscriber the cost is negligible.
//!
//! [`METRICS`] lists the metrics. Each has the label [`STORE_LABEL`] (the URL's scheme, such as `redis`,
//! never the URL), and [`LOCK_LABEL`] if [`Locks::metric_labels`](crate::Locks::metric_labels) is set.
//! Install the recorder before connecting, which is when metrics are described and gauges start counting. A
//! zero-sized recorder is indistinguishable from none, and is ignored.
//!
//! Spans and events have the target [`TARGET`]. Names in them are escaped, and they never contain passwords.
//!
//! | span or event | level | fields |
//! |---|---|---|
//! | span [`ACQUIRE_SPAN`]: from asking for a lock to having it, or giving up | info | `store`, `lock`, `ttl_ms`, `waits`; `outcome` (as the label `result`), `waited_ms`; `token` if granted; after a wait `position` (0: first in the queue), `holder`, `holder_token`, `holder_claim` |
//! | span [`HOLD_SPAN`]: from the grant until it is released, passed on or dropped | info | `store`, `lock`, `claim`, `token`; `outcome`, `held_ms` |
//! | `acquired` | debug | `lock`, `claim`, `token`, `handed` (true for a hand-off) |
//! | `passed on within the process` | debug | `lock`, `token` |
//! | `still waiting` (after 10 s, then whenever the wait has doubled) | info | `lock`, `waited_ms`, `why`: the holder and the waiter's position |
//! | `gave up waiting` | info | `lock`, `waited_ms`, `why` |
//! | `released` | debug | `lock`, `claim`, `token`, `answer` |
//! | `withdrawn`: cancelled before any grant was seen | debug | `lock`, `claim`, `answer` |
//! | `could not release; it outcomes by its TTL` | warn | `lock`, `claim` |
//! | `renewed late`: less than half of the previous lease (`ttl_ms`) was left, unless the maximum hold caps it | warn | `lock`, `token`, `margin_ms`, `ttl_ms` |
//! | `renewal failed, trying again` | warn | `lock`, `token`, `margin_ms`, `error` |
//! | `lock lost` | warn | `lock`, `token`, `loss` |
//! | `the function for labels of locks panicked` (once; such locks are counted as `other`) | warn | `lock` |
//!
//! An [`ACQUIRE_SPAN`] `follows_from` the [`HOLD_SPAN`] it waited for, if that is in this process. Otherwise
//! its fields `holder_token` and `holder_claim` match the [`HOLD_SPAN`] in the other process. Stores log
//! further events under `leasehold::stores::..`; those are not stable.

mod attempt;
mod hold;
mod keys;

use std::time::Duration;

use metrics::{Key, Level, Metadata};

pub(crate) use self::attempt::{Attempt, BusyReport};
pub(crate) use self::hold::{HoldTelemetry, HoldTracker};
pub(crate) use self::keys::{Keys, Observer};
use crate::clock::task::catch_panic;
use crate::store::lease::{Loss, Margin};
use crate::types::{Error, FencingToken, Held, Name, Released, Renewal};

/// The target of all spans and events listed here.
pub const TARGET: &str = "leasehold";
/// The span of an acquisition.
pub const ACQUIRE_SPAN: &str = "leasehold.acquire";
/// The span of a hold.
pub const HOLD_SPAN: &str = "leasehold.hold";

/// The label of every metric: the scheme of the store's URL.
pub const STORE_LABEL: &str = "store";
/// The label that [`Locks::metric_labels`](crate::Locks::metric_labels) adds.
pub const LOCK_LABEL: &str = "lock";
/// The value of [`LOCK_LABEL`] for locks beyond the limit on distinct values.
pub const OTHER_LOCKS: &str = "other";

/// Finished acquisitions, by `result`.
pub const ACQUISITIONS: &str = "leasehold_acquisitions_total";
/// The duration of acquisitions, by `result`.
pub const WAIT: &str = "leasehold_wait_seconds";
/// The duration of holds.
pub const HOLD: &str = "leasehold_hold_seconds";
/// Renewals, by `result`.
pub const RENEWALS: &str = "leasehold_renewals_total";
/// How much of the lease was left when a renewal was confirmed.
pub const RENEWAL_MARGIN: &str = "leasehold_renewal_margin_seconds";
/// Locks lost, by `reason`.
pub const LOST: &str = "leasehold_lost_total";
/// Releases, by `result`.
pub const RELEASES: &str = "leasehold_releases_total";
/// Locks received from the previous holder without a new request. The label `by` is `store` or `process`.
pub const HAND_OFFS: &str = "leasehold_handoffs_total";
/// Acquisitions currently waiting for a busy lock.
pub const WAITERS: &str = "leasehold_waiters";
/// Locks held: granted, not released, and not known to be lost.
pub const HELD: &str = "leasehold_held";

/// Bucket bounds for all histograms, in seconds. They range from a round trip to a long job, and are densest
/// around common TTLs. The command, the dashboard and the alerts use them.
pub const BUCKETS: &[f64] = &[
    0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 15.0, 20.0, 25.0, 30.0,
    60.0, 120.0, 300.0, 900.0, 3600.0, 14400.0, 86400.0,
];

/// The type of a metric.
///
/// ```
/// use leasehold::observe::{Kind, METRICS};
///
/// let counters = METRICS.iter().filter(|metric| metric.kind == Kind::Counter);
/// assert!(counters.clone().all(|metric| metric.name.ends_with("_total")));
/// # assert!(counters.count() > 3);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Kind {
    /// A count that only grows.
    Counter,
    /// A number that goes up and down.
    Gauge,
    /// A distribution of durations, in seconds.
    Histogram,
}

/// The stable description of a metric.
///
/// ```
/// let lost = leasehold::observe::METRICS.iter().find(|metric| metric.name == leasehold::observe::LOST).unwrap();
/// let (label, reasons) = lost.label.unwrap();
/// println!("{} by {label} ({}): {}", lost.name, reasons.join(", "), lost.help);
/// ```
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Metric {
    /// The metric's name.
    pub name: &'static str,
    /// The metric's type.
    pub kind: Kind,
    /// The label besides [`STORE_LABEL`] and [`LOCK_LABEL`], with all its possible values.
    pub label: Option<(&'static str, &'static [&'static str])>,
    /// The help text.
    pub help: &'static str,
}

const RESULT: &str = "result";
const RESULTS: [&str; 12] = [
    "granted",
    "busy",
    "timeout",
    "cancelled",
    "deadlock",
    "queue_full",
    "unavailable",
    "unknown",
    "rejected",
    "invalid",
    "unsupported",
    "lost",
];
const RENEWAL_RESULTS: [&str; 3] = ["renewed", "lost", "failed"];
const RELEASE_RESULTS: [&str; 4] = ["released", "not_held", "held_by_other", "failed"];
const REASON: &str = "reason";
const REASONS: [&str; 3] = ["expired", "removed", "max_hold"];
const BY: &str = "by";
const HAND_OFF_KINDS: [&str; 2] = ["store", "process"];

/// All metrics.
pub const METRICS: &[Metric] = &[
    Metric {
        name: ACQUISITIONS,
        kind: Kind::Counter,
        label: Some((RESULT, &RESULTS)),
        help: "Finished acquisitions. busy: held, and the caller did not wait; timeout: the time or the retry \
               policy ran out; cancelled: the caller went away; otherwise granted, or the kind of error",
    },
    Metric {
        name: WAIT,
        kind: Kind::Histogram,
        label: Some((RESULT, &RESULTS)),
        help: "Seconds from asking for a lock to having it, or giving up",
    },
    Metric {
        name: HOLD,
        kind: Kind::Histogram,
        label: None,
        help: "Seconds from a grant to the end of the hold",
    },
    Metric {
        name: RENEWALS,
        kind: Kind::Counter,
        label: Some((RESULT, &RENEWAL_RESULTS)),
        help: "Renewals and extensions. failed: no reply or an error; retried while the lease lasts",
    },
    Metric {
        name: RENEWAL_MARGIN,
        kind: Kind::Histogram,
        label: None,
        help: "Seconds left of the old lease when a renewal was confirmed, except for leases capped by the \
               maximum hold",
    },
    Metric {
        name: LOST,
        kind: Kind::Counter,
        label: Some((REASON, &REASONS)),
        help: "Locks lost while held. expired: no renewal was confirmed in time; removed: the store no \
               longer has the claim; max_hold: the maximum hold was reached",
    },
    Metric {
        name: RELEASES,
        kind: Kind::Counter,
        label: Some((RESULT, &RELEASE_RESULTS)),
        help: "Finished releases. not_held and held_by_other: the lock was already lost; failed: not \
               confirmed, so the lock is left to expire",
    },
    Metric {
        name: HAND_OFFS,
        kind: Kind::Counter,
        label: Some((BY, &HAND_OFF_KINDS)),
        help: "Locks received from the previous holder, through the store's queue or within the process",
    },
    Metric {
        name: WAITERS,
        kind: Kind::Gauge,
        label: None,
        help: "Acquisitions currently waiting for a busy lock",
    },
    Metric {
        name: HELD,
        kind: Kind::Gauge,
        label: None,
        help: "Locks that this process holds: granted, not released, and not known to be lost",
    },
];

/// Converts `text` to a value of [`LOCK_LABEL`]: escaped, and at most 128 bytes. Longer text is truncated and
/// ends in `~` and a stable hash, so that different names keep different values.
///
/// ```
/// use leasehold::observe::lock_label;
/// assert_eq!(lock_label("report"), "report");
/// assert_eq!(lock_label(&"long".repeat(99)).len(), 128);
/// ```
pub fn lock_label(text: &str) -> String {
    keys::lock_label(text)
}

/// How an acquisition ended, as an index into [`RESULTS`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Granted,
    Busy,
    Timeout,
    Cancelled,
    Deadlock,
    QueueFull,
    Unavailable,
    Unknown,
    Rejected,
    Invalid,
    Unsupported,
    Lost,
}

static METADATA: Metadata<'static> = Metadata::new(TARGET, Level::INFO, Some(TARGET));

// Metrics are registered on every use. That picks up a recorder installed late, and is cheap without one.

/// Whether a recorder is installed. The no-op recorder can be recognised only by its size of zero.
fn has_recorder() -> bool {
    metrics::with_recorder(|recorder| size_of_val(recorder) > 0)
}

fn count(key: &Key) {
    metrics::with_recorder(|recorder| recorder.register_counter(key, &METADATA).increment(1));
}

fn measure(key: &Key, duration: Duration) {
    metrics::with_recorder(|recorder| {
        recorder.register_histogram(key, &METADATA).record(duration.as_secs_f64())
    });
}

fn add(key: &Key, difference: f64) {
    metrics::with_recorder(|recorder| recorder.register_gauge(key, &METADATA).increment(difference));
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Reports the renewals and the loss of a hold. Do not use it with a mutex locked: a subscriber may use the
/// guard.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HoldReporter<'a> {
    pub(crate) observer: &'a Observer,
    pub(crate) keys: Option<&'a Keys>,
    pub(crate) span: &'a tracing::Span,
    pub(crate) name: &'a Name,
    pub(crate) token: FencingToken,
}

impl HoldReporter<'_> {
    /// Reports a renewal that finished with `margin` of the lease left.
    pub(crate) fn renewal(self, answer: Result<&Renewal, &Error>, margin: Margin) {
        let Self { observer, keys, span, name, token } = self;
        let index = match answer {
            Ok(Renewal::Renewed(_)) => 0,
            Ok(Renewal::Lost) => 1,
            Err(_) => 2,
        };
        observer.with_keys(keys, |keys| {
            count(&keys.renewals[index]);
            if index == 0 && !margin.is_capped {
                measure(&keys.margin, margin.left);
            }
        });
        let margin_ms = millis(margin.left);
        match answer {
            Err(error) => {
                tracing::warn!(target: TARGET, parent: span, lock = %name, %token, margin_ms, %error, "renewal failed, trying again");
            }
            Ok(Renewal::Renewed(_)) if margin.is_late() => {
                tracing::warn!(target: TARGET, parent: span, lock = %name, %token, margin_ms, ttl_ms = millis(margin.granted), "renewed late");
            }
            Ok(_) => {}
        }
    }

    pub(crate) fn loss(self, loss: Loss) {
        let Self { observer, keys, span, name, token } = self;
        let index = match loss {
            Loss::Expired => 0,
            Loss::Removed => 1,
            Loss::MaxHold => 2,
        };
        observer.with_keys(keys, |keys| count(&keys.lost[index]));
        tracing::warn!(target: TARGET, parent: span, lock = %name, %token, %loss, "lock lost");
    }
}

impl Observer {
    /// Whether a loss would be counted or logged.
    pub(crate) fn reports_losses() -> bool {
        let is_logged = || tracing::enabled!(target: TARGET, tracing::Level::WARN);
        has_recorder() || catch_panic(is_logged).unwrap_or(true)
    }

    /// Calls `count` with the keys that the acquisition chose, if a recorder is installed. Never calls the
    /// user's label function, because this may be the keeper's thread.
    fn with_keys(&self, keys: Option<&Keys>, count: impl FnOnce(&Keys)) {
        if has_recorder() {
            catch_panic(|| count(keys.unwrap_or_else(|| self.default_keys())));
        }
    }

    /// Reports the reply to a release.
    pub(crate) fn released(
        &self,
        held: &Held,
        keys: Option<&Keys>,
        token: FencingToken,
        answer: Released,
        is_counted: bool,
    ) {
        let index = match answer {
            Released::Released => 0,
            Released::NotHeld => 1,
            Released::HeldByOther => 2,
        };
        if is_counted {
            self.with_keys(keys, |keys| count(&keys.releases[index]));
        }
        catch_panic(|| {
            tracing::debug!(target: TARGET, lock = %held.name, claim = %held.id, %token, ?answer, "released");
        });
    }

    /// Reports a failed background release that will be retried.
    pub(crate) fn release_failed(held: &Held, error: &Error) {
        catch_panic(
            || tracing::debug!(lock = %held.name, claim = %held.id, %error, "release failed, trying again"),
        );
    }

    /// Reports the end of a background release: its reply, or `None` if it was abandoned.
    pub(crate) fn released_in_background(&self, held: &Held, keys: Option<&Keys>, answer: Option<Released>) {
        // A claim without a token was cancelled before any grant was seen.
        match (held.token, answer) {
            (Some(token), Some(answer)) => self.released(held, keys, token, answer, true),
            (None, Some(answer)) => {
                catch_panic(|| {
                    tracing::debug!(target: TARGET, lock = %held.name, claim = %held.id, ?answer, "withdrawn");
                });
            }
            (token, None) => {
                if token.is_some() {
                    self.with_keys(keys, |keys| count(&keys.releases[3]));
                }
                catch_panic(|| {
                    tracing::warn!(target: TARGET, lock = %held.name, claim = %held.id, "could not release; it ends by its TTL");
                });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outcomes_index_their_label_values() {
        let outcomes = [
            Outcome::Granted,
            Outcome::Busy,
            Outcome::Timeout,
            Outcome::Cancelled,
            Outcome::Deadlock,
            Outcome::QueueFull,
            Outcome::Unavailable,
            Outcome::Unknown,
            Outcome::Rejected,
            Outcome::Invalid,
            Outcome::Unsupported,
            Outcome::Lost,
        ];
        assert_eq!(outcomes.len(), RESULTS.len());
        for (index, outcome) in outcomes.into_iter().enumerate() {
            assert_eq!(outcome as usize, index);
            assert_eq!(format!("{outcome:?}").to_lowercase(), RESULTS[index].replace('_', ""));
        }
    }
}
