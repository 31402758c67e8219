//! A holder's turn at a job: read what earlier runs have left, decide, and record the start.

use std::sync::OnceLock;
use std::time::Duration;

use super::job::{Job, LOG_TARGET};
use super::job_snapshot::read_orders;
use super::log::{Guest, RunLog, Scheduled};
use super::look_up::LookUp;
use super::past_run::PastRun;
use super::pending::{Draft, PendingRun};
use super::skip_warning::SkipWarning;
use crate::api::guard::Guard;
use crate::clock::Instant;
use crate::once::format::card::Card;
use crate::once::format::record::{Target, Tick};
use crate::once::format::slot::{self, Slot};
use crate::once::rules::verdict::Verdict;
use crate::once::schedule::Schedule;
use crate::store::lease::Status;
use crate::types::{Error, ErrorKind, Guarantees, Mode, Result};

/// Whether the holder of a lock has to run its job. For code that cannot pass the job to
/// [`Mutex::run_once`](crate::Mutex::run_once), or that records exit codes.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # let locks = leasehold::connect("memory:").await?;
/// use leasehold::once::{DAY, Schedule, Turn};
/// let called = locks.clock().now();
/// let guard = locks.mutex("report").lock().await?;
/// if let Turn::Pending(run) = Turn::check_since(&Schedule::every(DAY)?, &guard, called).await? {
///     let exit_code = 3; // of the job
///     run.record(&guard, exit_code).await?;
/// }
/// guard.unlock().await?;
/// # Ok(()) }
/// ```
#[derive(Debug)]
#[must_use = "the job may have run already"]
#[doc(hidden)]
pub enum Turn {
    /// It has run, or its tick is [paused](PastRun::pause).
    Done(PastRun),
    /// It is due.
    Pending(PendingRun),
}

impl Turn {
    /// Like [`check_since`](Self::check_since), for a call that is made now. After a wait for the lock, that
    /// can be the period of the next tick.
    ///
    /// # Errors
    /// As [`check_since`](Self::check_since).
    ///
    /// # Cancel safety
    /// As [`check_since`](Self::check_since).
    pub async fn check(schedule: &Schedule, guard: &Guard) -> Result<Self> {
        Self::check_since(schedule, guard, guard.clock().now()).await
    }

    /// Looks for an earlier run, for a caller that began to wait for the lock at `called`. If the job is due, this
    /// adds the run to its history. For an early call it first [waits](Schedule::tick_window) for the period.
    ///
    /// # Errors
    /// `Invalid` if the guard is not exclusive or the store cannot keep a record for one period, `Lost` if the
    /// lock is lost, `Paused` for a paused slot, `Busy` for a [named tick](Schedule::for_tick) whose record may have
    /// expired, or any store error. An outage is retried for one lease.
    ///
    /// # Cancel safety
    /// Safe, but the history may show an interrupted run.
    ///
    /// # Round trips
    /// One if the job has succeeded, three if it is due, and otherwise at most two. The first call that is off schedule
    /// for a tick takes one more.
    pub async fn check_since(schedule: &Schedule, guard: &Guard, called: Instant) -> Result<Self> {
        let mut warning = None;
        let turn = Box::pin(Self::check_and_compare(schedule, guard, called, &mut warning)).await;
        if let Some(warning) = warning {
            tracing::warn!(target: LOG_TARGET, lock = %guard.name(), "{warning}");
        }
        turn
    }

    /// Like [`check_since`](Self::check_since), but sets `warning` instead of logging that the call is off schedule,
    /// or that the job has another schedule.
    ///
    /// # Errors
    /// As [`check_since`](Self::check_since).
    ///
    /// # Cancel safety
    /// As [`check_since`](Self::check_since).
    pub async fn check_and_compare(
        schedule: &Schedule,
        guard: &Guard,
        called: Instant,
        warning: &mut Option<String>,
    ) -> Result<Self> {
        let job = Job::of(guard);
        check_exclusive(guard.mode()).map_err(|error| job.located(error))?;
        check_usable(schedule, &job.store.guarantees()).map_err(|error| job.located(error))?;
        check_held(&job)?;

        let mut found = LookUp::read_latest(&job, schedule, called).await?;
        if let Some(card) = &found.snapshot.card {
            card.check_zone(schedule, found.call.granted).map_err(|error| job.located(error))?;
            *warning = card.disagreement(schedule, found.call.granted);
        }
        found.read_rest(&job, schedule).await?;
        if let Ok(Verdict::Done(run)) = found.verdict(schedule, found.call.granted) {
            if let Some(skip) = SkipWarning::of(schedule, found.call, run, found.snapshot.card.as_ref()) {
                *warning = Some(skip.warning(schedule, found.call, run));
                skip.remark(&job, schedule, found.call, &found.snapshot).await;
            }
            return Ok(Self::Done(PastRun::new(schedule, run.clone(), found.call.granted)));
        }

        leave_forgotten_tick(&job, schedule, &mut found)?;
        await_tick(guard, &job, schedule, &mut found).await?;
        check_held(&job)?;
        let now = found.snapshot.time.at(guard.clock().now());
        let run = match found.verdict(schedule, now).map_err(|error| job.located(error))? {
            Verdict::Due(tick) => return start(guard, &job, schedule, found, tick).await.map(Self::Pending),
            Verdict::Done(run) => run.clone(),
            Verdict::Paused(pause) => pause.into_run(job.name().clone()),
        };
        Ok(Self::Done(PastRun::new(schedule, run, now)))
    }
}

