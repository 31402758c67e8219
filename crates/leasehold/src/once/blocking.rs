//! The blocking versions of running once.

use std::time::Duration;

use super::format::history::{Entry, History};
use super::format::orders::Pause;
use super::format::record::Run;
use super::manage::fleet::JobList;
use super::rules::status::JobStatus;
use super::run::begin::{Begun, begin_recorded};
use super::run::{Outcome, finish, finish_recorded};
use super::schedule::Schedule;
use crate::api::blocking::{Guard, Locks, Mutex, block_on};
use crate::types::Result;

impl Mutex {
    /// Waits for the lock, and runs `work` unless it has run in this period. A thread cannot be cancelled, so
    /// long-running work should call [`Guard::check`] between steps.
    ///
    /// # Errors
    /// As [`Mutex::run_once`](crate::Mutex::run_once).
    pub fn run_once<T, E>(
        &self,
        schedule: &Schedule,
        work: impl FnOnce(&Guard) -> Result<T, E>,
    ) -> Result<Outcome<Result<T, E>>> {
        let (guard, run) = match block_on(self.0.begin_once(schedule))? {
            Begun::Due(guard, run) => (Guard(guard), run),
            Begun::Done(past) => return Ok(Outcome::Skipped(past)),
        };
        let result = guard.attend(work);
        self.0.warn_if_default_ended_run(&guard.0);
        block_on(finish(guard.0, run, result))
    }

    /// Like [`run`](Self::run), and adds the run to the lock's [history](Locks::history).
    ///
    /// # Errors
    /// As [`Mutex::run_recorded`](crate::Mutex::run_recorded).
    pub fn run_recorded<T, E>(&self, work: impl FnOnce(&Guard) -> Result<T, E>) -> Result<Result<T, E>> {
        let (guard, log) = block_on(begin_recorded(&self.0, None))?;
        let guard = Guard(guard);
        let result = guard.attend(work);
        block_on(finish_recorded(&self.0, guard.0, log, result))
    }
}

impl Locks {
    /// Lists all jobs with their states.
    ///
    /// # Errors
    /// As [`Locks::jobs`](crate::Locks::jobs).
    #[inline]
    pub fn jobs(&self) -> Result<JobList> {
        block_on(self.0.jobs())
    }

    /// Lists the jobs whose names start with `prefix`; with `scan`, from all notes instead of an index.
    ///
    /// # Errors
    /// As [`Locks::find_jobs`](crate::Locks::find_jobs).
    #[inline]
    pub fn find_jobs(&self, prefix: &[u8], scan: bool) -> Result<JobList> {
        block_on(self.0.find_jobs(prefix, scan))
    }

    /// The state of the job `name`, if the store knows it.
    ///
    /// # Errors
    /// As [`Locks::job`](crate::Locks::job).
    pub fn job(&self, name: impl AsRef<[u8]>) -> Result<Option<JobStatus>> {
        block_on(self.0.job(name))
    }

    /// Stores the schedule of the job `name` without running it. Returns whether that schedule is new to it.
    ///
    /// # Errors
    /// As [`Locks::declare_job`](crate::Locks::declare_job).
    pub fn declare_job(&self, name: impl AsRef<[u8]>, schedule: &Schedule) -> Result<bool> {
        block_on(self.0.declare_job(name, schedule))
    }

    /// Lets the job `name` start no run for `span`.
    ///
    /// # Errors
    /// As [`Locks::pause_job`](crate::Locks::pause_job).
    pub fn pause_job(&self, name: impl AsRef<[u8]>, span: Duration, reason: &str) -> Result<Pause> {
        block_on(self.0.pause_job(name, span, reason))
    }

    /// Ends the pause of the job `name`. Returns whether it had one.
    ///
    /// # Errors
    /// As [`Locks::resume_job`](crate::Locks::resume_job).
    pub fn resume_job(&self, name: impl AsRef<[u8]>) -> Result<bool> {
        block_on(self.0.resume_job(name))
    }

    /// Takes the lock from the run of the job `name`, so that no host repeats it. The work has stopped only if the
    /// returned run [has reported its end](Entry::has_reported_end).
    ///
    /// # Errors
    /// As [`Locks::stop_job`](crate::Locks::stop_job).
    pub fn stop_job(&self, name: impl AsRef<[u8]>, reason: &str) -> Result<Option<Entry>> {
        block_on(self.0.stop_job(name, reason))
    }

    /// Retires the job `name`. Returns whether the store knew it.
    ///
    /// # Errors
    /// As [`Locks::forget_job`](crate::Locks::forget_job).
    pub fn forget_job(&self, name: impl AsRef<[u8]>) -> Result<bool> {
        block_on(self.0.forget_job(name))
    }

    /// Reads the last runs of the job `name`.
    ///
    /// # Errors
    /// As [`Locks::history`](crate::Locks::history).
    pub fn history(&self, name: impl AsRef<[u8]>) -> Result<History> {
        block_on(self.0.history(name))
    }

    /// Lists the recorded runs of all jobs that run once.
    ///
    /// # Errors
    /// As [`Locks::recorded_runs`](crate::Locks::recorded_runs).
    #[inline]
    pub fn recorded_runs(&self) -> Result<Vec<Run>> {
        block_on(self.0.recorded_runs())
    }

    /// Deletes the records of the job `name`, or only that of one slot. Returns the number of runs.
    ///
    /// # Errors
    /// As [`Locks::clear_runs`](crate::Locks::clear_runs).
    pub fn clear_runs(&self, name: impl AsRef<[u8]>, slot: Option<&str>) -> Result<usize> {
        block_on(self.0.clear_runs(name, slot))
    }
}
