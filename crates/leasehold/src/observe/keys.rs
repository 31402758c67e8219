//! Metric keys, and the calls into the recorder.

use std::sync::Once;
use std::time::Duration;

use metrics::{Key, Label, Level, Metadata, SharedString, Unit};

use super::catalog::{
    ACQUISITIONS, BY, HAND_OFF_KINDS, HAND_OFFS, HELD, HOLD, Kind, LAST_SUCCESS, LOCK_LABEL, LOST, METRICS,
    REASON, REASONS, RECLAIMS, RELEASE_RESULTS, RELEASES, RENEWAL_MARGIN, RENEWAL_RESULTS, RENEWALS, RESULT,
    RESULTS, STORE_LABEL, TARGET, WAIT, WAITERS,
};

/// The keys of all metrics for one store and lock label. Cached, because building a key costs more than using
/// it.
#[derive(Debug)]
pub(crate) struct Keys {
    pub(super) acquisitions: [Key; 12],
    pub(super) wait: [Key; 12],
    pub(super) hold: Key,
    pub(super) renewals: [Key; 3],
    pub(super) margin: Key,
    pub(super) lost: [Key; 3],
    pub(super) reclaims: Key,
    pub(super) releases: [Key; 4],
    pub(super) hand_offs: [Key; 2],
    pub(super) waiters: Key,
    pub(super) held: Key,
    pub(super) last_success: Key,
    registered: Once,
}

impl Keys {
    pub(super) fn new(store: &str, lock: Option<&str>) -> Self {
        let mut base = vec![Label::new(STORE_LABEL, store.to_owned())];
        base.extend(lock.map(|lock| Label::new(LOCK_LABEL, lock.to_owned())));
        let plain = |name: &'static str| Key::from_parts(name, base.clone());
        Self {
            acquisitions: each(ACQUISITIONS, &base, RESULT, RESULTS),
            wait: each(WAIT, &base, RESULT, RESULTS),
            hold: plain(HOLD),
            renewals: each(RENEWALS, &base, RESULT, RENEWAL_RESULTS),
            margin: plain(RENEWAL_MARGIN),
            lost: each(LOST, &base, REASON, REASONS),
            reclaims: plain(RECLAIMS),
            releases: each(RELEASES, &base, RESULT, RELEASE_RESULTS),
            hand_offs: each(HAND_OFFS, &base, BY, HAND_OFF_KINDS),
            waiters: plain(WAITERS),
            held: plain(HELD),
            last_success: plain(LAST_SUCCESS),
            registered: Once::new(),
        }
    }

    /// Registers counters and gauges at zero, once. A counter that first appears as 1 shows no increase.
    pub(super) fn register(&self) {
        // Try again if the recorder panicked the first time.
        self.registered.call_once_force(|_| {
            metrics::with_recorder(|recorder| {
                let counters =
                    [&self.acquisitions[..], &self.renewals, &self.lost, &self.releases, &self.hand_offs];
                for key in counters.into_iter().flatten().chain([&self.reclaims]) {
                    let _ = recorder.register_counter(key, &METADATA);
                }
                for key in [&self.waiters, &self.held] {
                    let _ = recorder.register_gauge(key, &METADATA);
                }
            });
        });
    }
}

/// One key for each value of the label.
fn each<const N: usize>(
    name: &'static str,
    base: &[Label],
    label: &'static str,
    values: [&'static str; N],
) -> [Key; N] {
    values.map(|value| {
        let mut labels = base.to_vec();
        labels.push(Label::from_static_parts(label, value));
        Key::from_parts(name, labels)
    })
}

static METADATA: Metadata<'static> = Metadata::new(TARGET, Level::INFO, Some(TARGET));

// Metrics are registered on every use. That picks up a recorder installed late, and is cheap without one.

/// Whether a recorder is installed. The no-op recorder can be recognised only by its size of zero.
pub(super) fn has_recorder() -> bool {
    metrics::with_recorder(|recorder| size_of_val(recorder) > 0)
}

pub(super) fn count(key: &Key) {
    metrics::with_recorder(|recorder| recorder.register_counter(key, &METADATA).increment(1));
}

pub(super) fn measure(key: &Key, duration: Duration) {
    metrics::with_recorder(|recorder| {
        recorder.register_histogram(key, &METADATA).record(duration.as_secs_f64());
    });
}

pub(super) fn add(key: &Key, difference: f64) {
    metrics::with_recorder(|recorder| recorder.register_gauge(key, &METADATA).increment(difference));
}

pub(super) fn set(key: &Key, value: f64) {
    metrics::with_recorder(|recorder| recorder.register_gauge(key, &METADATA).set(value));
}

/// Sends units and help texts to the recorder.
pub(super) fn describe() {
    metrics::with_recorder(|recorder| {
        for metric in METRICS {
            let (name, help) = (metric.name.into(), SharedString::const_str(metric.help));
            match metric.kind {
                Kind::Counter => recorder.describe_counter(name, Some(Unit::Count), help),
                Kind::Gauge if metric.name == LAST_SUCCESS => {
                    recorder.describe_gauge(name, Some(Unit::Seconds), help);
                }
                Kind::Gauge => recorder.describe_gauge(name, Some(Unit::Count), help),
                Kind::Histogram => recorder.describe_histogram(name, Some(Unit::Seconds), help),
            }
        }
    });
}
