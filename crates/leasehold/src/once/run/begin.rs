//! From a call to the start of its job: the lock, and the look-up.

use std::time::Duration;

use super::job::{LOG_TARGET, RETRY_INTERVAL};
use super::log::RunLog;
use super::past_run::PastRun;
use super::pending::PendingRun;
use super::turn::Turn;
use crate::api::guard::Guard;
use crate::api::mutex::Mutex;
use crate::clock::Instant;
use crate::once::schedule::Schedule;
use crate::store::drift;
use crate::types::{Error, ErrorKind, Result};

/// The key in a holder's metadata that names the slot which it runs.
#[doc(hidden)]
pub const SLOT_METADATA: &str = "leasehold.slot";

/// The result of [`Mutex::begin_once`].
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # let locks = leasehold::connect("memory:").await?;
/// use leasehold::once::{Begun, DAY, Schedule};
/// if let Begun::Due(guard, run) = locks.mutex("report").begin_once(&Schedule::every(DAY)?).await? {
///     let exit_code = 3; // of the job
///     run.finish(guard, exit_code).await?;
/// }
/// # Ok(()) }
/// ```
#[derive(Debug)]
#[must_use = "the job may have run already"]
#[doc(hidden)]
pub enum Begun {
    /// The lock is held, and the job has to run.
    Due(Guard, PendingRun),
    /// It has run, and the lock is released.
    Done(PastRun),
}

impl Mutex {
    /// The first half of [`run_once`](Self::run_once), for work that is no closure. [`PendingRun::finish`] is
    /// the second.
    ///
    /// # Errors
    /// As [`lock`](Self::lock) and [`Turn::check_since`]. With [`wait_for_store`](Self::wait_for_store), a look-up
    /// that meets an outage or loses the lock starts over while the wait lasts.
    ///
    /// # Cancel safety
    /// Dropping the future releases the lock.
    #[doc(hidden)]
    pub async fn begin_once(&self, schedule: &Schedule) -> Result<Begun> {
        self.lock_and_look_up(schedule).await.inspect_err(|error| self.warn_if_default_ended_wait(error))
    }

    async fn lock_and_look_up(&self, schedule: &Schedule) -> Result<Begun> {
        let called = self.clock().now();
        let deadline = self.options.max_wait.map_or(Instant::FAR, |wait| called.plus(wait));
        // The run's own timer enforces the limit, unless that is too short for any work to begin.
        let limit = self.options.max_hold.filter(|span| *span > drift(*span));
        let mut mutex = self.clone();
        if limit.is_some() {
            mutex = mutex.configure(|options| options.max_hold = None);
        }
        if let Some(key) = &schedule.key {
            let labelled = mutex.clone().metadata(SLOT_METADATA, key);
            // The user's metadata may leave no room.
            mutex = if labelled.record().is_ok() { labelled } else { mutex };
        }
        loop {
            let guard = Box::pin(lock(&mutex, schedule)).await?;
            let error = match Box::pin(Turn::check_since(schedule, &guard, called)).await {
                Ok(Turn::Pending(run)) => return Ok(due(schedule, guard, run, limit)),
                Ok(Turn::Done(past)) => return Ok(done(schedule, guard, past).await),
                Err(error) => error,
            };
            drop(guard);
            mutex = mutex.start_over(error, deadline).await?;
        }
    }

    /// Pauses after a failed look-up, and returns the mutex for the next attempt. Fails with `error` unless the call
    /// waits for the store, and has time left.
    async fn start_over(self, error: Error, deadline: Instant) -> Result<Self> {
        let rest = deadline.since(self.clock().now().plus(RETRY_INTERVAL));
        let may_pass =
            error.is_transient() || error.kind() == ErrorKind::Lost && self.options.max_hold.is_none();
        if !may_pass || !self.options.wait_for_store || rest.is_zero() {
            return Err(error);
        }
        self.clock().sleep(RETRY_INTERVAL).await;
        Ok(self.configure(|options| options.max_wait = options.max_wait.and(Some(rest))))
    }
}

/// The first half of [`Mutex::run_recorded`]. The job is overdue if no other run starts for `overdue_after`.
///
/// # Errors
/// As [`Mutex::run_recorded`].
///
/// # Cancel safety
/// Dropping the future releases the lock. The history may show an interrupted run.
pub async fn begin_recorded(mutex: &Mutex, overdue_after: Option<Duration>) -> Result<(Guard, RunLog)> {
    let called = mutex.clock().now();
    let deadline = mutex.options.max_wait.map_or(Instant::FAR, |wait| called.plus(wait));
    let mut attempt = mutex.clone();
    loop {
        let locked = Box::pin(attempt.lock_for_job()).await;
        let guard = locked.inspect_err(|error| mutex.warn_if_default_ended_wait(error))?;
        let error = match RunLog::start_since(&guard, called, overdue_after).await {
            Ok(log) => return Ok((guard, log)),
            Err(error) => error,
        };
        drop(guard);
        attempt = attempt.start_over(error, deadline).await?;
    }
}

async fn lock(mutex: &Mutex, schedule: &Schedule) -> Result<Guard> {
    let is_busy = |kind| matches!(kind, ErrorKind::Busy | ErrorKind::QueueFull);
    match (mutex.lock_for_job().await, &schedule.key) {
        (Err(busy), Some(key)) if is_busy(busy.kind()) && schedule.awaits_other_slots => {
            let record = mutex.show().await?.holder.and_then(|holder| holder.record);
            if record.is_some_and(|record| record.metadata.get(SLOT_METADATA) == Some(key)) {
                return Err(busy);
            }
            let unlimited = mutex.clone().configure(|options| {
                options.max_wait = None;
                options.max_queue = None;
            });
            unlimited.lock().await
        }
        (locked, _) => locked,
    }
}

fn due(schedule: &Schedule, mut guard: Guard, mut run: PendingRun, max_hold: Option<Duration>) -> Begun {
    guard.tick = run.tick();
    if let Some(warning) = schedule.eviction_warning(&guard.keeper().store().guarantees()) {
        tracing::warn!(target: LOG_TARGET, lock = %guard.name(), "{warning}, and then set allow_eviction");
    }
    guard.keeper().observer().last_success(guard.name(), run.log.as_ref().and_then(RunLog::last_success));
    if let Some(span) = max_hold {
        run.limit(&guard, span);
    }
    Begun::Due(guard, run)
}

async fn done(schedule: &Schedule, guard: Guard, past: PastRun) -> Begun {
    if past.is_in_future() {
        let when = past.when(schedule);
        tracing::warn!(target: LOG_TARGET, lock = %guard.name(), "the job is skipped: it ran {when}, which is in the future");
    }
    guard.keeper().observer().last_success(guard.name(), past.run.ended().filter(|_| past.run.code() == 0));
    // A loss is harmless, because nothing ran.
    let _ = guard.unlock().await;
    Begun::Done(past)
}
