//! Metric keys, and the calls into the recorders.
//!
//! Each version of the crate `metrics` has a recorder of its own, and the application's exporter is installed in
//! only one. So everything is reported to both supported versions.

use std::sync::Once;
use std::time::Duration;

use super::catalog::{
    ABANDONED_GRANTS, ACQUISITIONS, BY, GRACE_PERIODS, HAND_OFF_KINDS, HAND_OFFS, HELD, HOLD, Kind,
    LAST_SUCCESS, LOCK_LABEL, LOST, METRICS, REASON, REASONS, RECLAIMS, RELEASE_RESULTS, RELEASES,
    RENEWAL_MARGIN, RENEWAL_RESULTS, RENEWALS, RESULT, RESULTS, STORE_LABEL, TARGET, WAIT, WAITERS,
};

/// Evaluates `$body` for each version, and returns both results. In it, `$facade` is that version's crate, and
/// `$key` its half of the [`Key`] of that name.
macro_rules! in_both {
    (|$facade:ident $(, $key:ident)?| $body:expr) => {
        (
            {
                use ::metrics as $facade;
                $(let $key = &$key.0;)?
                $body
            },
            {
                use ::metrics_0_25 as $facade;
                $(let $key = &$key.1;)?
                $body
            },
        )
    };
}

/// Registers a key with each recorder, and evaluates `$body` with the handle.
macro_rules! with_handles {
    ($register:ident($key:ident), |$handle:ident| $body:expr) => {
        in_both!(|facade, $key| facade::with_recorder(|recorder| {
            let metadata = const { &facade::Metadata::new(TARGET, facade::Level::INFO, Some(TARGET)) };
            let $handle = recorder.$register($key, metadata);
            $body;
        }))
    };
}

type Key = (metrics::Key, metrics_0_25::Key);

/// The keys of all metrics for one store and lock label. Cached, because building a key costs more than using
/// it.
#[derive(Debug)]
pub(crate) struct Keys {
    pub(super) acquisitions: [Key; 12],
    pub(super) wait: [Key; 12],
    pub(super) hold: Key,
    pub(super) renewals: [Key; 3],
    pub(super) margin: Key,
    pub(super) lost: [Key; 4],
    pub(super) reclaims: Key,
    pub(super) grace_periods: Key,
    pub(super) releases: [Key; 4],
    pub(super) hand_offs: [Key; 2],
    pub(super) abandoned: Key,
    pub(super) waiters: Key,
    pub(super) held: Key,
    pub(super) last_success: Key,
    registered: Once,
}

impl Keys {
    pub(super) fn new(store: &str, lock: Option<&str>) -> Self {
        let mut base = vec![(STORE_LABEL, store)];
        base.extend(lock.map(|lock| (LOCK_LABEL, lock)));
        let plain = |name: &'static str| key(name, &base);
        Self {
            acquisitions: each(ACQUISITIONS, &base, RESULT, RESULTS),
            wait: each(WAIT, &base, RESULT, RESULTS),
            hold: plain(HOLD),
            renewals: each(RENEWALS, &base, RESULT, RENEWAL_RESULTS),
            margin: plain(RENEWAL_MARGIN),
            lost: each(LOST, &base, REASON, REASONS),
            reclaims: plain(RECLAIMS),
            grace_periods: key(GRACE_PERIODS, &[(STORE_LABEL, store)]),
            releases: each(RELEASES, &base, RESULT, RELEASE_RESULTS),
            hand_offs: each(HAND_OFFS, &base, BY, HAND_OFF_KINDS),
            abandoned: plain(ABANDONED_GRANTS),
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
            let counters =
                [&self.acquisitions[..], &self.renewals, &self.lost, &self.releases, &self.hand_offs];
            for key in
                counters.into_iter().flatten().chain([&self.reclaims, &self.grace_periods, &self.abandoned])
            {
                with_handles!(register_counter(key), |counter| drop(counter));
            }
            for key in [&self.waiters, &self.held] {
                with_handles!(register_gauge(key), |gauge| drop(gauge));
            }
        });
    }
}

fn key(name: &'static str, labels: &[(&'static str, &str)]) -> Key {
    in_both!(|facade| {
        let labels = labels.iter().map(|&(label, value)| facade::Label::new(label, value.to_owned()));
        facade::Key::from_parts(name, labels.collect::<Vec<_>>())
    })
}

/// One key for each value of the label.
fn each<const N: usize>(
    name: &'static str,
    base: &[(&'static str, &str)],
    label: &'static str,
    values: [&'static str; N],
) -> [Key; N] {
    values.map(|value| key(name, &[base, &[(label, value)]].concat()))
}

/// Whether a recorder is installed, which `metrics` has no call for. Without one it passes a zero-sized static.
/// An installed recorder of that size is in a `Box`, which allocates nothing and has its alignment as its address.
pub(super) fn has_recorder() -> bool {
    let (older, newer) = in_both!(|facade| facade::with_recorder(|recorder| {
        size_of_val(recorder) > 0 || std::ptr::from_ref(recorder).addr() == align_of_val(recorder)
    }));
    older || newer
}

// Metrics are registered on every use. That picks up a recorder installed late, and is cheap without one.

pub(super) fn count(key: &Key) {
    with_handles!(register_counter(key), |counter| counter.increment(1));
}

pub(super) fn measure(key: &Key, duration: Duration) {
    with_handles!(register_histogram(key), |histogram| histogram.record(duration.as_secs_f64()));
}

pub(super) fn add(key: &Key, difference: f64) {
    with_handles!(register_gauge(key), |gauge| gauge.increment(difference));
}

pub(super) fn set(key: &Key, value: f64) {
    with_handles!(register_gauge(key), |gauge| gauge.set(value));
}

/// Sends units and help texts to the recorders.
pub(super) fn describe() {
    in_both!(|facade| facade::with_recorder(|recorder| {
        let (count, seconds) = (Some(facade::Unit::Count), Some(facade::Unit::Seconds));
        for metric in METRICS {
            let (name, help) = (metric.name.into(), metric.help.into());
            match metric.kind {
                Kind::Counter => recorder.describe_counter(name, count, help),
                Kind::Gauge if metric.name == LAST_SUCCESS => recorder.describe_gauge(name, seconds, help),
                Kind::Gauge => recorder.describe_gauge(name, count, help),
                Kind::Histogram => recorder.describe_histogram(name, seconds, help),
            }
        }
    }));
}
