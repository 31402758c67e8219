//! The earlier run for which a call is skipped.

use std::ops::Range;
use std::time::SystemTime;

use super::job::LOG_TARGET;
use crate::once::format::orders::Pause;
use crate::once::format::record::Run;
use crate::once::schedule::Schedule;
use crate::types::{Error, ErrorKind, Result};

/// The earlier run that makes a new one unnecessary.
///
/// ```
/// # use leasehold::once::{DAY, Outcome, Schedule};
/// # let locks = leasehold::blocking::connect("memory:")?;
/// let (import, file) = (locks.mutex("import"), Schedule::every(DAY)?.slot("orders-17.csv")?);
/// let _ = import.run_once(&file, |_held| Err::<(), _>("no disk"))?;
/// let Outcome::Skipped(past) = import.run_once(&file, |_held| Ok::<_, ()>(()))? else { panic!() };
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
    pub(crate) fn new(schedule: &Schedule, run: Run, now: SystemTime) -> Self {
        // A host that is a little ahead has not run in the future.
        let now = run.started().filter(|at| *at <= now + schedule.window).map_or(now, |at| at.max(now));
        Self { run, period: schedule.period_at(now).filter(|_| schedule.key.is_none()) }
    }

    /// For a caller that goes on as if the work were done: fails if the run did not succeed, and logs a pause.
    pub(crate) fn accept(&self) -> Result<()> {
        let run = &self.run;
        if let Some(pause) = self.pause() {
            tracing::info!(target: LOG_TARGET, lock = %run.name(), "the job did not run: it was {pause}");
        }
        if run.code() == 0 {
            return Ok(());
        }
        let (end, advice) = if run.may_have_finished() {
            let end = format!("failed with code {}, but may have finished", run.code());
            (end, "check its work; `leasehold jobs clear` or clear_runs lets it run again")
        } else if run.was_stopped() {
            ("was stopped".into(), "`leasehold jobs clear` or clear_runs lets it run again")
        } else {
            (format!("failed with code {}", run.code()), "retry_failed runs it again")
        };
        let host = run.host().escape_debug();
        let work = run.slot().map_or("the job".into(), |key| format!("the slot {key:?}"));
        let what = format!("{work} is not done: its run on {host} {end}");
        Err(Error::new(ErrorKind::RunFailed, what).for_name(run.name()).advise(advice))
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
