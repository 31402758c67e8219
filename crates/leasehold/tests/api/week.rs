//! A job in virtual time.

use std::time::{Duration, SystemTime};

use leasehold::once::{Begun, JobStatus, Outcome, PendingRun, Schedule};
use leasehold::testing::World;
use leasehold::{Guard, Locks};

pub(crate) const SECOND: Duration = Duration::from_secs(1);
pub(crate) const HOUR: Duration = Duration::from_secs(3600);

pub(crate) fn cron(line: &str) -> Schedule {
    Schedule::cron_in(line, "UTC").unwrap()
}

/// The job `x`, from midnight before a Monday.
pub(crate) struct Week {
    pub(crate) world: World,
    pub(crate) locks: Locks,
    pub(crate) monday: SystemTime,
}

impl Week {
    pub(crate) async fn new() -> Self {
        let world = World::new();
        let locks = world.locks();
        let monday = cron("0 0 * * mon").period_at(locks.history("x").await.unwrap().read_at()).unwrap().end;
        let week = Self { world, locks, monday };
        week.go_to(Duration::ZERO).await;
        week
    }

    pub(crate) async fn go_to(&self, time: Duration) {
        let now = self.locks.history("x").await.unwrap().read_at();
        self.world.advance((self.monday + time).duration_since(now).unwrap_or_default()).await;
    }

    /// Whether a call at this time runs the job.
    pub(crate) async fn runs(&self, time: Duration, schedule: &Schedule, result: Result<(), ()>) -> bool {
        self.go_to(time).await;
        let call = Box::pin(self.locks.mutex("x").run_once(schedule, async |_| result));
        matches!(self.world.until(call).await.unwrap(), Outcome::Ran(_))
    }

    pub(crate) async fn start(&self, schedule: &Schedule) -> (Guard, PendingRun) {
        match self.locks.mutex("x").begin_once(schedule).await.unwrap() {
            Begun::Due(guard, run) => (guard, run),
            Begun::Done(past) => panic!("{past:?}"),
        }
    }

    pub(crate) async fn job(&self, time: Duration) -> JobStatus {
        self.go_to(time).await;
        self.locks.jobs().await.unwrap().jobs.remove(0)
    }
}
