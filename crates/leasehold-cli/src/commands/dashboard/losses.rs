//! Notices that the store has lost the histories of jobs. Their failures and pauses have then gone too.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use leasehold::clock::Instant;
use leasehold::once::JobStatus;
use leasehold::store::Name;

use super::snapshot::Snapshot;

/// A job that was retired never runs again, so the warning needs an end.
const SHOWN_FOR: Duration = Duration::from_hours(24);

/// The jobs whose histories have vanished, and that have not run since, with the time of the loss.
#[derive(Default)]
pub(super) struct Losses(BTreeMap<Name, Instant>);

impl Losses {
    pub(super) fn compare(&mut self, before: &Snapshot, now: &Snapshot) {
        let jobs: BTreeMap<_, _> = now.jobs.jobs.iter().map(|job| (&job.name, job)).collect();
        let damaged: BTreeSet<_> = now.jobs.damaged.iter().map(|job| &job.name).collect();
        let has_run = |name: &Name| jobs.get(name).is_some_and(|job| !job.history.runs().is_empty());
        self.0.retain(|name, since| !has_run(name) && now.began.since(*since) < SHOWN_FOR);

        let known = before.jobs.jobs.iter().filter(|job| has_past(job) && !damaged.contains(&job.name));
        let is_gone = |old: &&JobStatus| jobs.get(&old.name).is_none_or(|new| has_lost_past(old, new));
        let gone: Vec<_> = known.clone().filter(is_gone).collect();
        // That is what `jobs forget` looks like, and the expiry of a job that is no longer called.
        let is_retired = matches!(gone[..], [only] if !jobs.contains_key(&only.name)) && known.count() > 1;
        if !is_retired {
            self.0.extend(gone.into_iter().map(|job| (job.name.clone(), now.began)));
        }
    }

    pub(super) fn count(&self) -> usize {
        self.0.len()
    }
}

fn has_past(job: &JobStatus) -> bool {
    job.pause.is_some() || !job.history.runs().is_empty()
}

/// A scheduler can declare a job again before the next read.
fn has_lost_past(old: &JobStatus, new: &JobStatus) -> bool {
    !old.history.runs().is_empty() && new.history.runs().is_empty()
}
