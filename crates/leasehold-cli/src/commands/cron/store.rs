//! What the runner asks the store, over one connection for all jobs. It takes no lock.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use leasehold::admin::{LockView, Severity};
use leasehold::clock::{self, Instant};
use leasehold::internal::StoreTime;
use leasehold::once::{Outlook, State, TickState};
use leasehold::store::Name;
use leasehold::{Connector, Error, ErrorKind, Locks, Result};

use super::agenda::{Progress, Sight, Starts};
use super::job::Job;
use super::output::Log;
use crate::lock::connect::connect;
use crate::once;
use crate::output::text::{self, escaped};

const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// A difference between the clocks that is worth a line in the log.
const NOTABLE_SKEW: Duration = Duration::from_secs(2);

#[derive(Clone, Debug)]
pub(super) struct Store {
    locks: Locks,
    /// The last reading of its clock. `None` if it has no clock of its own.
    time: Arc<Mutex<Option<StoreTime>>>,
}

impl Store {
    /// Connects and reads the time at the lock `name`, however long the store is down.
    pub(super) async fn open(url: &str, name: &Name, was_down: &AtomicBool, log: &Log) -> Result<Self> {
        let (sender, warnings) = std::sync::mpsc::channel();
        let connector = Connector::new(url).setup_warnings(sender);
        let report = |down: &str| {
            was_down.store(true, Relaxed);
            log.line(down);
        };
        let locks = connect(connector, Some(Instant::FAR), report).await?;
        for warning in warnings.try_iter() {
            if warning.severity == Severity::Failure {
                return Err(Error::new(ErrorKind::Rejected, warning.found));
            }
            log.line(&format!("warning: {}; {}", escaped(&warning.found), warning.meaning));
        }
        let store = Self { locks, time: Arc::default() };
        let mut is_reported = false;
        while let Err(error) = store.show(name).await {
            if !error.is_transient() {
                return Err(error);
            }
            if !std::mem::replace(&mut is_reported, true) {
                report(&format!("waiting for the store: {}", text::cause(&error)));
            }
            clock::sleep(RETRY_INTERVAL).await;
        }
        store.report_skew(log);
        Ok(store)
    }

    fn report_skew(&self, log: &Log) {
        let (skew, side) = match (UNIX_EPOCH + clock::wall()).duration_since(self.now()) {
            Ok(lead) => (lead, "ahead of"),
            Err(lag) => (lag.duration(), "behind"),
        };
        if skew >= NOTABLE_SKEW {
            let skew = text::brief(skew);
            log.line(&format!(
                "warning: this host's clock is {skew} {side} the store's; jobs are scheduled by the store's clock"
            ));
        }
    }

    /// The time by the store's clock where it has one.
    pub(super) fn now(&self) -> SystemTime {
        match *self.time.lock().unwrap_or_else(PoisonError::into_inner) {
            Some(time) => time.at(clock::now()),
            None => UNIX_EPOCH + clock::wall(),
        }
    }

    /// Reads a lock, and with it the time.
    pub(super) async fn show(&self, name: &Name) -> Result<LockView> {
        let sent = clock::now();
        let view = self.locks.show(name.as_bytes()).await?;
        let stamp = view.now_unix_micros.map(Duration::from_micros);
        *self.time.lock().unwrap_or_else(PoisonError::into_inner) =
            stamp.is_some().then(|| StoreTime::new(stamp, sent, clock::read()));
        Ok(view)
    }

    /// Stores the job's schedule.
    pub(super) async fn declare(&self, job: &Job) -> Result<()> {
        self.locks.declare_job(job.name.as_bytes(), &job.schedule).await.map(drop)
    }

    /// Stores the job's schedule unless it has one, and returns whether it did.
    pub(super) async fn declare_if_missing(&self, job: &Job) -> Result<bool> {
        leasehold::internal::declare_if_missing(&self.locks, &job.name, &job.schedule).await
    }

    /// Fails if a call would be refused.
    async fn outlook(&self, job: &Job, tick: SystemTime) -> Result<Outlook> {
        let mut outlook = self.locks.outlook(job.name.as_bytes(), &job.schedule, tick).await?;
        outlook.refusal.take().map_or(Ok(outlook), Err)
    }

    /// Tells how far `tick` has got.
    pub(super) async fn survey(&self, job: &Job, tick: SystemTime) -> Result<Progress> {
        Ok(match self.outlook(job, tick).await?.state {
            TickState::Settled(_) => Progress::Settled,
            TickState::Unfinished => Progress::Unfinished,
            TickState::Owed { since } => Progress::Owed { since },
            TickState::Undeclared => Progress::Undeclared,
        })
    }

    /// Counts the runs without a result that the history has from `tick` to the next.
    async fn look_at_unfinished(&self, job: &Job, tick: SystemTime) -> Result<Sight> {
        let history = Box::pin(self.locks.history(job.name.as_bytes())).await?;
        // Another runner has taken the lock since it was seen to be free.
        if history.runs().first().is_some_and(|run| run.state == State::Running) {
            return Ok(Sight::Held("a run that has just begun".into()));
        }
        let period = job.period_at(tick);
        let runs = history.runs().iter().filter(|run| !matches!(run.state, State::Succeeded | State::Failed));
        Ok(Sight::Abandoned(Starts::of(
            runs.map(|run| run.started).filter(|started| period.contains(started)),
        )))
    }

    pub(super) async fn look(&self, job: &Job, tick: SystemTime) -> Result<Sight> {
        // The lock comes first: a run that has released it has left its record.
        let view = self.show(&job.name).await?;
        if let Some(holder) = &view.holder {
            return Ok(Sight::Held(text::holder_with_label(&holder.without_value())));
        }
        if view.grace_left.is_some() {
            self.locks.start_grace(&job.name).await?;
            return Ok(Sight::InGrace);
        }
        let outlook = self.outlook(job, tick).await?;
        let past = match outlook.state {
            TickState::Settled(past) => past,
            TickState::Unfinished => return self.look_at_unfinished(job, tick).await,
            TickState::Owed { .. } | TickState::Undeclared => return Ok(Sight::Free),
        };
        let message = match past.pause() {
            Some(pause) => format!("{} did not run: it was {pause}", job.name),
            None if past.run.was_stopped() => format!(
                "{} already ran {} and was stopped; this runner waits for the next tick, even after `leasehold jobs clear`",
                job.name,
                past.when(&job.schedule)
            ),
            None if past.run.may_have_finished() && !past.is_in_future() => {
                format!(
                    "{}; {}",
                    once::summary(&past, &job.schedule),
                    once::unconfirmed_in_crontab(&job.name)
                )
            }
            // Unlike with `run`, adding the option does not repeat this tick.
            None if past.run.code() != 0 && !past.is_in_future() => format!(
                "{}; to let other hosts retry future failures, add --retry-failed to its \"# leasehold:\" comment",
                once::summary(&past, &job.schedule)
            ),
            None => once::message(&past, &job.schedule),
        };
        // Otherwise the call warns.
        let warning = outlook.disagreement.map(|warning| format!("; warning: {warning}"));
        Ok(Sight::Settled(message + &warning.unwrap_or_default()))
    }
}
