//! A loop that runs a job at each tick. It only decides when to call: whether the job runs is decided under the lock.

mod ticker;

use std::any::Any;
use std::fmt::Display;
use std::pin::pin;
use std::time::SystemTime;

use leasehold_macros::owned_future;

use super::run::begin::Begun;
use super::run::job::LOG_TARGET;
use super::run::pending::PendingRun;
use super::run::turn::check_exclusive;
use super::run::{Outcome, finish};
use super::schedule::Schedule;
use crate::api::guard::Guard;
use crate::api::mutex::Mutex;
use crate::api::run::unless;
use crate::clock::task::catching_panic;
use crate::types::{Error, ErrorKind, Name, Result};
use ticker::{DueTick, Ticker};

/// What became of one call. The job's error or panic is text.
pub type TickOutcome = Result<Outcome<Result<(), String>>>;

impl Mutex {
    /// Runs `work` at each tick of `schedule` until `shutdown` resolves. Call it on every replica: one of them runs
    /// each tick, and another takes over if that one crashes. With [`Schedule::every`], a tick is the start of a period.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> anyhow::Result<()> {
    /// # use std::time::Duration;
    /// # use leasehold::once::Schedule;
    /// # async fn send_report() -> anyhow::Result<()> { Ok(()) }
    /// # let locks = leasehold::connect("memory:").await?;
    /// # let shutdown = locks.clock().sleep(Duration::from_millis(10));
    /// let schedule = Schedule::cron("*/5 * * * *")?.time_zone("Europe/Berlin")?;
    /// let job = locks.mutex("report").max_hold(Duration::from_secs(4 * 60));
    /// job.run_on_schedule(&schedule, shutdown, async |_held| send_report().await).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// Each tick is a call of [`run_once`](Self::run_once) with a new clone of `work`, so share state by reference or in
    /// an `Arc`. The call waits for the lock and for the store until the next tick, or for a shorter
    /// [`max_wait`](Self::max_wait). Ticks from before the start are not caught up, and after a slow run only the
    /// latest tick runs. They follow the store's clock where it has one. Without [`max_hold`](Self::max_hold), a run
    /// that hangs blocks every replica.
    ///
    /// An error or a panic of `work` is a failed run. The replica that ran it logs that with `tracing`, and the loop
    /// goes on. If the lock is lost, `work` is dropped at its next await, and a replica that is waiting repeats the tick.
    ///
    /// `shutdown` ends a sleep or a wait at once, but lets a running job finish.
    ///
    /// The job is [declared](crate::Locks::declare_job) as soon as the store answers, so
    /// [`Locks::jobs`](crate::Locks::jobs) shows it as overdue if no replica runs it.
    ///
    /// # Errors
    /// Only at the start: `Invalid` for an invalid name or TTL, a [slot](Schedule::slot), or a job that
    /// [`run_once`](Self::run_once) would refuse; `Rejected` if the store refuses the client. A store that is down is no
    /// error. What it refuses after it has come back is logged.
    ///
    /// # Cancel safety
    /// Dropping the future drops a running job, which is then not recorded, so another replica may repeat it. Use
    /// `shutdown` instead, and await the future before the process exits.
    ///
    /// # Round trips
    /// About five at the start, one more than [`run_once`](Self::run_once) at each tick, and one a minute in between.
    pub fn run_on_schedule<E: Display>(
        &self,
        schedule: &Schedule,
        shutdown: impl Future,
        work: impl AsyncFnOnce(&Guard) -> Result<(), E> + Clone,
    ) -> owned_future!(Result<()>) {
        let (mutex, schedule, work) = (self.owned(), schedule.clone(), Box::new(work));
        async move {
            let (name, schedule) = (&mutex.name()?.clone(), &schedule);
            let on_call = |tick| move |outcome| log(name, &schedule.local_time(tick), outcome);
            Box::pin(run_ticks(&mutex, schedule, shutdown, work, on_call)).await
        }
    }
}

