//! The state of a job: a pure function of its history, its schedule, its pauses and the time.

use std::fmt;
use std::time::{Duration, SystemTime};

use serde::{Serialize, Serializer};
use serde_json::json;

use super::card::Card;
use super::history::{History, State};
use super::orders::{Orders, Pause};
use super::record::{from_millis, millis};
use super::schedule::Schedule;
use crate::types::Name;

/// How long a run may take to start after its tick, unless half the time to the next tick is shorter.
const ALLOWANCE: Duration = Duration::from_secs(60);

/// How a job is doing. The order puts trouble first.
///
/// ```
/// assert!(leasehold::once::JobState::Overdue.is_trouble());
/// ```
#[derive(Clone, Copy, Debug, Hash, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum JobState {
    /// Its last run did not succeed, and the next is not overdue.
    Failed,
    /// A tick has passed without a start, perhaps because the last run still works.
    Overdue,
    /// A pause is in force, whatever else is true.
    Paused,
    /// A run holds the lock, and is in time.
    Running,
    /// None of the others.
    Ok,
}

impl JobState {
    /// Whether it is failed or overdue.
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
    /// Its last 20 runs, and its last success.
    pub history: History,
    /// The runs that have ended since the last success.
    pub failures: u32,
    /// The next tick, or start of a period, that is not paused.
    pub next_tick: Option<SystemTime>,
    /// When it is overdue unless another run starts.
    pub overdue_at: Option<SystemTime>,
    /// The pause in force.
    pub pause: Option<Pause>,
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
        });
        fields.serialize(serializer)
    }
}

/// `schedule` is that of the card.
pub(super) fn assess(
    name: Name,
    history: History,
    card: Option<&Card>,
    schedule: Option<&Schedule>,
    orders: &Orders,
) -> JobStatus {
    let now = history.read_at();
    let pause = orders.current(now);
    let overdue_at = card.and_then(|card| from_millis(millis(overdue_at(&history, card, schedule, orders)?)));
    let state = match history.runs().first().map(|run| run.state) {
        _ if pause.is_some() => JobState::Paused,
        _ if overdue_at.is_some_and(|at| now > at) => JobState::Overdue,
        Some(State::Running) => JobState::Running,
        Some(State::Succeeded) | None => JobState::Ok,
        Some(_) => JobState::Failed,
    };
    let from = pause.as_ref().map_or(now, last_moment);
    let next_tick = schedule.and_then(|schedule| schedule.next_start(from));
    let (schedule, failures) = (schedule.map(Schedule::to_string), history.failures());
    JobStatus { name, state, schedule, history, failures, next_tick, overdue_at, pause }
}

fn last_moment(pause: &Pause) -> SystemTime {
    pause.until - Duration::from_millis(1)
}

fn overdue_at(
    history: &History,
    card: &Card,
    schedule: Option<&Schedule>,
    orders: &Orders,
) -> Option<SystemTime> {
    let last = history.runs().first().filter(|run| run.token.get() >= card.token);
    let is_running = last.is_some_and(|run| run.state == State::Running);
    let cron = schedule.filter(|schedule| schedule.cron_line().is_some());
    // The job owes no run up to this moment.
    let mut served = match (last, cron) {
        // A run that left no card, such as one by hand.
        (Some(run), Some(cron)) if run.token.get() > card.token => cron.tick_of(run.started)?,
        (Some(run), None) => run.started.max(card.counts_for()?),
        _ => card.counts_for()?,
    };
    let deadline = |served: SystemTime| {
        if let (Some(limit), None) = (card.overdue_after, cron) {
            return served.checked_add(limit);
        }
        let schedule = schedule?;
        let start = schedule.next_start(served)?;
        let next = start..schedule.next_start(start)?;
        let length = next.end.duration_since(next.start).ok()?;
        let due = match cron {
            Some(_) => next.start,
            None if is_running => served + length,
            // The scheduler may fire at any time of a period.
            None => next.end,
        };
        due.checked_add(card.overdue_after.unwrap_or(ALLOWANCE.min(length / 2)))
    };
    let expected = |served: SystemTime| {
        let period = schedule?.period_at(served)?;
        Some(if cron.is_some() {
            period.end
        } else {
            served + period.end.duration_since(period.start).ok()?
        })
    };
    // A pause excuses the starts that it has prevented. It excuses neither a hung run nor an earlier silence.
    for pause in orders.pauses().filter(|_| !is_running) {
        let (deadline, expected) = (deadline(served)?, expected(served));
        let meets = |time: SystemTime| pause.since <= deadline.min(time + ALLOWANCE) && time < pause.until;
        if (pause.since..pause.until).contains(&deadline) || expected.is_some_and(meets) {
            served = served.max(last_moment(&pause));
        }
    }
    deadline(served)
}
