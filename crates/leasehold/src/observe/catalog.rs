//! The stable names of all metrics, labels and spans.

/// The target of all stable spans and events.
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
/// Counter of locks that were restored during a grace period.
pub const RECLAIMS: &str = "leasehold_reclaims_total";
/// Grace periods that have refused a claim of this process. It never has the label [`LOCK_LABEL`].
pub const GRACE_PERIODS: &str = "leasehold_grace_periods_total";
/// Releases, by `result`.
pub const RELEASES: &str = "leasehold_releases_total";
/// Locks received from the previous holder without a new request. The label `by` is `store` or `process`.
pub const HAND_OFFS: &str = "leasehold_handoffs_total";
/// Grants to a waiter that had already left, or whose work was then cancelled.
pub const ABANDONED_GRANTS: &str = "leasehold_abandoned_grants_total";
/// Acquisitions currently waiting for a busy lock.
pub const WAITERS: &str = "leasehold_waiters";
/// Locks held: granted, not released, and not known to be lost.
pub const HELD: &str = "leasehold_held";
/// The Unix time at which a job last succeeded, on any host.
pub const LAST_SUCCESS: &str = "leasehold_last_success_timestamp_seconds";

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
/// use leasehold::observe::{LOST, METRICS};
///
/// let lost = METRICS.iter().find(|metric| metric.name == LOST).unwrap();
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

pub(super) const RESULT: &str = "result";
pub(super) const RESULTS: [&str; 12] = [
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
pub(super) const RENEWAL_RESULTS: [&str; 3] = ["renewed", "lost", "failed"];
pub(super) const RELEASE_RESULTS: [&str; 4] = ["released", "not_held", "held_by_other", "failed"];
pub(super) const REASON: &str = "reason";
pub(super) const REASONS: [&str; 4] = ["expired", "removed", "max_hold", "cut_off"];
pub(super) const BY: &str = "by";
pub(super) const HAND_OFF_KINDS: [&str; 2] = ["store", "process"];

/// All metrics.
pub const METRICS: &[Metric] = &[
    Metric {
        name: ACQUISITIONS,
        kind: Kind::Counter,
        label: Some((RESULT, &RESULTS)),
        help: "Finished acquisitions. busy: held, and the caller did not wait; timeout: the time or the \
               retry policy ran out; cancelled: the caller went away; otherwise granted, or the error kind",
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
    Metric {
        name: LAST_SUCCESS,
        kind: Kind::Gauge,
        label: None,
        help: "Unix time at which the job last succeeded",
    },
    Metric {
        name: RECLAIMS,
        kind: Kind::Counter,
        label: None,
        help: "Held locks that a server had forgotten, and restored during its grace period",
    },
    Metric {
        name: ABANDONED_GRANTS,
        kind: Kind::Counter,
        label: None,
        help: "Grants to a waiter that had already left, or whose work was then cancelled",
    },
    Metric {
        name: GRACE_PERIODS,
        kind: Kind::Counter,
        label: None,
        help: "Grace periods that have refused a claim of this process, after a restart, failover or flush of a server",
    },
];

/// How an acquisition ended, as an index into [`RESULTS`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ResultLabel {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outcomes_index_their_label_values() {
        let outcomes = [
            ResultLabel::Granted,
            ResultLabel::Busy,
            ResultLabel::Timeout,
            ResultLabel::Cancelled,
            ResultLabel::Deadlock,
            ResultLabel::QueueFull,
            ResultLabel::Unavailable,
            ResultLabel::Unknown,
            ResultLabel::Rejected,
            ResultLabel::Invalid,
            ResultLabel::Unsupported,
            ResultLabel::Lost,
        ];
        assert_eq!(outcomes.len(), RESULTS.len());
        for (index, outcome) in outcomes.into_iter().enumerate() {
            assert_eq!(outcome as usize, index);
            assert_eq!(format!("{outcome:?}").to_lowercase(), RESULTS[index].replace('_', ""));
        }
    }
}