/// [`Mutex::run_on_schedule`] without its log. `on_call` is told of each tick, and returns the receiver of its outcome.
///
/// # Errors
/// As [`Mutex::run_on_schedule`].
///
/// # Cancel safety
/// As [`Mutex::run_on_schedule`].
pub async fn run_ticks<E: Display, R: FnOnce(TickOutcome)>(
    mutex: &Mutex,
    schedule: &Schedule,
    shutdown: impl Future,
    work: Box<impl AsyncFnOnce(&Guard) -> Result<(), E> + Clone>,
    mut on_call: impl FnMut(SystemTime) -> R,
) -> Result<()> {
    let name = mutex.name()?.clone();
    check(mutex, schedule).map_err(|error| error.for_name(&name))?;
    let mut shutdown = pin!(async { drop(shutdown.await) });
    let Ok(ticker) = unless(&mut shutdown, Box::pin(Ticker::start(mutex, name, schedule))).await else {
        return Ok(());
    };
    let mut ticker = ticker?;
    while let Ok(tick) = unless(&mut shutdown, Box::pin(ticker.next())).await {
        let report = on_call(tick.time);
        let Ok(begun) = unless(&mut shutdown, Box::pin(begin(mutex, schedule, &tick))).await else { break };
        match begun {
            Ok(Begun::Due(guard, run)) => {
                let mut running = Box::pin(run_job(mutex, guard, run, work.clone()));
                let Ok(outcome) = unless(&mut shutdown, &mut running).await else {
                    report(running.await);
                    break;
                };
                report(outcome);
            }
            Ok(Begun::Done(past)) => report(Ok(Outcome::Skipped(past))),
            Err(error) => report(Err(error)),
        }
    }
    // The claim must be out of the queue before the process exits, or it could still be handed the lock.
    mutex.finish_releases().await;
    Ok(())
}

/// The mistakes that show without the store.
fn check(mutex: &Mutex, schedule: &Schedule) -> Result<()> {
    if schedule.key.is_some() {
        return Err(
            Error::invalid("a slot has no ticks, so it cannot run on a schedule").advise("use run_once")
        );
    }
    check_exclusive(mutex.mode)?;
    mutex.record().map(drop)
}

async fn begin(mutex: &Mutex, schedule: &Schedule, tick: &DueTick) -> Result<Begun> {
    let mut mutex = mutex.clone().wait_for_store(true);
    if mutex.options.max_wait.is_none_or(|limit| limit > tick.until_next) {
        mutex = mutex.max_wait(tick.until_next);
    }
    // Otherwise a call at the end of a slow run could count for the coming tick.
    let mut schedule = schedule.clone();
    schedule.named_tick = Some(tick.time);
    mutex.begin_once(&schedule).await
}

async fn run_job<E: Display>(
    mutex: &Mutex,
    guard: Guard,
    run: PendingRun,
    work: Box<impl AsyncFnOnce(&Guard) -> Result<(), E>>,
) -> TickOutcome {
    let working = async {
        let job = async { (*work)(&guard).await.map_err(|error| format!("{error:#}")) };
        // An uncaught panic would leave no record, and so also end the loop of each replica that takes over.
        catching_panic(Box::pin(job)).await.unwrap_or_else(|panic| Err(describe_panic(&*panic)))
    };
    let result = guard.attend(unless(guard.lost(), Box::pin(working))).await;
    mutex.warn_if_default_ended_run(&guard);
    Box::pin(finish(guard, run, result)).await
}

fn describe_panic(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref::<&str>().copied());
    text.map_or("it panicked".into(), |text| format!("it panicked: {text}"))
}

fn log(name: &Name, tick: &str, outcome: TickOutcome) {
    if let Ok(Outcome::Ran(Err(error)) | Outcome::Unrecorded(Err(error), _)) = &outcome {
        tracing::error!(target: LOG_TARGET, lock = %name, tick, %error, "the job failed");
    }
    match outcome {
        Ok(Outcome::Ran(_)) => {}
        // This logs a pause. A failure has been logged by the replica that ran the job.
        Ok(Outcome::Skipped(past)) => drop(past.accept()),
        Ok(Outcome::Unrecorded(_, error)) => {
            tracing::warn!(target: LOG_TARGET, lock = %name, tick, %error, "the run was not recorded, and may be repeated");
        }
        Err(error) if matches!(error.kind(), ErrorKind::Busy | ErrorKind::QueueFull) => {
            tracing::info!(target: LOG_TARGET, lock = %name, tick, %error, "the job's lock stayed busy");
        }
        Err(error) => {
            tracing::error!(target: LOG_TARGET, lock = %name, tick, %error, "this replica could not complete the tick");
        }
    }
}
