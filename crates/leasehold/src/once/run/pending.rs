//! Recording a run, so that later holders do not repeat it.

use std::panic::AssertUnwindSafe;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use futures_util::future::join;

use super::job::{Job, LOG_TARGET};
use super::log::RunLog;
use crate::api::guard::Guard;
use crate::clock::Instant;
use crate::clock::task::{RemoteTask, spawn_on};
use crate::once::format::record::{self, Run, Tick};
use crate::once::format::slot::Slot;
use crate::once::schedule::Schedule;
use crate::store::lease::{Loss, Status};
use crate::store::note;
use crate::types::{Error, ErrorKind, FencingToken, Held, KEPT_UNTIL, Result};

/// The code of a run that reached its time limit, as with the command's `--max-time`.
const TIMED_OUT: u8 = 122;
/// How long such a run keeps its lock if the store is slow to record it.
const OVERTIME: Duration = Duration::from_secs(5);

/// How a run was recorded.
///
/// ```
/// # fn report(recorded: leasehold::once::Recorded) {
/// if let leasehold::once::Recorded::NotAsLatest(error) = recorded {
///     eprintln!("warning: {error}");
/// }
/// # }
/// ```
#[derive(Debug)]
#[doc(hidden)]
pub enum Recorded {
    /// Later holders find it.
    Kept,
    /// They find it, unless the store's clock is set back to an earlier period. The error says why.
    NotAsLatest(Error),
}

/// A run that has yet to be recorded; see [`Turn`](crate::once::Turn). If it is dropped instead, the next holder
/// runs the job.
///
/// ```
/// # async fn finish(run: leasehold::once::PendingRun, guard: leasehold::Guard) -> leasehold::Result<()> {
/// run.record(&guard, 0).await?;
/// guard.unlock().await?;
/// # Ok(()) }
/// ```
#[derive(Debug)]
#[doc(hidden)]
pub struct PendingRun {
    draft: Box<Draft>,
    pub(crate) log: Option<RunLog>,
    limit: Option<AssertUnwindSafe<Limit>>,
}

/// The timer of a run with a maximum hold.
#[derive(Debug)]
struct Limit {
    _timer: RemoteTask<()>,
    /// Whether the job has ended by itself. Locked while the timer records the run.
    has_ended: Arc<tokio::sync::Mutex<bool>>,
}

impl PendingRun {
    pub(crate) fn new(draft: Draft, log: RunLog) -> Self {
        Self { draft: Box::new(draft), log: Some(log), limit: None }
    }

    /// The key of its slot, the Unix time of its tick, or the number of period lengths from the Unix epoch to its start.
    pub fn slot(&self) -> String {
        self.draft.slot.text()
    }

    /// Its tick, or the start of its period; `None` for a slot.
    pub fn tick(&self) -> Option<SystemTime> {
        self.draft.schedule.period_start_at(self.draft.tick.counts_for)
    }

    /// The same in RFC 3339, with the offset of the schedule's zone.
    pub fn tick_text(&self) -> Option<String> {
        self.draft.schedule.rfc_3339(self.tick()?)
    }

    /// Whether `record` is this run's own.
    pub fn is_recorded_in(&self, record: &Run) -> bool {
        record.token() == Some(self.draft.token) && !record.was_stopped()
    }

    /// Has the run recorded as one that [may have finished](Run::may_have_finished). Its code must not be zero.
    pub fn mark_unconfirmed(&mut self) {
        self.draft.is_unconfirmed = true;
    }

    /// Takes over the run's entry in the history, which [`record`](Self::record) then leaves alone. For callers
    /// that know more about the end than its code.
    pub fn take_log(&mut self) -> Option<RunLog> {
        self.log.take()
    }

    /// Confirms that `guard`, with which the run began, still holds the lock. Then records the
    /// result: zero for success. Retries until the lease expires.
    ///
    /// After an error it may be repeated with a later guard, unless another run has [settled](crate::once::TickState) the tick.
    ///
    /// # Errors
    /// `Lost` if the lock is lost; nothing is written then. Otherwise the store's last error.
    ///
    /// # Cancel safety
    /// The run may or may not have been recorded.
    ///
    /// # Round trips
    /// Three for a job's first run and five later; eight if it replaces the record of its period.
    pub async fn record(&self, guard: &Guard, code: u8) -> Result<Recorded> {
        let recorded = Box::pin(self.confirm_and_write(guard, code)).await;
        if let Some(log) = &self.log {
            log.close(Some(code)).await;
        }
        recorded
    }

    async fn confirm_and_write(&self, guard: &Guard, code: u8) -> Result<Recorded> {
        self.draft.ended.get_or_init(|| guard.clock().now());
        if let Some(limit) = &self.limit {
            *limit.has_ended.lock().await = true;
        }
        let (job, ttl) = (Job::of(guard), guard.held_lock().state().lease.ttl());
        let loss = job.lock.state().lease.loss(job.clock().now());
        if let Some(loss) = loss {
            let what = format!("the lock was lost before the run could be recorded: {loss}");
            return Err(job.located(Error::new(ErrorKind::Lost, what).with_evidence(job.lock.evidence())));
        }
        job.retry(job.lock.valid_until(), may_pass, || guard.extending(ttl)).await?;
        self.draft.write(&job, code).await
    }

