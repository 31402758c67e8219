//! The state of a job: a pure function of its history, its schedule, its pauses and the time.

use std::fmt;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize, Serializer};
use serde_json::json;

use super::deadline::{first_owed, overdue_at};
use crate::once::format::card::Card;
use crate::once::format::history::{History, State};
use crate::once::format::orders::{Orders, Pause};
use crate::once::format::record::{from_millis, millis};
use crate::once::schedule::Schedule;
use crate::once::schedule::period::DAY;
use crate::types::Name;

/// Long enough that a weekly mistake stays in sight.
const OFF_SCHEDULE_SHOWN: Duration = DAY.saturating_mul(8);
/// How far in the future a run or a declaration may be dated. On some stores, each host uses its own clock.
const MAX_CLOCK_LEAD: Duration = Duration::from_secs(3600);

/// How a job is doing. The order puts trouble first.
///
/// ```
/// assert!(leasehold::once::JobState::Overdue.is_trouble());
/// ```
#[derive(Clone, Copy, Debug, Hash, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum JobState {
    /// Its last run did not succeed, and the next is not overdue.
    Failed,
    /// A tick has passed without a start, perhaps because the last run still works. Or the last run started more than
    /// an hour in the future, so that missed ticks cannot be detected. The same goes for a declaration on a clock that
    /// was so far ahead: declaring the job again does not clear that, but its next scheduled run does.
    Overdue,
    /// A pause is in force, whatever else is true.
    Paused,
    /// A run holds the lock, and is in time.
    Running,
    /// None of the others.
    Ok,
}

impl JobState {
    /// Whether it is failed or overdue. Monitor [`JobStatus::is_trouble`] instead, which also knows of a failed job
    /// whose next attempt is running.
    pub fn is_trouble(self) -> bool {
        matches!(self, Self::Failed | Self::Overdue)
    }

    /// The name in lower case.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Failed => "failed",
            Self::Overdue => "overdue",
            Self::Paused => "paused",
            Self::Running => "running",
            Self::Ok => "ok",
        }
    }
}

impl fmt::Display for JobState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// A job, at the time when its history was [read](History::read_at).
///
/// ```
/// let locks = leasehold::blocking::connect("memory:")?;
/// let _ = locks.mutex("sync").run_recorded(|_held| Err::<(), _>("no disk"))?;
/// let job = locks.job("sync")?.unwrap();
/// assert_eq!((job.state.as_str(), job.failures), ("failed", 1));
/// # Ok::<(), leasehold::Error>(())
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct JobStatus {
    /// Its lock.
    pub name: Name,
    /// How it is doing.
    pub state: JobState,
    /// Such as `0 3 * * * (Europe/Berlin)` or `every 1day (UTC)`; `None` if the job has no periods.
    pub schedule: Option<String>,
    /// Its last 20 runs, its last success and its last failure.
    pub history: History,
    /// The runs that have ended since the last success.
    pub failures: u32,
    /// The next tick, or start of a period, that is not paused.
    pub next_tick: Option<SystemTime>,
    /// When it is overdue unless another run starts.
    pub overdue_at: Option<SystemTime>,
    /// If it is overdue: the first tick, or start of a period, that has had no run.
    pub missed_tick: Option<SystemTime>,
    /// The pause in force.
    pub pause: Option<Pause>,
    /// When a call was skipped that fitted no tick of its cron line, if that was in the last eight days. The scheduler
    /// then probably has another line or zone, and runs are being dropped. A [declaration](crate::Locks::declare_job)
    /// or another schedule clears it.
    pub off_schedule: Option<SystemTime>,
}

impl JobStatus {
    /// Whether it is overdue, or has failed and not succeeded since. The next attempt does not end that by starting,
    /// but a pause does.
    pub fn is_trouble(&self) -> bool {
        self.state.is_trouble() || self.state == JobState::Running && self.failures > 0
    }
}

/// The fields of the command's JSON output.
impl Serialize for JobStatus {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let fields = json!({
            "name": self.name,
            "state": self.state.as_str(),
            "schedule": self.schedule,
            "last_run": self.history.runs().first(),
            "last_success": self.history.last_success(),
            "failures": self.failures,
            "next_tick_unix_ms": self.next_tick.map(millis),
            "overdue_at_unix_ms": self.overdue_at.map(millis),
            "pause": self.pause,
            "trouble": self.is_trouble(),
            "off_schedule_unix_ms": self.off_schedule.map(millis),
        });
        fields.serialize(serializer)
    }
}

/// `schedule` is that of the card.
pub(crate) fn assess(
    name: Name,
    history: History,
    card: Option<&Card>,
    schedule: Option<&Schedule>,
    orders: &Orders,
) -> JobStatus {
    let now = history.read_at();
    let pause = orders.current(now);
    let overdue_at = card.and_then(|card| from_millis(millis(overdue_at(&history, card, schedule, orders)?)));
    // A date in the future postpones the deadline, and later calls may be skipped because of such a run.
    let last_start = history.runs().first().map(|run| run.started);
    let is_misdated = last_start.max(card.and_then(Card::counts_for)) > Some(now + MAX_CLOCK_LEAD);
    let state = match history.runs().first().map(|run| run.state) {
        _ if pause.is_some() => JobState::Paused,
        _ if overdue_at.is_some_and(|at| now > at || is_misdated) => JobState::Overdue,
        Some(State::Running) => JobState::Running,
        Some(State::Succeeded) | None => JobState::Ok,
        Some(_) => JobState::Failed,
    };
    let missed_tick = card
        .zip(schedule)
        .filter(|_| state == JobState::Overdue)
        .and_then(|(card, schedule)| first_owed(&history, card, schedule, orders))
        .filter(|tick| *tick <= now);
    let from = pause.as_ref().map_or(now, Pause::last_moment);
    let next_tick = schedule.and_then(|schedule| schedule.next_start(from));
    let (schedule, failures) = (schedule.map(Schedule::to_string), history.failures());
    let off_schedule = card.and_then(|card| from_millis(card.off_schedule?.called_ms));
    let off_schedule = off_schedule.filter(|called| now < *called + OFF_SCHEDULE_SHOWN);
    JobStatus {
        name,
        state,
        schedule,
        history,
        failures,
        next_tick,
        overdue_at,
        missed_tick,
        pause,
        off_schedule,
    }
}
