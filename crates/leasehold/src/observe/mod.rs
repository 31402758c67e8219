//! What is told of locks to whoever listens: metrics by the [`metrics`] facade, spans and events by [`tracing`], all under
//! fixed names. Nothing is exported from here; a program that installs no recorder and no subscriber pays next to nothing.
//!
//! Metrics are those of [`METRICS`], each with the label [`STORE_LABEL`] (`redis`, `sqlite`, ..: the scheme of the store's
//! URL, never the URL), and with [`LOCK_LABEL`] only if [`Locks::metric_labels`](crate::Locks::metric_labels) was given. Install the
//! recorder before the store is connected: gauges count from then on, and descriptions are given then. A recorder whose type has
//! no field at all (its size is zero) cannot be told from none, and is taken for none.
//!
//! Spans and events have the target [`TARGET`]. Names in them are safe to print, and no password is ever in one.
//!
//! | span or event | level | fields |
//! |---|---|---|
//! | span [`ACQUIRE_SPAN`]: from asking for a lock to having it, or giving up | info | `store`, `lock`, `ttl_ms`, `waits`; `outcome` (as the label `result`), `waited_ms`; `token` if it was granted; if it was waited for `position` (0: the next in line), `holder`, `holder_token`, `holder_claim` |
//! | span [`HOLD_SPAN`]: from the grant until it was given back, passed on or dropped | info | `store`, `lock`, `claim`, `token`; `outcome`, `held_ms` |
//! | `acquired` | debug | `lock`, `claim`, `token`, `handed` (by who had it before) |
//! | `passed on within the process` | debug | `lock`, `token` |
//! | `still waiting` (after 10 s, then at twice the time, and so on) | info | `lock`, `waited_ms`, `why`: who holds it and where the waiter stands |
//! | `gave up waiting` | info | `lock`, `waited_ms`, `why` |
//! | `released` | debug | `lock`, `claim`, `token`, `answer` |
//! | `withdrawn`: given up before it was known to be granted | debug | `lock`, `claim`, `answer` |
//! | `could not release; it ends by its TTL` | warn | `lock`, `claim` |
//! | `renewed late`: less than half of what was granted before (`ttl_ms`) was left at the answer, not where the maximum hold ends the lease | warn | `lock`, `token`, `margin_ms`, `ttl_ms` |
//! | `renewal failed, trying again` | warn | `lock`, `token`, `margin_ms`, `error` |
//! | `lock lost` | warn | `lock`, `token`, `loss` |
//! | `the function for labels of locks panicked` (once; such locks are counted as `other`) | warn | `lock` |
//!
//! A span [`ACQUIRE_SPAN`] follows from (`follows_from`) the span [`HOLD_SPAN`] of whoever it waited for, if that is in this process; else its
//! fields `holder_token` and `holder_claim` are those of the span [`HOLD_SPAN`] over there. Stores log what they do besides, under targets of their own
//! (`leasehold::stores::..`) and without a promise to keep it.

mod attempt;
mod hold;
mod keys;

use std::time::Duration;

use metrics::{Key, Level, Metadata};

pub(crate) use self::attempt::{Attempt, GaveUp};
pub(crate) use self::hold::{Hold, Told};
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
/// The label that [`Locks::metric_labels`](crate::Locks::metric_labels) gives.
pub const LOCK_LABEL: &str = "lock";
/// What [`LOCK_LABEL`] is of locks for which there was no room any more.
pub const OTHER_LOCKS: &str = "other";

/// Acquisitions that have ended, by `result`.
pub const ACQUISITIONS: &str = "leasehold_acquisitions_total";
/// From asking for a lock to the end of the acquisition, by `result`.
pub const WAIT: &str = "leasehold_wait_seconds";
/// From the grant to the end of a hold.
pub const HOLD: &str = "leasehold_hold_seconds";
/// Answers to renewals, by `result`.
pub const RENEWALS: &str = "leasehold_renewals_total";
/// How much of the lease was left when the answer to a renewal came.
pub const RENEWAL_MARGIN: &str = "leasehold_renewal_margin_seconds";
/// Locks lost, by `reason`.
pub const LOST: &str = "leasehold_lost_total";
/// Answers to releases, by `result`.
pub const RELEASES: &str = "leasehold_releases_total";
/// Locks had from the holder before without asking for them again, by who passed them on: `by`.
pub const HAND_OFFS: &str = "leasehold_handoffs_total";
/// Acquisitions under way that found the lock held.
pub const WAITERS: &str = "leasehold_waiters";
/// Locks held: granted, not given back, and not known to be lost.
pub const HELD: &str = "leasehold_held";

