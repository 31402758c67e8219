//! Notices that the store has lost the histories of jobs. Their failures and pauses have then gone too.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use leasehold::clock::Instant;
use leasehold::once::JobStatus;
use leasehold::store::Name;

use super::snapshot::Snapshot;

/// A job that was retired never runs again, so the warning needs an end.
const SHOWN_FOR: Duration = Duration::from_hours(24);
/// A history this short has dropped no run.
const FEW_RUNS: usize = 9;

/// The jobs whose histories have vanished, and whose state is still in doubt.
#[derive(Default)]
pub(super) struct Losses(BTreeMap<Name, Loss>);

struct Loss {
    noticed: Instant,
    /// How much longer its pause would have lasted.
    pause: Duration,
}

impl Losses {
    pub(super) fn compare(&mut self, before: &Snapshot, now: &Snapshot) {
        let jobs: BTreeMap<_, _> = now.jobs.jobs.iter().map(|job| (&job.name, job)).collect();
        let damaged: BTreeSet<_> = now.jobs.damaged.iter().map(|job| &job.name).collect();
        let is_listed = |name: &Name| jobs.contains_key(name) || damaged.contains(name);

        let readable = before.jobs.jobs.iter().filter(|job| job.pause.is_some() || has_run(job));
        let readable = readable.map(|job| (&job.name, Some(job)));
        let known: Vec<_> = readable.chain(before.jobs.damaged.iter().map(|job| (&job.name, None))).collect();
        let is_gone = |(name, old): &&(&Name, Option<&JobStatus>)| {
            !is_listed(name) || old.zip(jobs.get(name)).is_some_and(|(old, new)| has_lost_runs(old, new))
        };
        let gone: Vec<_> = known.iter().filter(is_gone).collect();
        // That is what `jobs forget` looks like, and the expiry of a job that is no longer called.
        let is_retired = matches!(gone[..], [(name, _)] if !is_listed(name)) && known.len() > 1;
        for (name, old) in gone.into_iter().filter(|_| !is_retired) {
            let pause =
                old.and_then(|old| old.pause.as_ref()?.until.duration_since(old.history.read_at()).ok());
            self.0.insert((*name).clone(), Loss { noticed: now.began, pause: pause.unwrap_or_default() });
        }

        self.0.retain(|name, loss| {
            let (job, age) = (jobs.get(name), now.began.since(loss.noticed));
            // Pauses are read before histories, so the read that notices a loss can still have the lost pause.
            let is_paused = !age.is_zero() && job.is_some_and(|job| job.pause.is_some());
            // A run shows whether the job fails, but only a new pause replaces a lost one.
            let lacks_pause = age < loss.pause && !is_paused;
            age < SHOWN_FOR && (lacks_pause || !is_paused && !job.is_some_and(|job| has_run(job)))
        });
    }

    pub(super) fn count(&self) -> usize {
        self.0.len()
    }
}

fn has_run(job: &JobStatus) -> bool {
    !job.history.runs().is_empty()
}

/// A scheduler can declare a job again, and even run it, before the next read.
fn has_lost_runs(old: &JobStatus, new: &JobStatus) -> bool {
    let (old, new) = (old.history.runs(), new.history.runs());
    new.len() <= old.len().min(FEW_RUNS)
        && old.first().is_some_and(|last| new.iter().all(|run| run.token != last.token))
}
