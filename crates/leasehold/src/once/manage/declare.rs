//! Storing a job's schedule without a run.

use std::time::Duration;

use crate::api::locks::Locks;
use crate::clock::task::shielded;
use crate::once::format::card::Card;
use crate::once::format::record::millis;
use crate::once::run::log::retention;
use crate::once::schedule::Schedule;
use crate::store::note;
use crate::types::{CARD_KIND, Error, ErrorKind, HISTORY_KIND, KEPT_UNTIL, Name, Result};

/// Bounds the attempts while runs and other declarations keep replacing the card.
const MAX_SWAPS: usize = 20;

/// What a declaration does to a schedule that is already stored.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Existing {
    Replace,
    Keep,
}

impl Locks {
    /// Stores the schedule of the job `name` without running it, so that the job is listed and watched from now on.
    /// Returns whether that changes its schedule, or its [`overdue_after`](Schedule::overdue_after).
    ///
    /// With a new schedule, the job can become overdue only for a later tick. Declaring the same one again moves no
    /// deadline, so a service can do that at each start. A declaration repeats no tick, clears no failure and ends no
    /// pause. The next run stores its own schedule.
    ///
    /// ```
    /// # use leasehold::once::{JobState, Schedule};
    /// let locks = leasehold::blocking::connect("memory:")?;
    /// locks.declare_job("report", &Schedule::cron("0 3 * * *")?.time_zone("UTC")?)?;
    /// assert_eq!(locks.job("report")?.unwrap().state, JobState::Ok);
    /// # Ok::<(), leasehold::Error>(())
    /// ```
    ///
    /// # Errors
    /// `Invalid` for an invalid name, a slot, a period that the store cannot keep a record for, or a
    /// [cron line](Schedule::cron) that lacks the job's zone; `Busy` if others
    /// keep changing the schedule; or any store error.
    ///
    /// # Cancel safety
    /// The schedule may or may not be stored.
    ///
    /// # Round trips
    /// Three, or four if the job has run. It takes no lock.
    pub async fn declare_job(&self, name: impl AsRef<[u8]>, schedule: &Schedule) -> Result<bool> {
        self.declare(Name::new(name)?, schedule, Existing::Replace).await
    }

    pub(crate) async fn declare(&self, name: Name, schedule: &Schedule, existing: Existing) -> Result<bool> {
        if schedule.key.is_some() {
            return Err(Error::invalid("a slot has no ticks, so it cannot be declared").for_name(&name));
        }
        for _ in 0..MAX_SWAPS {
            let reading = self.reading(CARD_KIND, &name).await?;
            let earlier = reading.record().and_then(Card::decode).unwrap_or_default();
            if existing == Existing::Keep && earlier.schedule.is_some() {
                return Ok(false);
            }
            // Only now does a store that connects on first use know its limits.
            schedule.check_fits(&self.guarantees()).map_err(|error| error.for_name(&name))?;
            let now = self.time_of(&reading);
            earlier.check_zone(schedule, now).map_err(|error| error.for_name(&name))?;
            let keep = retention(schedule.two_periods(now), schedule.overdue_after);
            let keep = keep.min(self.guarantees().most_note_ttl());

            let is_new =
                !earlier.has_schedule(schedule, now) || earlier.overdue_after != schedule.overdue_after;
            let record = earlier.declared(schedule, now).encode(now + keep);

            // A run that starts now adds the kind of its records to the card. Overwriting that could repeat its tick.
            let store = &**self.keeper().store();
            if shielded(note::swap(store, CARD_KIND, &name, reading.id(), &record, keep)).await?.is_some() {
                self.keep_history(&name, keep).await?;
                return Ok(is_new);
            }
        }
        let error = Error::new(
            ErrorKind::Busy,
            "the job's schedule could not be replaced, because it keeps changing",
        );
        Err(error.for_name(&name).advise("declare it again, or let its next run store the schedule"))
    }

    /// Lets the history last as long as the card. That of a daily job that becomes a yearly one would expire first.
    async fn keep_history(&self, name: &Name, keep: Duration) -> Result<()> {
        let reading = self.reading(HISTORY_KIND, name).await?;
        let Some(mut record) = reading.record().filter(|_| !reading.is_damaged).cloned() else {
            return Ok(());
        };
        if let Some(deadline) = record.metadata.get_mut(KEPT_UNTIL) {
            *deadline = millis(self.time_of(&reading) + keep).to_string();
        }
        // If a run comes first, it has just renewed the history.
        let store = &**self.keeper().store();
        shielded(note::swap(store, HISTORY_KIND, name, reading.id(), &record, keep)).await.map(drop)
    }
}