/// Bounds for the buckets of all histograms, in seconds: from a round trip to a long run, and close together about the usual TTLs. The
/// dashboard and the alerts are made for them, and the command uses them.
pub const BUCKETS: &[f64] = &[
    0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 15.0, 20.0, 25.0, 30.0,
    60.0, 120.0, 300.0, 900.0, 3600.0, 14400.0, 86400.0,
];

/// What a metric measures.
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
    /// It counts, and only grows.
    Counter,
    /// A number that goes up and down.
    Gauge,
    /// Seconds, spread over buckets.
    Histogram,
}

/// One metric, as documentation and dashboards may rely on it.
///
/// ```
/// let lost = leasehold::observe::METRICS.iter().find(|metric| metric.name == leasehold::observe::LOST).unwrap();
/// let (label, reasons) = lost.label.unwrap();
/// println!("{} by {label} ({}): {}", lost.name, reasons.join(", "), lost.help);
/// ```
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Metric {
    /// Its name.
    pub name: &'static str,
    /// What it measures.
    pub kind: Kind,
    /// Its label besides [`STORE_LABEL`] and [`LOCK_LABEL`], with all values that it can have.
    pub label: Option<(&'static str, &'static [&'static str])>,
    /// What it means.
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
const RENEWED: [&str; 3] = ["renewed", "lost", "failed"];
const RELEASED: [&str; 4] = ["released", "not_held", "held_by_other", "failed"];
const REASON: &str = "reason";
const REASONS: [&str; 3] = ["expired", "removed", "max_hold"];
const BY: &str = "by";
const HANDERS: [&str; 2] = ["store", "process"];

/// Everything that is counted and measured.
pub const METRICS: &[Metric] = &[
    Metric {
        name: ACQUISITIONS,
        kind: Kind::Counter,
        label: Some((RESULT, &RESULTS)),
        help: "Acquisitions that have ended. busy: held, and it was not to be waited for; timeout: the time or the policy ended \
               first; cancelled: the caller went away; else granted, or the kind of error",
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
        label: Some((RESULT, &RENEWED)),
        help: "Answers to renewals and extensions. failed: no answer, or an error; it is tried again inside the lease",
    },
    Metric {
        name: RENEWAL_MARGIN,
        kind: Kind::Histogram,
        label: None,
        help: "Seconds of the lease that were left when a renewal was answered, before it counted; not where the maximum hold \
               ends the lease",
    },
    Metric {
        name: LOST,
        kind: Kind::Counter,
        label: Some((REASON, &REASONS)),
        help: "Locks lost while they were held. expired: no renewal was confirmed in time; removed: the store no longer has it \
               under this claim; max_hold: the maximum hold was reached",
    },
    Metric {
        name: RELEASES,
        kind: Kind::Counter,
        label: Some((RESULT, &RELEASED)),
        help: "Releases that have ended. not_held and held_by_other: it had been lost; failed: not confirmed, and it ends by its TTL",
    },
    Metric {
        name: HAND_OFFS,
        kind: Kind::Counter,
        label: Some((BY, &HANDERS)),
        help: "Grants that were handed over by the holder before: by the store to the next in line, or within the process",
    },
    Metric {
        name: WAITERS,
        kind: Kind::Gauge,
        label: None,
        help: "Acquisitions under way that found the lock held",
    },
    Metric {
        name: HELD,
        kind: Kind::Gauge,
        label: None,
        help: "Locks that this process holds: granted, not given back, and not known to be lost",
    },
];

/// The value of the label [`LOCK_LABEL`] for a text that a lock is labelled with: safe to print, and of 128 bytes at most. What is
/// longer is cut and ends in `~` and a hash of all of it, so that two long names stay two, and each is the same everywhere.
///
/// ```
/// use leasehold::observe::lock_label;
/// assert_eq!(lock_label("report"), "report");
/// assert_eq!(lock_label(&"long".repeat(99)).len(), 128);
/// ```
pub fn lock_label(text: &str) -> String {
    keys::printable(text)
}

/// How an acquisition ended: a place in [`RESULTS`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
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

// Keys are made once: registering anew each time finds a recorder that was installed late, and costs little where there is none.

/// Whether a recorder is installed. The one that stands for none has no state, and nothing else tells it apart.
fn is_listening() -> bool {
    metrics::with_recorder(|recorder| size_of_val(recorder) > 0)
}

fn count(key: &Key) {
    metrics::with_recorder(|recorder| recorder.register_counter(key, &METADATA).increment(1));
}

fn measure(key: &Key, span: Duration) {
    metrics::with_recorder(|recorder| recorder.register_histogram(key, &METADATA).record(span.as_secs_f64()));
}

fn add(key: &Key, difference: f64) {
    metrics::with_recorder(|recorder| recorder.register_gauge(key, &METADATA).increment(difference));
}

fn millis(span: Duration) -> u64 {
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX)
}

/// Who tells: a lock as held, the metrics that its hold counts in, if they are known, and the span of its hold.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Teller<'a> {
    pub(crate) observer: &'a Observer,
    pub(crate) keys: Option<&'a Keys>,
    pub(crate) span: &'a tracing::Span,
    pub(crate) name: &'a Name,
    pub(crate) token: FencingToken,
}

impl Teller<'_> {
    /// A renewal was answered, or not, when `margin` of the lease was left. Not to be called under a lock.
    pub(crate) fn renewal(self, answer: Result<&Renewal, &Error>, margin: Margin) {
        let Self { observer, keys, span, name, token } = self;
        let place = match answer {
            Ok(Renewal::Renewed(_)) => 0,
            Ok(Renewal::Lost) => 1,
            Err(_) => 2,
        };
        observer.counted(keys, |keys| {
            count(&keys.renewals[place]);
            if place == 0 && !margin.is_capped {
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

    /// It is lost. Not to be called under a lock: whoever listens may look at the guard.
    pub(crate) fn loss(self, loss: Loss) {
        let Self { observer, keys, span, name, token } = self;
        let place = match loss {
            Loss::Expired => 0,
            Loss::Removed => 1,
            Loss::MaxHold => 2,
        };
        observer.counted(keys, |keys| count(&keys.lost[place]));
        tracing::warn!(target: TARGET, parent: span, lock = %name, %token, %loss, "lock lost");
    }
}

impl Observer {
    /// Whether a loss would be counted or logged.
    pub(crate) fn is_heard() -> bool {
        let is_logged = || tracing::enabled!(target: TARGET, tracing::Level::WARN);
        is_listening() || catch_panic(is_logged).unwrap_or(true)
    }

    /// Has something counted, if somebody counts: with those `keys` that the caller's acquisition had chosen. The function for labels is
    /// the user's, and is never called here: this may be the keeper's thread.
    fn counted(&self, keys: Option<&Keys>, count: impl FnOnce(&Keys)) {
        if is_listening() {
            catch_panic(|| count(keys.unwrap_or_else(|| self.unchosen())));
        }
    }

    /// A release of what `held` held with `token` was answered; `keys`: what its hold counted in.
    pub(crate) fn released(
        &self,
        held: &Held,
        keys: Option<&Keys>,
        token: FencingToken,
        answer: Released,
        is_counted: bool,
    ) {
        let place = match answer {
            Released::Released => 0,
            Released::NotHeld => 1,
            Released::HeldByOther => 2,
        };
        if is_counted {
            self.counted(keys, |keys| count(&keys.releases[place]));
        }
        catch_panic(|| {
            tracing::debug!(target: TARGET, lock = %held.name, claim = %held.id, %token, ?answer, "released");
        });
    }

    /// A release in the background failed, and is tried again.
    pub(crate) fn release_failed(held: &Held, error: &Error) {
        catch_panic(
            || tracing::debug!(lock = %held.name, claim = %held.id, %error, "release failed, trying again"),
        );
    }

    /// What `held` may have held was released after a drop, or could not be.
    pub(crate) fn released_behind(&self, held: &Held, keys: Option<&Keys>, answer: Option<Released>) {
        // Without a token it was given up before it was known to be granted.
        match (held.token, answer) {
            (Some(token), Some(answer)) => self.released(held, keys, token, answer, true),
            (None, Some(answer)) => {
                catch_panic(|| {
                    tracing::debug!(target: TARGET, lock = %held.name, claim = %held.id, ?answer, "withdrawn");
                });
            }
            (token, None) => {
                if token.is_some() {
                    self.counted(keys, |keys| count(&keys.releases[3]));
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
    fn each_end_has_its_word() {
        let ends = [
            End::Granted,
            End::Busy,
            End::Timeout,
            End::Cancelled,
            End::Deadlock,
            End::QueueFull,
            End::Unavailable,
            End::Unknown,
            End::Rejected,
            End::Invalid,
            End::Unsupported,
            End::Lost,
        ];
        assert_eq!(ends.len(), RESULTS.len());
        for (place, end) in ends.into_iter().enumerate() {
            assert_eq!(end as usize, place);
            assert_eq!(format!("{end:?}").to_lowercase(), RESULTS[place].replace('_', ""));
        }
    }
}
