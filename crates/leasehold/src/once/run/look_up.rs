//! Reading all that can decide a call: the snapshot of the job, and the records of earlier runs.

use std::time::{SystemTime, UNIX_EPOCH};

use futures_util::future::{join, try_join};

use super::job::Job;
use super::job_snapshot::JobSnapshot;
use super::log::{self, ReadAhead};
use crate::clock::Instant;
use crate::clock::task::join_all;
use crate::once::format::record::Run;
use crate::once::format::slot;
use crate::once::rules::tick::Call;
use crate::once::rules::verdict::{Verdict, decide};
use crate::once::schedule::Schedule;
use crate::store::note;
use crate::types::{Error, Result};

/// What the holder of a job's lock has read.
pub(crate) struct LookUp {
    pub(crate) snapshot: JobSnapshot,
    pub(crate) call: Call,
    pub(crate) runs: Vec<Run>,
    /// Read only if the job may be due.
    pub(crate) history: Option<ReadAhead>,
    /// The kind of the latest record of a former schedule, if only the history names it.
    pub(crate) former_kind: Option<String>,
}

impl LookUp {
    /// Reads the snapshot of the job and the latest record, in one round trip.
    pub(crate) async fn read_latest(job: &Job, schedule: &Schedule, called: Instant) -> Result<Self> {
        let latest = [slot::latest(schedule)];
        let (snapshot, mut runs) =
            Box::pin(try_join(JobSnapshot::read(job), read_runs(job, &latest))).await?;
        let call = Call { made: snapshot.time.at(called), granted: snapshot.time.at(job.clock().now()) };
        let stopped = snapshot.orders.stopped(job.name());
        runs.extend(stopped.filter(|run| concerns(schedule, run, call.granted)));
        let call = call.named_by(schedule);
        Ok(Self { snapshot, call, runs, history: None, former_kind: None })
    }

    /// Reads the other records that can matter, unless the latest already shows a success.
    pub(crate) async fn read_rest(&mut self, job: &Job, schedule: &Schedule) -> Result<()> {
        let kinds = self.other_kinds(schedule);
        let others = match self.verdict(schedule, self.call.granted) {
            Ok(Verdict::Done(run)) if run.code() == 0 => return Ok(()),
            Ok(Verdict::Done(_)) => read_runs(job, &kinds).await?,
            _ => {
                let (others, history) = join(read_runs(job, &kinds), log::read_ahead(job)).await;
                self.history = history;
                others?
            }
        };
        self.runs.extend(others);

        // Version 0.1.2 leaves no card.
        let former = self.history.as_ref().and_then(|((history, _), _)| history.record_kind.clone());
        self.former_kind =
            former.filter(|kind| slot::is_counterpart(schedule, kind) && !kinds.contains(kind));
        self.runs.extend(read_runs(job, self.former_kind.as_slice()).await?);
        Ok(())
    }

    pub(crate) fn verdict(&self, schedule: &Schedule, now: SystemTime) -> Result<Verdict<'_>> {
        decide(schedule, self.call, &self.runs, &self.snapshot.orders, now)
    }

    fn other_kinds(&self, schedule: &Schedule) -> Vec<String> {
        let mut kinds = slot::around(schedule, self.call.made, self.call.granted);
        if let Some(card) = &self.snapshot.card {
            kinds.extend(card.kinds.iter().filter(|kind| slot::is_counterpart(schedule, kind)).cloned());
            kinds.extend(card.overtaking_record(&slot::latest(schedule), self.call.made).cloned());
        }
        kinds
    }
}

/// Whether the record of a stopped run counts for this schedule, as that of a finished one would.
pub(crate) fn concerns(schedule: &Schedule, stopped: &Run, now: SystemTime) -> bool {
    if stopped.slot() != schedule.slot_key() {
        return false;
    }
    if stopped.slot().is_some() {
        return stopped.record.kept_until() > now.duration_since(UNIX_EPOCH).ok();
    }
    // Only periods of different lengths are independent.
    schedule.cron_line().is_some()
        || stopped.period().is_none_or(|per| per.as_millis() == schedule.per.as_millis())
}

/// Reads all of them at once.
async fn read_runs(job: &Job, kinds: &[String]) -> Result<Vec<Run>> {
    let read = |kind: String| async move {
        let read = || note::read(&*job.store, &kind, job.name());
        let note = job.retry(job.lock.valid_until(), Error::is_transient, read).await?;
        Ok(note.map(|note| Run { name: job.name().clone(), kind, record: note.record }))
    };
    let reads: Vec<_> = kinds.iter().cloned().map(read).collect();
    join_all(reads).await.into_iter().filter_map(Result::transpose).collect()
}