/// Makes a call that has waited for longer than records last count for the current tick. Otherwise:
/// 1. one host runs the tick, and another takes the lock and crashes;
/// 2. this call waits for that lease to end, and the record of the run expires meanwhile;
/// 3. it finds no record, and runs the tick again.
fn leave_forgotten_tick(job: &Job, schedule: &Schedule, found: &mut LookUp) -> Result<()> {
    let Ok(Verdict::Due(_)) = found.verdict(schedule, found.call.granted) else { return Ok(()) };
    let Some(current) = found.call.outlasts(schedule, &found.runs) else { return Ok(()) };
    if let Some(named) = schedule.named_tick {
        let what = format!(
            "the tick of {} is skipped: it is too old to tell whether it ran",
            schedule.local_time(named)
        );
        return Err(job.located(Error::new(ErrorKind::Busy, what)));
    }
    // The look-up has also read the records of the current tick.
    found.call.made = current;
    Ok(())
}

/// Lets an early call wait until its tick has come by the store's clock.
async fn await_tick(guard: &Guard, job: &Job, schedule: &Schedule, found: &mut LookUp) -> Result<()> {
    let Some(start) = found.call.period_start(schedule, &found.runs) else { return Ok(()) };
    let time = &found.snapshot.time;
    let store_time_at_least = time.at(guard.clock().now()) - time.lead;
    let rest = start.duration_since(store_time_at_least).unwrap_or_default();
    if !rest.is_zero() {
        wait(guard, rest).await;
        check_held(job)?;
        // An operator may have paused the job meanwhile.
        found.snapshot.orders = read_orders(job).await?;
    }
    Ok(())
}

/// Writes the start of a run into the job's history and card.
async fn start(
    guard: &Guard,
    job: &Job,
    schedule: &Schedule,
    found: LookUp,
    tick: Tick,
) -> Result<PendingRun> {
    let LookUp { snapshot, runs, history, former_kind, .. } = found;
    let began = guard.clock().now();
    let started = snapshot.time.at(began);
    let latest = slot::latest(schedule);
    let slot = Slot::at(schedule, tick.dated);
    let kind = slot.kind(schedule.per);
    let replaces = runs.iter().any(|run| run.kind == kind);
    let guest =
        schedule.named_tick.map(|_| Guest { schedule: schedule.clone(), found: snapshot.card.clone() });
    let least_keep = guest.as_ref().and_then(Guest::record_retention).unwrap_or_default();
    let keep =
        if schedule.key.is_some() { schedule.per } else { schedule.two_periods(started).max(least_keep) };

    let former_overdue_after = snapshot.card.as_ref().and_then(|card| card.overdue_after);
    let is_unchanged =
        |card: &&Card| card.has_schedule(schedule, started) && card.overdue_after == schedule.overdue_after;
    let off_schedule = snapshot.card.as_ref().filter(is_unchanged).and_then(|card| card.off_schedule);
    let mut card = Card::of_run(snapshot.card, job.token, tick.counts_for);
    card.off_schedule = off_schedule;
    card.schedule = schedule.stored(started);
    card.overdue_after = schedule.overdue_after;
    for kind in former_kind.iter().chain([&latest]) {
        card.add_kind(kind);
    }
    let can_be_overdue = card.schedule.is_some() || card.overdue_after.is_some();

    let scheduled = Scheduled {
        label: snapshot.label,
        slot: schedule.key.clone(),
        target: Some(Target { kind, tick, keep }),
        card: can_be_overdue.then_some((card, snapshot.card_id)),
        former_overdue_after,
        guest: guest.map(Box::new),
        record_kind: Some(latest.clone()),
        runs,
    };
    let log = RunLog::open(guard, scheduled, history).await;
    check_held(job)?;
    let draft = Draft {
        schedule: schedule.clone(),
        slot,
        replaces,
        latest,
        least_keep,
        tick,
        token: job.token,
        started,
        began,
        ended: OnceLock::new(),
        is_unconfirmed: false,
    };
    Ok(PendingRun::new(draft, log))
}

/// Waits without using up a lease that is not renewed.
async fn wait(guard: &Guard, span: Duration) {
    let now = guard.clock().now();
    let is_renewed = guard.held_lock().state().lease.extension(now).is_some();
    let (lease, most) = (guard.remaining(), guard.keeper().store().guarantees().most_ttl);
    // The caller checks for a loss.
    if !is_renewed {
        let _ = guard.extend((lease + span).min(most)).await;
    }
    let _ = guard.clock().timeout_at(now.plus(span), guard.lost()).await;
    if !is_renewed && lease + span > most {
        let _ = guard.extend(lease).await;
    }
}

fn check_held(job: &Job) -> Result<()> {
    if job.lock.status() == Status::Lost {
        let error = Error::new(ErrorKind::Lost, "the lock was lost before the job could start");
        return Err(job.located(error.with_evidence(job.lock.evidence())));
    }
    Ok(())
}

pub(crate) fn check_exclusive(mode: Mode) -> Result<()> {
    if !mode.is_exclusive() {
        return Err(Error::invalid("running once needs an exclusive lock, not a read lock or a permit"));
    }
    Ok(())
}

pub(crate) fn check_usable(schedule: &Schedule, guarantees: &Guarantees) -> Result<()> {
    schedule.check_fits(guarantees)?;
    schedule.check_eviction(guarantees)
}
