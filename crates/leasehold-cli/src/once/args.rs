//! `--once-per` and its related flags.

use std::time::Duration;

use clap::Args;
use jiff::tz::TimeZone;

use super::MAX_SLOT_BYTES;
use crate::parse;

#[derive(Args, Debug)]
pub(crate) struct OnceArgs {
    /// Run the command once per period, on whichever host starts it first. Later runs return its exit code.
    /// Days start at midnight UTC, and months and years follow the calendar
    #[arg(long, value_name = "DURATION", value_parser = period)]
    pub(crate) once_per: Option<Duration>,

    /// With --once-per: use the days, weeks and months of this zone, such as Europe/Berlin, UTC or local
    #[arg(long, value_name = "ZONE", value_parser = zone, requires = "once_per", conflicts_with = "slot")]
    pub(crate) time_zone: Option<TimeZone>,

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
}

fn zone(text: &str) -> Result<TimeZone, String> {
    if !text.trim().eq_ignore_ascii_case("local") {
        return TimeZone::get(text.trim())
            .map_err(|_| "unknown time zone; expected a name such as Europe/Berlin, UTC or local".into());
    }
    // Many containers set no zone, which means UTC.
    if std::env::var_os("TZ").is_none() && !std::path::Path::new("/etc/localtime").exists() {
        return Ok(TimeZone::UTC);
    }
    TimeZone::try_system()
        .map_err(|_| "TZ or /etc/localtime names an unknown zone; specify one, such as Europe/Berlin".into())
}

fn period(text: &str) -> Result<Duration, String> {
    let span = parse::span(text)?;
    if span < Duration::from_secs(1) { Err("the minimum is 1s".into()) } else { Ok(span) }
}

pub(crate) fn slot(text: &str) -> Result<String, String> {
    if !(1..=MAX_SLOT_BYTES).contains(&text.len()) || text.bytes().any(|byte| !(b' '..=b'~').contains(&byte))
    {
        return Err(format!("expected 1 to {MAX_SLOT_BYTES} characters of printable ASCII"));
    }
    Ok(text.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_must_be_short_and_printable() {
        for good in ["a", " ", "~", "2026-11-21 / eu:west", &"x".repeat(100)] {
            assert_eq!(slot(good).as_deref(), Ok(good));
        }
        for bad in ["", "a\n", "\u{7f}", "é", "\t", "\0", &"x".repeat(101)] {
            assert!(slot(bad).is_err(), "{bad:?}");
        }
        assert!(period("999ms").is_err() && period("1s").is_ok() && period("day").is_err());
    }
}