    /// After `span`, records the run as failed and only then ends the hold, so that no waiter repeats a job that
    /// may still be working.
    pub(crate) fn limit(&mut self, guard: &Guard, span: Duration) {
        let (job, draft) = (Job::of(guard), self.draft.clone());
        let (until, log) = (job.clock().now().plus(span), self.log.as_ref().map(|log| log.0.clone()));
        job.lock.state().lease.announce_end(until);
        let has_ended = Arc::new(tokio::sync::Mutex::new(false));
        let shared = has_ended.clone();
        let timer = spawn_on(guard.keeper().runtime(), async move {
            job.clock().sleep_until(until).await;
            let has_ended = shared.lock().await;
            if *has_ended || job.lock.status() == Status::Lost {
                return;
            }
            let mut failure = Some(job.located(Error::unknown("the store did not answer in time")));
            let record = async {
                // If the lock was removed, a successor may have recorded its own run.
                let held = [Held { extend: None, ..job.lock.held.clone() }];
                if job.store.renew(&held).await.first().and_then(Loss::in_reply).is_some() {
                    failure = None;
                    return;
                }
                failure = draft.write(&job, TIMED_OUT).await.err();
                if let Some(log) = log {
                    log.set_cause("time limit");
                    log.assume_code();
                    log.close(Some(TIMED_OUT)).await;
                }
            };
            job.clock().timeout_at(job.clock().now().plus(OVERTIME), record).await;
            if let Some(error) = failure {
                tracing::warn!(target: LOG_TARGET, lock = %job.name(), %error,
                    "the job reached its maximum hold, and may run again");
            }
            job.lock.state().lease.end_hold(job.clock().now());
            job.lock.notify_changed();
            job.lock.end_tenure();
            // A stuck holder never releases. If this fails, the lease expires.
            let _ = job.store.release(&job.lock.held).await;
        });
        self.limit = Some(AssertUnwindSafe(Limit { _timer: timer, has_ended }));
    }
}

/// All of a record that is known at the start.
#[derive(Clone, Debug)]
pub(crate) struct Draft {
    pub(crate) schedule: Schedule,
    pub(crate) slot: Slot,
    /// Whether the slot has the record of another run.
    pub(crate) replaces: bool,
    /// The kind of the note with the latest record.
    pub(crate) latest: String,
    /// How long the record must last for the job's stored schedule.
    pub(crate) least_keep: Duration,
    pub(crate) tick: Tick,
    /// That of the grant under which the job runs.
    pub(crate) token: FencingToken,
    /// By the store's clock where it has one.
    pub(crate) started: SystemTime,
    /// The same moment on the local clock.
    pub(crate) began: Instant,
    /// Set by the first attempt to record it, so that an outage does not count as work.
    pub(crate) ended: OnceLock<Instant>,
    pub(crate) is_unconfirmed: bool,
}

impl Draft {
    async fn write(&self, job: &Job, code: u8) -> Result<Recorded> {
        let (deadline, elapsed) = (job.lock.valid_until(), job.clock().now().since(self.began));
        let took = self.ended.get().map_or(elapsed, |ended| ended.since(self.began));
        let (times, now) = (self.started..self.started + took, self.started + elapsed);
        let mut record = record::encode(self.slot.text(), self.token, code, self.tick, times);
        if self.is_unconfirmed {
            record::mark_unconfirmed(&mut record);
        }
        let keep = match &self.slot {
            // Without a record, every caller that has waited for this run would repeat it.
            Slot::Key(_) if elapsed >= self.schedule.per => self.schedule.per,
            Slot::Key(_) => self.schedule.per.saturating_sub(elapsed),
            // Two periods if the store allows, so that late hosts and slow clocks still find it.
            _ => self
                .schedule
                .two_periods(now)
                .max(self.least_keep)
                .min(job.store.guarantees().most_note_ttl()),
        };
        record.metadata.insert(KEPT_UNTIL.into(), record::millis(now + keep).to_string());
        let record = &record;
        let write = |kind: String| async move {
            job.retry(deadline, may_pass, || note::write(&*job.store, &kind, job.name(), record, keep)).await
        };
        let record = write(self.slot.kind(self.schedule.per));
        let (record, copy) = match self.slot {
            Slot::Key(_) => (record.await, Ok(())),
            // A write erases first, and a crash must leave one copy of that other record.
            _ if self.replaces => {
                record.await?;
                (Ok(()), write(self.latest.clone()).await)
            }
            _ => join(record, write(self.latest.clone())).await,
        };
        record.map(|()| copy.map_or_else(Recorded::NotAsLatest, |()| Recorded::Kept))
    }
}

/// Even a rejection is retried, because the work is repeated without its record.
fn may_pass(error: &Error) -> bool {
    !matches!(error.kind(), ErrorKind::Invalid | ErrorKind::Lost)
}
