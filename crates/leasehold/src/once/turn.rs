//! Looking for an earlier run.

use std::ops::Range;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures_util::future::{join, try_join};

use super::card::Card;
use super::job::{Job, LOG_TARGET};
use super::log::{self, RunLog, Scheduled};
use super::orders::{Orders, Pause};
use super::pending::{Draft, PendingRun};
use super::period::length_text;
use super::record::{Run, Target};
use super::schedule::Schedule;
use super::situation::{Situation, read_orders};
use super::slot::{self, Slot};
use super::tick::{Verdict, decide};
use crate::api::guard::Guard;
use crate::clock::Instant;
use crate::clock::task::join_all;
use crate::store::lease::Status;
use crate::store::note;
use crate::types::{Error, ErrorKind, Result};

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
    /// lock is lost, `Paused` for a paused slot, or any store error. An outage is retried for one lease.
    ///
    /// # Cancel safety
    /// Safe, but the history may show an interrupted run.
    ///
    /// # Round trips
    /// One if the job has succeeded, three if it is due, and otherwise at most two.
    pub async fn check_since(schedule: &Schedule, guard: &Guard, called: Instant) -> Result<Self> {
        let mut warning = None;
        let turn = Box::pin(Self::check_and_compare(schedule, guard, called, &mut warning)).await;
        if let Some(warning) = warning {
            tracing::warn!(target: LOG_TARGET, lock = %guard.name(), "{warning}");
        }
        turn
    }

    /// Like [`check_since`](Self::check_since), but sets `warning` instead of logging that the last run had another
    /// cron line.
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
        let (job, clock) = (Job::of(guard), guard.clock());
        check_usable(schedule, guard).map_err(|error| job.located(error))?;
        check_held(&job)?;
        let latest = slot::latest(schedule);
        let reads = try_join(Situation::read(&job), read_runs(&job, std::slice::from_ref(&latest)));
        let (Situation { time, label, card, card_id, mut orders }, mut runs) = Box::pin(reads).await?;
        let (called, now) = (time.at(called), time.at(clock.now()));
        *warning = card.as_ref().and_then(|card| card.disagreement(schedule, now));
        runs.extend(orders.stopped(job.name()).filter(|run| concerns(schedule, run, now)));
        let mut kinds = slot::around(schedule, called, now);
        let known = card.iter().flat_map(|card| &card.kinds);
        kinds.extend(known.filter(|kind| slot::is_counterpart(schedule, kind)).cloned());
        kinds.extend(card.as_ref().and_then(|card| card.overtaking_record(&latest, called)).cloned());
        let (others, history) = match decide(schedule, called, now, &runs) {
            Some(Verdict::Skip(run)) if run.code() == 0 => (Ok(Vec::new()), None),
            Some(Verdict::Skip(_)) => (read_runs(&job, &kinds).await, None),
            _ => join(read_runs(&job, &kinds), log::read_ahead(&job)).await,
        };
        runs.extend(others?);
        // Release 4 leaves no card.
        let former = history.as_ref().and_then(|((history, _), _)| history.record_kind.clone());
        let former = former.filter(|kind| slot::is_counterpart(schedule, kind) && !kinds.contains(kind));
        runs.extend(read_runs(&job, former.as_slice()).await?);
        let tick = match decide(schedule, called, now, &runs) {
            Some(Verdict::Due(tick)) => tick,
            Some(Verdict::Skip(run)) => return Ok(Self::Done(PastRun::new(schedule, run.clone(), now))),
            None => return Err(Error::invalid("the clock is beyond the year 9999")),
        };
        if let Some(period) = schedule.period_at(tick.counts_for).filter(|_| schedule.key.is_none()) {
            let rest = period.start.duration_since(time.at(clock.now()) - time.lead).unwrap_or_default();
            if !rest.is_zero() {
                wait(guard, rest).await;
                check_held(&job)?;
                orders = read_orders(&job).await?;
            }
        }
        check_held(&job)?;
        let now = time.at(clock.now());
        if let Some(pause) = paused(schedule, &orders, tick.counts_for, now).map_err(|it| job.located(it))? {
            return Ok(Self::Done(PastRun::new(schedule, pause.into_run(job.name().clone()), now)));
        }
        let (per, began, slot) = (schedule.per, clock.now(), Slot::at(schedule, tick.dated));
        let replaces = runs.iter().any(|run| run.kind == slot.kind(per));
        let mut card = Card::of_run(card, job.token, tick.counts_for);
        (card.schedule, card.overdue_after) = (schedule.stored(now), schedule.overdue_after);
        former.iter().chain([&latest]).for_each(|kind| card.add_kind(kind));
        let keep = if schedule.key.is_some() { per } else { schedule.two_periods(now) };
        let scheduled = Scheduled {
            label,
            slot: schedule.key.clone(),
            target: Some(Target { kind: slot.kind(per), tick, keep }),
            card: (card.schedule.is_some() || card.overdue_after.is_some()).then_some((card, card_id)),
            record_kind: Some(latest.clone()),
            runs,
        };
        let log = RunLog::open(guard, scheduled, history).await;
        check_held(&job)?;
        Ok(Self::Pending(PendingRun::new(
            Draft {
                schedule: schedule.clone(),
                slot,
                replaces,
                latest,
                tick,
                started: time.at(began),
                began,
            },
            log,
        )))
    }
}

