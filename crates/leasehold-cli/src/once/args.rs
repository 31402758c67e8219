//! `--cron`, `--once-per` and their related flags.

use std::io::{IsTerminal as _, stderr, stdin};
use std::time::Duration;

use clap::{ArgGroup, Args};
use leasehold::once::{DAY, Schedule, named_period};

use crate::lock::request::{LockRequest, MAX_TTL};
use crate::parse;

#[derive(Args, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "independent flags")]
#[command(
    group = ArgGroup::new("schedule").args(["cron", "once_per"]),
    group = ArgGroup::new("job").args(["cron", "once_per", "record"]).multiple(true)
)]
pub(crate) struct OnceArgs {
    /// Run the command once for each scheduled time (tick) of this cron expression, on whichever host starts it first.
    /// Later calls skip it and return its exit code. This does not schedule anything: use the same expression as your
    /// scheduler, or see `leasehold cron --help`
    #[arg(long, value_name = "EXPRESSION", value_parser = cron, conflicts_with_all = ["slot", "period_start"])]
    cron: Option<String>,

    /// Run the command once per period, on whichever host starts it first. Later calls return its exit code.
    /// By default, days start at midnight UTC, and weeks on Thursday. With any --time-zone, even UTC, weeks start on
    /// Monday. Months and years follow the calendar
    #[arg(long, value_name = "DURATION", value_parser = period)]
    pub(crate) once_per: Option<Duration>,

    /// The time zone of the schedule, such as Europe/Berlin, UTC or local [default: local for --cron, unless the job has a zone with other ticks, which is an error; for
    /// --once-per, UTC with weeks from Thursday]
    #[arg(long, value_name = "ZONE", value_parser = zone, requires = "schedule", conflicts_with = "slot")]
    pub(crate) time_zone: Option<String>,

    /// With --once-per: when a period starts, such as 12:00, 'sun 06:00' for weeks or '15 06:00' for months.
    /// Choose a time well before the job runs
    #[arg(long, value_name = "WHEN", requires = "once_per", conflicts_with = "slot")]
    pub(crate) period_start: Option<String>,

    /// With --once-per: run once for this key (1 to 100 printable ASCII characters), and remember that for
    /// the DURATION. For recurring work, put the key into the lock's name instead
    #[arg(long, value_name = "KEY", value_parser = slot, requires = "once_per")]
    pub(crate) slot: Option<String>,

    /// With --cron or --once-per: run again if the earlier run failed, unless its command exited 0
    #[arg(long, requires = "schedule")]
    pub(crate) retry_failed: bool,

    /// How much the hosts' clocks may differ. With --cron, a call up to this early waits for the scheduled time. With
    /// --once-per, calls this close together run the job once, even if a new period starts between them. 0 turns this
    /// off [default: 5s, and at most a quarter of the period]
    #[arg(long, value_name = "DURATION", value_parser = parse::duration, requires = "schedule", conflicts_with = "slot")]
    tick_window: Option<Duration>,

    /// With --cron or --once-per: run even if Redis can evict the record of a run, which would let the job run again
    #[arg(long, requires = "schedule")]
    allow_eviction: bool,

    /// Report the job as overdue if no run has started this long after a scheduled time (with --cron), or this long
    /// after its last start (otherwise)
    #[arg(long, value_name = "DURATION", value_parser = parse::duration, requires = "job")]
    pub(crate) overdue_after: Option<Duration>,

    /// With --cron: do not report this call as off schedule, because it is late on purpose, for example after a boot
    #[arg(long, requires = "cron")]
    may_be_late: bool,

    /// Add the run to `leasehold jobs`, as --cron and --once-per do
    #[arg(long)]
    pub(crate) record: bool,

    /// Whether a pause is an error even for a scheduled job.
    #[arg(skip)]
    pub(crate) fails_if_paused: bool,
}

