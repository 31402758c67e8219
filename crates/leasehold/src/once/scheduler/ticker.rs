//! Sleeping from one tick to the next by the store's clock, and keeping the job declared meanwhile.

use std::ops::Range;
use std::time::{Duration, SystemTime};

use crate::api::locks::Locks;
use crate::api::mutex::Mutex;
use crate::clock::Instant;
use crate::once::format::card::Card;
use crate::once::manage::declare::Existing;
use crate::once::run::job::LOG_TARGET;
use crate::once::run::store_time::StoreTime;
use crate::once::run::turn::check_usable;
use crate::once::schedule::Schedule;
use crate::store::note::Reading;
use crate::types::{CARD_KIND, Error, ErrorKind, Name, Result};

/// How long a step of the store's clock, or the loss of the job's declaration, can go unnoticed between two ticks.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);
/// A tick needs a more recent look at that clock. If it had stepped back, the call would hold the lock for as long.
const MAX_AGE_AT_TICK: Duration = Duration::from_secs(1);
/// The pause between attempts to reach a store that is down at the start.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A tick that has come.
pub(super) struct DueTick {
    pub(super) time: SystemTime,
    pub(super) until_next: Duration,
}

pub(super) struct Ticker {
    locks: Locks,
    name: Name,
    schedule: Schedule,
    started: Instant,
    /// `None` until the store has answered. This host's clock is no substitute: a call holds the lock while it waits
    /// for its tick, so a host that is an hour ahead would block the others for an hour.
    time: Option<StoreTime>,
    /// When the last attempt to read it ended, and when the next is due.
    refreshed: Instant,
    refresh_at: Instant,
    is_declared: bool,
    /// The failed attempts to declare the job.
    failures: u64,
    /// The latest tick that needs no call.
    served: Option<SystemTime>,
}

impl Ticker {
    /// Fails if the job could never run. A store that is down is no such reason.
    pub(super) async fn start(mutex: &Mutex, name: Name, schedule: &Schedule) -> Result<Self> {
        let started = mutex.clock().now();
        let mut ticker = Self {
            locks: Locks::on(mutex.keeper.clone()),
            name,
            schedule: schedule.clone(),
            started,
            time: None,
            refreshed: started,
            refresh_at: started,
            is_declared: false,
            failures: 0,
            served: None,
        };
        let declared = async {
            let card = ticker.read_card().await?;
            // Only now does a store that connects on first use know its limits.
            let guarantees = ticker.locks.guarantees();
            mutex.options.terms(&ticker.name, &guarantees).map_err(|error| mutex.with_context(error))?;
            check_usable(schedule, &guarantees).map_err(|error| mutex.with_context(error))?;
            ticker.declare(&card).await
        };
        match declared.await {
            Err(error) if !may_pass(&error) => return Err(error),
            result => ticker.plan_refresh(result),
        }
        Ok(ticker)
    }

    /// Waits for a tick that it has not returned before. Of several that have passed, it returns only the latest.
    pub(super) async fn next(&mut self) -> DueTick {
        let clock = self.locks.clock().clone();
        loop {
            let (now, mut wake_at) = (clock.now(), self.refresh_at);
            if let Some(time) = self.time
                && let Some(period) = self.schedule.period_at(time.at(now))
            {
                let until_next = period.end.duration_since(time.at(now)).unwrap_or_default();
                if self.served.is_none() {
                    // No catching up, but a tick that came while the store was down is still due.
                    self.served = self.schedule.period_start_at(time.at(self.started));
                }
                if self.served < Some(period.start) && now.since(self.refreshed) > MAX_AGE_AT_TICK {
                    self.refresh_at = now;
                } else if take(&mut self.served, &period) {
                    return DueTick { time: period.start, until_next };
                }
                wake_at = wake_at.min(now.plus(until_next));
            }
            if now < self.refresh_at {
                clock.sleep_until(wake_at).await;
                continue;
            }
            let result = self.refresh().await;
            self.plan_refresh(result);
        }
    }

    async fn refresh(&mut self) -> Result<()> {
        let card = self.read_card().await?;
        self.declare(&card).await
    }

    /// Reads the job's card, and with it the time.
    async fn read_card(&mut self) -> Result<Reading> {
        let sent = self.locks.clock().now();
        let card = self.locks.reading(CARD_KIND, &self.name).await?;
        self.time = Some(StoreTime::new(card.now, sent, self.locks.clock().read()));
        Ok(card)
    }

    /// Stores the schedule. Later it only restores a lost one, or an old replica would undo a rollout's new schedule.
    async fn declare(&mut self, card: &Reading) -> Result<()> {
        let has_schedule = card.record().and_then(Card::decode).is_some_and(|card| card.schedule.is_some());
        if self.is_declared && has_schedule {
            return Ok(());
        }
        let existing = if self.is_declared { Existing::Keep } else { Existing::Replace };
        Box::pin(self.locks.declare(self.name.clone(), &self.schedule, existing)).await?;
        self.is_declared = true;
        Ok(())
    }

    fn plan_refresh(&mut self, last: Result<()>) {
        let mut pause = REFRESH_INTERVAL;
        // Once the job is declared, its ticks report the store's errors.
        if let Err(error) = last
            && !self.is_declared
        {
            self.failures += 1;
            if self.failures.is_power_of_two() {
                tracing::warn!(target: LOG_TARGET, lock = %self.name, %error, "could not declare the job, trying again");
            }
            if self.time.is_none() || may_pass(&error) {
                pause = RETRY_INTERVAL;
            }
        }
        self.refreshed = self.locks.clock().now();
        self.refresh_at = self.refreshed.plus(pause);
    }
}

/// `Busy` means that other replicas were declaring the job too.
fn may_pass(error: &Error) -> bool {
    error.is_transient() || error.kind() == ErrorKind::Busy
}

/// Whether the tick of the current period is due. If so, it counts as served from now on.
fn take(served: &mut Option<SystemTime>, period: &Range<SystemTime>) -> bool {
    let is_due = *served < Some(period.start);
    // A clock that was a year ahead must not silence the job for a year. But a new reading may be just before the
    // tick that was served, which is not due again.
    let was_set_back = *served > Some(period.end);
    if is_due || was_set_back {
        *served = Some(period.start);
    }
    is_due
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;

    #[test]
    fn tick_is_due_once_unless_the_clock_is_set_far_back() {
        let at = |minute: u64| UNIX_EPOCH + Duration::from_mins(minute);
        for (what, readings, due) in [
            ("each tick", &[5, 6, 6, 7][..], &[6, 7][..]),
            ("only the latest", &[9, 9, 10], &[9, 10]),
            ("a reading just before the served tick", &[6, 5, 6, 7], &[6, 7]),
            ("a clock that was far ahead", &[900, 6, 7], &[900, 7]),
        ] {
            let mut served = Some(at(5));
            let found = readings.iter().copied().filter(|now| take(&mut served, &(at(*now)..at(now + 1))));
            assert_eq!(found.collect::<Vec<_>>(), due, "{what}");
        }
    }
}
