//! `--once-per` and its related flags.

use std::time::Duration;

use clap::Args;
use leasehold::once::{DAY, Schedule};

use crate::lock::request::{LockRequest, MAX_TTL};
use crate::parse;

#[derive(Args, Debug)]
pub(crate) struct OnceArgs {
    /// Run the command once per period, on whichever host starts it first. Later runs return its exit code.
    /// Days start at midnight UTC, and months and years follow the calendar
    #[arg(long, value_name = "DURATION", value_parser = period)]
    pub(crate) once_per: Option<Period>,

    /// With --once-per: use the days, weeks and months of this zone, such as Europe/Berlin, UTC or local
    #[arg(long, value_name = "ZONE", value_parser = zone, requires = "once_per", conflicts_with = "slot")]
    pub(crate) time_zone: Option<String>,

    /// With --once-per: when a period starts, such as 12:00, 'sun 06:00' for weeks or '15 06:00' for months.
    /// Choose a time well before the job's
    #[arg(long, value_name = "WHEN", requires = "once_per", conflicts_with = "slot")]
    pub(crate) period_start: Option<String>,

    /// With --once-per: run once for this key (1 to 100 printable ASCII characters), and remember that for
    /// the DURATION
    #[arg(long, value_name = "KEY", value_parser = slot, requires = "once_per")]
    pub(crate) slot: Option<String>,

    /// With --once-per: run again if the earlier run failed
    #[arg(long, requires = "once_per")]
    pub(crate) retry_failed: bool,

    /// With --once-per: calls this close together are one tick, even across the start of a period; 0 turns that
    /// off [default: 5s, and at most a quarter of the period]
    #[arg(long, value_name = "DURATION", value_parser = parse::duration, requires = "once_per", conflicts_with = "slot")]
    tick_window: Option<Duration>,

    /// With --once-per: do not warn of a Redis that may evict the record, so that the job runs again
    #[arg(long, requires = "once_per")]
    allow_eviction: bool,

    /// Add the run to `leasehold once history`, as --once-per does
    #[arg(long)]
    pub(crate) record: bool,
}

/// The value of `--once-per`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Period {
    pub(crate) length: Duration,
    /// Whether it has the unit `M`, which is easily taken for minutes.
    pub(crate) is_ambiguous: bool,
}

impl OnceArgs {
    /// Checks that `lock` can be the job's, adds what the job needs, and returns its schedule. The error is a usage
    /// message.
    pub(crate) fn apply(&self, lock: &mut LockRequest) -> Result<Option<Schedule>, String> {
        if self.record && (!lock.mode.is_exclusive() || lock.names.len() > 1) {
            return Err("--record takes exactly one lock, without --shared or --permits".into());
        }
        let Some(per) = self.once_per.map(|per| per.length) else { return Ok(None) };
        if !lock.mode.is_exclusive() {
            return Err(
                "--once-per needs an exclusive lock: with --shared or --permits, several runs could start \
                    at once"
                    .into(),
            );
        }
        if lock.names.len() > 1 {
            return Err("--once-per takes exactly one lock".into());
        }
        if per > MAX_TTL {
            return Err("--once-per is more than 366 days".into());
        }
        if self.once_per.is_some_and(|per| per.is_ambiguous) {
            lock.warnings.push("warning: M in --once-per means months; write 5min or 5months".into());
        }
        let schedule = self.schedule(per)?;
        lock.note_retention = schedule.length();
        Ok(Some(schedule))
    }

    fn schedule(&self, per: Duration) -> Result<Schedule, String> {
        let mut schedule = Schedule::every(per).map_err(|error| format!("--once-per: {error}"))?;
        if let Some(zone) = &self.time_zone {
            schedule = schedule.time_zone(zone).map_err(|error| format!("--time-zone: {error}"))?;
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

fn zone(text: &str) -> Result<String, String> {
    accepted(text, Schedule::time_zone)
}

fn period(text: &str) -> Result<Period, String> {
    let span = parse::span(text)?;
    if span < Duration::from_secs(1) {
        Err("the minimum is 1s".into())
    } else {
        Ok(Period { length: span, is_ambiguous: text.contains('M') })
    }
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
