//! What the runner says about a job.

use std::ops::RangeInclusive;
use std::time::{Duration, SystemTime};

use super::job::Job;
use crate::exit;
use crate::output::{shell, text};

/// Each time is a tick.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Note {
    /// At a start: the line was stored only after its latest tick.
    Undeclared(SystemTime),
    /// The latest tick is beyond the job's `--start-within`, or else, at a start, beyond `--catch-up`.
    Missed(SystemTime),
    /// A later tick has come before these could run here.
    Superseded(RangeInclusive<SystemTime>),
    /// The runner stops, or the line is no longer in the file.
    Left(SystemTime),
    /// The clock has gone back to before this tick.
    SetBack(SystemTime),
    Removed,
    /// The store had lost the schedule.
    DeclaredAgain,
    /// With the reason.
    StandingBy(SystemTime, String),
    /// With the store's error.
    Unreachable(String),
    /// With an error that does not pass by itself.
    Refused(String),
    /// With the run or the pause, in words.
    Settled(String),
    Started(SystemTime),
    Ended {
        tick: SystemTime,
        code: u8,
        is_recorded: bool,
        took: Duration,
    },
    /// The call has failed, or its run was cut short.
    Unfinished(SystemTime),
    /// So many runs have left no result that the next one waits.
    Postponed {
        tick: SystemTime,
        starts: usize,
        until: SystemTime,
    },
}

impl Note {
    pub(super) fn text(&self, job: &Job) -> String {
        let name = &job.name;
        let time = |tick: &SystemTime| job.schedule.local_time(*tick);
        let after = |tick: &SystemTime| time(&job.period_at(*tick).end);
        match self {
            Self::Undeclared(tick) => format!(
                "{name} begins on {} (new job or schedule, so earlier runs are not caught up)",
                after(tick)
            ),
            Self::Missed(tick) => missed(job, *tick),
            Self::Superseded(ticks) if ticks.start() == ticks.end() => {
                format!(
                    "{name} does not run here for the tick of {}: a later one is due",
                    time(ticks.start())
                )
            }
            Self::Superseded(ticks) => format!(
                "{name} does not run here for the ticks from {} to {}: a later one is due",
                time(ticks.start()),
                time(ticks.end())
            ),
            Self::Left(tick) => format!("{name} leaves the tick of {} to other hosts", time(tick)),
            Self::SetBack(tick) => {
                format!(
                    "{name}: the clock was set back to before {}; no tick that has run runs again",
                    time(tick)
                )
            }
            Self::Removed => format!(
                "{name} is no longer in the file, and will become overdue; once every host has reloaded without it, \
                 run: leasehold jobs forget {}",
                shell::argument(name)
            ),
            Self::DeclaredAgain => format!(
                "warning: {name} had no schedule in the store, and was declared again; if the store has lost its data, \
                 any pause of the job is gone too"
            ),
            Self::StandingBy(tick, why) => {
                format!("{name} stands by for the tick of {}: {why}", time(tick))
            }
            Self::Unreachable(error) => format!("{name} waits for the store: {error}"),
            Self::Refused(error) => format!("error: {name} cannot be scheduled: {error}"),
            Self::Settled(message) => message.clone(),
            Self::Started(tick) => format!("{name} has started for the tick of {}", time(tick)),
            Self::Ended { tick, code, is_recorded, took } => {
                let result = match (*code, is_recorded) {
                    (0, true) => "has succeeded".into(),
                    (exit::NOT_FOUND, true) => format!("has failed (exit {code}: a command was not found)"),
                    (_, true) => format!("has failed (exit {code})"),
                    (_, false) => format!("has exited with {code}"),
                };
                let doubt =
                    if *is_recorded { "" } else { "; the result is not recorded, so it may run again" };
                format!("{name} {result} for the tick of {}, after {}{doubt}", time(tick), text::rough(*took))
            }
            Self::Unfinished(tick) => format!("{name} has no result for the tick of {}", time(tick)),
            Self::Postponed { tick, starts, until } => postponed(job, *tick, *starts, *until),
        }
    }
}

fn missed(job: &Job, tick: SystemTime) -> String {
    let verb = if job.schedule.retries_failed() { "missed or failed" } else { "missed" };
    let why = match job.start_within {
        Some(limit) => format!("because it cannot start within {} (--start-within)", text::duration(limit)),
        None => "which is too old for --catch-up".into(),
    };
    let [tick, next] = [tick, job.period_at(tick).end].map(|time| job.schedule.local_time(time));
    format!("{} has {verb} the tick of {tick}, {why}; the next is {next}", job.name)
}

fn postponed(job: &Job, tick: SystemTime, starts: usize, until: SystemTime) -> String {
    let time = |time| job.schedule.local_time(time);
    let next_tick = job.period_at(tick).end;
    let next_try = if until < next_tick {
        format!("on {}, or later if another job is being repeated here then", time(until))
    } else {
        format!("the tick of {}", time(next_tick))
    };
    format!(
        "warning: {} has started {starts} times without a result for the tick of {}; the next try is {next_try}",
        job.name,
        time(tick)
    )
}
