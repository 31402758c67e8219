//! The store as Prometheus metrics. A recorder would keep the series of jobs that are gone, so this writes the text.
#![expect(clippy::cast_precision_loss, reason = "Prometheus has only floats")]

use std::fmt::Write as _;
use std::time::{SystemTime, UNIX_EPOCH};

use hyper::body::Bytes;
use leasehold::once::{JobList, JobStatus, State};
use leasehold::store::Name;

use super::snapshot::Snapshot;
use crate::once::history::BACKGROUND_STOPPED;
use crate::output::{json, text};

type JobValue = fn(&JobStatus) -> Option<f64>;

const OF_EACH_JOB: [(&str, &str, JobValue); 6] = [
    ("leasehold_job_failures", "Runs that have ended since the last success.", |job| {
        Some(job.failures.into())
    }),
    ("leasehold_job_last_success_timestamp_seconds", "When the last success ended.", |job| {
        unix(job.history.last_success()?.ended()?)
    }),
    ("leasehold_job_last_duration_seconds", "How long the last run took, or has been running.", |job| {
        Some(job.history.runs().first()?.duration?.as_secs_f64())
    }),
    ("leasehold_job_next_tick_timestamp_seconds", "The next tick that is not paused.", |job| {
        unix(job.next_tick?)
    }),
    ("leasehold_job_off_schedule", "Whether a call in the last eight days fitted no tick.", |job| {
        Some(job.off_schedule.is_some().into())
    }),
    ("leasehold_job_background_killed", "Whether the last run's background work was killed.", |job| {
        let last = job.history.runs().iter().find(|run| run.state != State::Running);
        Some(last.is_some_and(|run| run.cause.as_deref() == Some(BACKGROUND_STOPPED)).into())
    }),
];

/// Without a current snapshot, there is only `leasehold_store_up 0`.
pub(super) fn render(location: &str, snapshot: Option<&Snapshot>) -> Bytes {
    let mut out = Gauges { text: String::new(), store: location.split(':').next().unwrap_or_default() };
    out.one("leasehold_store_up", "Whether the last read of the store succeeded.", snapshot.is_some().into());
    let Some(Snapshot { jobs, locks, knows_waiters, .. }) = snapshot else { return out.text.into() };
    let JobList { jobs, damaged, incomplete, .. } = jobs;

    let is_complete = incomplete.is_none() && damaged.is_empty();
    out.one("leasehold_store_complete", "Whether the state of every job is known.", is_complete.into());
    out.one("leasehold_store_jobs", "Known jobs.", (jobs.len() + damaged.len()) as f64);
    out.one("leasehold_store_locks", "Held locks.", locks.len() as f64);
    let ages =
        locks.iter().flat_map(|lock| lock.holders().filter_map(|it| text::age(it.since_unix_micros, lock)));
    let oldest = ages.max().map(|age| ("", age.as_secs_f64()));
    out.family("leasehold_store_oldest_hold_seconds", "The age of the oldest hold.", oldest.into_iter());
    if *knows_waiters {
        out.one(
            "leasehold_store_waiters",
            "Queued waiters.",
            locks.iter().map(|it| it.waiters).sum::<u64>() as f64,
        );
    }

    let names: Vec<_> = jobs.iter().map(|job| labels(&job.name)).collect();
    let known = jobs.iter().zip(&names).map(|(job, name)| format!("{name},state=\"{}\"", job.state));
    let states = known.chain(damaged.iter().map(|job| labels(&job.name) + ",state=\"damaged\""));
    out.family("leasehold_job_state", "1 for the state that a job is in.", states.map(|it| (it, 1.0)));
    for (metric, help, value) in OF_EACH_JOB {
        out.family(metric, help, jobs.iter().zip(&names).filter_map(|(job, name)| Some((name, value(job)?))));
    }
    out.text.into()
}

fn unix(time: SystemTime) -> Option<f64> {
    time.duration_since(UNIX_EPOCH).ok().map(|since| since.as_secs_f64())
}

/// Two names can look alike once they are escaped; `lock_hex` then keeps their series apart. An escaped name has no
/// control characters, so JSON quotes it as Prometheus does.
fn labels(name: &Name) -> String {
    let fields = json::named(name, "lock");
    let hex = fields.get("lock_hex").map(|hex| format!(",lock_hex={hex}"));
    format!(",lock={}{}", fields["lock"], hex.unwrap_or_default())
}

struct Gauges<'a> {
    text: String,
    store: &'a str,
}

impl Gauges<'_> {
    fn one(&mut self, metric: &str, help: &str, value: f64) {
        self.family(metric, help, [("", value)].into_iter());
    }

    /// Each sample has its further labels, which begin with a comma.
    fn family(&mut self, metric: &str, help: &str, samples: impl Iterator<Item = (impl AsRef<str>, f64)>) {
        let _ = writeln!(self.text, "# HELP {metric} {help}\n# TYPE {metric} gauge");
        for (labels, value) in samples {
            let _ = writeln!(self.text, "{metric}{{store=\"{}\"{}}} {value}", self.store, labels.as_ref());
        }
    }
}