/// The pause for which a tick is skipped. For a slot it is an error, or its caller would take the work for done.
fn paused(schedule: &Schedule, orders: &Orders, tick: SystemTime, now: SystemTime) -> Result<Option<Pause>> {
    if schedule.key.is_some() {
        return orders.current(now).map_or(Ok(None), |pause| Err(pause.error()));
    }
    Ok(orders.against(tick, now))
}

/// Whether the record of a stopped run counts for this schedule, as that of a finished one would.
fn concerns(schedule: &Schedule, stopped: &Run, now: SystemTime) -> bool {
    match stopped.slot() {
        None => {
            schedule.key.is_none()
                && (schedule.cron_line().is_some()
                    || stopped.period().is_none_or(|per| per.as_millis() == schedule.per.as_millis()))
        }
        slot => {
            slot == schedule.slot_key() && stopped.record.kept_until() > now.duration_since(UNIX_EPOCH).ok()
        }
    }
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

fn check_held(job: &Job) -> Result<()> {
    if job.lock.status() == Status::Lost {
        return Err(job.located(Error::new(ErrorKind::Lost, "the lock was lost before the job could start")));
    }
    Ok(())
}

fn check_usable(schedule: &Schedule, guard: &Guard) -> Result<()> {
    if !guard.mode().is_exclusive() {
        return Err(Error::invalid("running once needs an exclusive lock, not a read lock or a permit"));
    }
    let most = guard.keeper().store().guarantees().most_note_ttl();
    if let Some(per) = schedule.period_beyond(most) {
        let [most, per] = [most, per].map(length_text);
        let message = format!("this store keeps records for at most {most}, but a period lasts {per}");
        return Err(Error::invalid(message).advise("use a shorter period or another store"));
    }
    Ok(())
}

/// The earlier run that makes a new one unnecessary.
///
/// ```
/// # use leasehold::once::{DAY, Outcome, Schedule};
/// # let locks = leasehold::blocking::connect("memory:")?;
/// let (migrate, v8) = (locks.mutex("migrate"), Schedule::every(DAY)?.slot("v8")?);
/// let _ = migrate.run_once(&v8, |_held| Err::<(), _>("no disk"))?;
/// let Outcome::Skipped(past) = migrate.run_once(&v8, |_held| Ok::<_, ()>(()))? else { panic!() };
/// assert_eq!(past.run.code(), 1);
/// # Ok::<(), leasehold::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct PastRun {
    /// Its record.
    pub run: Run,
    /// The current period; `None` for a slot.
    pub period: Option<Range<SystemTime>>,
}

impl PastRun {
    fn new(schedule: &Schedule, run: Run, now: SystemTime) -> Self {
        // A host that is a little ahead has not run in the future.
        let now = run.started().filter(|at| *at <= now + schedule.window).map_or(now, |at| at.max(now));
        Self { run, period: schedule.period_at(now).filter(|_| schedule.key.is_none()) }
    }

    /// The pause that kept the job from running, if that is why it was skipped. `run` then stands for no real run:
    /// it has code 0, and no times.
    pub fn pause(&self) -> Option<Pause> {
        Pause::of_run(&self.run)
    }

    /// When it ran, for a message: `today (UTC)`, `for slot "v8"`, or its time if that is in another period.
    pub fn when(&self, schedule: &Schedule) -> String {
        match (&self.period, self.run.started()) {
            (Some(period), Some(started)) if !period.contains(&started) => {
                format!("at {} ({})", schedule.local_time(started), schedule.zone_name())
            }
            (Some(period), _) => schedule.describe(period.start),
            (None, _) => format!("for slot \"{}\"", schedule.slot_key().unwrap_or_default()),
        }
    }

    /// Whether it started after the current period: a clock was set back, or is ahead.
    pub fn is_in_future(&self) -> bool {
        self.run.started().zip(self.period.as_ref()).is_some_and(|(started, period)| started >= period.end)
    }
}
