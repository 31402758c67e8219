//! When a job becomes overdue: a pure function of its last run, its schedule and its pauses.

use std::time::{Duration, SystemTime};

use crate::once::format::card::Card;
use crate::once::format::history::{Entry, History, State};
use crate::once::format::orders::{Orders, Pause};
use crate::once::schedule::Schedule;

/// How long a run may take to start after its tick, unless half the time to the next tick is shorter.
const ALLOWANCE: Duration = Duration::from_secs(60);

/// The moment at which the job is overdue unless another run starts. `schedule` is that of the card.
pub(crate) fn overdue_at(
    history: &History,
    card: &Card,
    schedule: Option<&Schedule>,
    orders: &Orders,
) -> Option<SystemTime> {
    let (duty, served) = duty(history, card, schedule, orders)?;
    duty.deadline(served)
}

/// The first tick, or start of a period, that the job still owes a run for.
pub(crate) fn first_owed(
    history: &History,
    card: &Card,
    schedule: &Schedule,
    orders: &Orders,
) -> Option<SystemTime> {
    schedule.next_start(duty(history, card, Some(schedule), orders)?.1)
}

/// What is expected of the job, and up to when it has been served.
fn duty<'a>(
    history: &History,
    card: &Card,
    schedule: Option<&'a Schedule>,
    orders: &Orders,
) -> Option<(Duty<'a>, SystemTime)> {
    let last = history.runs().first().filter(|run| run.token.get() >= card.token);
    let duty = Duty {
        schedule,
        overdue_after: card.overdue_after,
        is_running: last.is_some_and(|run| run.state == State::Running),
    };
    let mut served = duty.served_until(card, last)?;
    // A pause excuses the starts that it has prevented. It excuses neither a hung run nor an earlier silence.
    if !duty.is_running {
        for pause in orders.pauses() {
            if duty.is_excused_by(&pause, served)? {
                served = served.max(pause.last_moment());
            }
        }
    }
    Some((duty, served))
}

/// How late a run may start, if its tick is `gap` before the next.
pub(crate) fn allowance(overdue_after: Option<Duration>, gap: Duration) -> Duration {
    overdue_after.unwrap_or(ALLOWANCE.min(gap / 2))
}

/// What is expected of a job. `served` is always a moment up to which it owes no run.
struct Duty<'a> {
    schedule: Option<&'a Schedule>,
    overdue_after: Option<Duration>,
    is_running: bool,
}

impl Duty<'_> {
    fn cron(&self) -> Option<&Schedule> {
        self.schedule.filter(|schedule| schedule.cron_line().is_some())
    }

    fn served_until(&self, card: &Card, last: Option<&Entry>) -> Option<SystemTime> {
        let by_run = match (last, self.cron()) {
            // A run that left no card, such as one by hand, serves the tick in which it started.
            (Some(run), Some(cron)) if run.token.get() > card.token => cron.tick_of(run.started),
            (Some(run), None) => Some(run.started),
            _ => None,
        };
        by_run.max(card.counts_for())
    }

    fn deadline(&self, served: SystemTime) -> Option<SystemTime> {
        if let Some(limit) = self.overdue_after
            && self.cron().is_none()
        {
            return served.checked_add(limit);
        }
        let start = self.schedule?.next_start(served)?;
        let end = self.schedule?.next_start(start)?;
        let length = end.duration_since(start).ok()?;
        let due = if self.cron().is_some() {
            start
        } else if self.is_running {
            served + length
        } else {
            // The scheduler may fire at any time of a period.
            end
        };
        due.checked_add(allowance(self.overdue_after, length))
    }

    /// When the scheduler will call next: at the next tick, or at the same time in the next period.
    fn next_call(&self, served: SystemTime) -> Option<SystemTime> {
        let period = self.schedule?.period_at(served)?;
        if self.cron().is_some() {
            return Some(period.end);
        }
        Some(served + period.end.duration_since(period.start).ok()?)
    }

    /// Whether the pause covers the deadline, or has met the next call.
    fn is_excused_by(&self, pause: &Pause, served: SystemTime) -> Option<bool> {
        let deadline = self.deadline(served)?;
        if (pause.since..pause.until).contains(&deadline) {
            return Some(true);
        }
        let Some(call) = self.next_call(served) else { return Some(false) };
        let latest_call = deadline.min(call + ALLOWANCE);
        Some(pause.since <= latest_call && call < pause.until)
    }
}