impl OnceArgs {
    /// Checks that `lock` can be the job's, adds what the job needs, and returns its schedule. The error is a usage
    /// message.
    pub(crate) fn apply(&self, lock: &mut LockRequest) -> Result<Option<Schedule>, String> {
        if self.record && (!lock.mode.is_exclusive() || lock.names.len() > 1) {
            return Err("--record takes exactly one lock, without --shared or --permits".into());
        }
        let flag = match (&self.cron, self.once_per) {
            (Some(_), _) => "--cron",
            (None, Some(_)) => "--once-per",
            (None, None) => return Ok(None),
        };
        if !lock.mode.is_exclusive() {
            return Err(format!(
                "{flag} needs an exclusive lock: with --shared or --permits, several runs could start at once"
            ));
        }
        if lock.names.len() > 1 {
            return Err(format!("{flag} takes exactly one lock"));
        }
        let mut schedule = self.schedule()?;
        if self.may_be_late {
            schedule = schedule.may_be_late(true);
        } else if stdin().is_terminal() || stderr().is_terminal() {
            schedule = schedule.by_hand();
        }
        lock.note_retention = schedule.length();
        Ok(Some(schedule))
    }

    pub(crate) fn has_cron(&self) -> bool {
        self.cron.is_some()
    }

    /// That of `--cron` or `--once-per`. The error is a usage message.
    pub(crate) fn schedule(&self) -> Result<Schedule, String> {
        let per = self.once_per.unwrap_or_default();
        if per > MAX_TTL {
            return Err("--once-per is more than 366 days".into());
        }
        let bad_zone = |error| format!("--time-zone: {error}");
        let mut schedule = match (&self.cron, &self.time_zone) {
            (Some(line), Some(zone)) => Schedule::cron_in(line, zone).map_err(bad_zone)?,
            (Some(line), None) => Schedule::cron(line).map_err(bad_zone)?,
            (None, _) => Schedule::every(per).map_err(|error| format!("--once-per: {error}"))?,
        };
        if let Some(limit) = self.overdue_after {
            schedule = schedule.overdue_after(limit);
        }
        if let Some(zone) = &self.time_zone {
            schedule = schedule.time_zone(zone).map_err(bad_zone)?;
        }
        if let Some(start) = &self.period_start {
            schedule = schedule.period_start(start).map_err(|error| format!("--period-start: {error}"))?;
        }
        if let Some(key) = &self.slot {
            schedule = schedule.slot(key).map_err(|error| format!("--slot: {error}"))?;
        }
        if let Some(window) = self.tick_window {
            schedule = schedule.tick_window(window).map_err(|error| format!("--tick-window: {error}"))?;
        }
        Ok(schedule.retry_failed(self.retry_failed).allow_eviction(self.allow_eviction))
    }
}

/// The text, if a schedule accepts it.
fn accepted(text: &str, set: fn(Schedule, &str) -> leasehold::Result<Schedule>) -> Result<String, String> {
    Schedule::every(DAY).and_then(|daily| set(daily, text)).map_err(|error| error.to_string())?;
    Ok(text.into())
}

fn cron(text: &str) -> Result<String, String> {
    accepted(text, |_, line| Schedule::cron_in(line, "UTC"))
}

fn zone(text: &str) -> Result<String, String> {
    accepted(text, Schedule::time_zone)
}

fn period(text: &str) -> Result<Duration, String> {
    let span = match named_period(text) {
        Some(span) => span,
        None if text.contains(['*', '@']) => {
            return Err("this looks like a cron expression: use --cron".into());
        }
        None if text.starts_with(char::is_alphabetic) => {
            return Err("expected a length such as 15min, or hourly, daily, weekly, monthly or yearly".into());
        }
        None => leasehold::internal::parse_duration(text)?,
    };
    if span < Duration::from_secs(1) { Err("the minimum is 1s".into()) } else { Ok(span) }
}

pub(crate) fn slot(text: &str) -> Result<String, String> {
    accepted(text, Schedule::slot)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flag_values_are_checked() {
        assert!(slot("v8").is_ok() && slot("é").is_err());
        assert!(zone("Asia/Tokyo").is_ok() && zone("Tokyo").is_err());
        assert!(period("999ms").is_err() && period("1s").is_ok() && period("day").is_err());
    }
}
