//! Refuses a cron line without a zone on a host whose zone is not the job's. Both hosts would run it, each at its own tick.

use std::time::SystemTime;

use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};

use super::cron::Cron;
use super::{Schedule, StoredSchedule};
use crate::types::{Error, Result};

const HOUR: SignedDuration = SignedDuration::from_hours(1);
const WEEK: SignedDuration = SignedDuration::from_hours(7 * 24);
const HALF_A_YEAR: SignedDuration = SignedDuration::from_hours(182 * 24);

impl StoredSchedule {
    /// Fails if `ours` names no zone, and would have other ticks in the stored one.
    pub(crate) fn check_zone(&self, ours: &Schedule, now: SystemTime) -> Result<()> {
        let (true, Some(cron), Some(own)) = (ours.is_zone_assumed, &ours.cron, &ours.zone) else {
            return Ok(());
        };
        let (Ok(theirs), Ok(now)) = (self.restore(), now.try_into()) else {
            return Ok(());
        };
        let Some(stored) = &theirs.zone else { return Ok(()) };
        // A zone without a name is stored as its offset. Other hosts' runs keep that after daylight saving has changed.
        let is_own = stored.iana_name().is_none() && has_had_offset(own, stored, now);
        if is_own || stored == own || have_same_ticks(cron, [own, stored], now) {
            return Ok(());
        }
        let [own, stored_name] = [own, stored].map(|zone| describe(zone, now));
        let choice = stored.iana_name().unwrap_or("ZONE");
        let what = format!(
            "the job's schedule is in {stored_name}, but this host's time zone is {own}, which has other ticks"
        );
        Err(Error::invalid(what).advise(format!(
            "name one zone on all hosts: --time-zone {choice}, CRON_TZ={choice} in a crontab, or time_zone in a program"
        )))
    }
}

fn describe(zone: &TimeZone, now: Timestamp) -> String {
    super::zone::true_name(zone).map_or_else(|| format!("UTC{}", zone.to_offset(now)), Into::into)
}

/// Within the last year.
fn has_had_offset(zone: &TimeZone, fixed: &TimeZone, now: Timestamp) -> bool {
    let since = now.saturating_sub(HALF_A_YEAR * 2).unwrap_or(now);
    let changes = zone.following(since).map(|change| change.timestamp()).take_while(|at| *at <= now);
    changes.chain([since, now]).any(|moment| zone.to_offset(moment) == fixed.to_offset(moment))
}

/// Compares a week from now, and one in the other season.
fn have_same_ticks(cron: &Cron, [one, other]: [&TimeZone; 2], now: Timestamp) -> bool {
    for start in [now, now.saturating_add(HALF_A_YEAR).unwrap_or(now)] {
        let mut probe = start;
        while probe.duration_since(start) < WEEK {
            let period = cron.around(probe, one);
            if period != cron.around(probe, other) {
                return false;
            }
            let (Some(period), Ok(later)) = (period, probe.checked_add(HOUR)) else { break };
            probe = period.end.max(later);
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    const WINTER: &str = "2026-01-15T12:00:00Z";
    const SUMMER: &str = "2026-07-15T12:00:00Z";

    fn at(text: &str) -> SystemTime {
        text.parse::<Timestamp>().unwrap().try_into().unwrap()
    }

    fn on_host(line: &str, zone: &str) -> Schedule {
        Schedule { is_zone_assumed: true, ..Schedule::cron_in(line, zone).unwrap() }
    }

    #[test]
    fn zones_differ_only_if_their_ticks_do() {
        for (line, stored, host, is_refused) in [
            ("0 3 * * *", "UTC", "Europe/Berlin", true),
            ("0 3 * * *", "UTC", "Europe/London", true),
            ("* 9-17 * * *", "UTC", "Europe/Berlin", true),
            ("* * * * mon-fri", "UTC", "Europe/Berlin", true),
            ("@yearly", "UTC", "Asia/Tokyo", true),
            ("@hourly", "UTC", "Asia/Kolkata", true),
            ("@hourly", "UTC", "Europe/Berlin", false),
            ("* * * * *", "UTC", "Asia/Kolkata", false),
            ("0 3 * * *", "UTC", "Etc/UTC", false),
            ("0 3 * * *", "Asia/Calcutta", "Asia/Kolkata", false),
            ("0 3 * * *", "Europe/Paris", "Europe/Berlin", false),
        ] {
            let stored = on_host(line, stored).stored(at(WINTER)).unwrap();
            let check = |ours: &Schedule| stored.check_zone(ours, at(WINTER));
            assert_eq!(check(&on_host(line, host)).is_err(), is_refused, "{line} {stored:?} {host}");
            assert!(check(&on_host(line, host).time_zone(host).unwrap()).is_ok());
        }
    }

    #[test]
    fn zone_without_a_name_is_recognised_after_daylight_saving_has_changed() {
        let berlin = on_host("0 3 * * *", "Europe/Berlin");
        let stored = StoredSchedule { zone: None, ..berlin.stored(at(WINTER)).unwrap() };
        assert!(stored.check_zone(&berlin, at(SUMMER)).is_ok());
        let error =
            stored.check_zone(&on_host("0 3 * * *", "Asia/Tokyo"), at(SUMMER)).unwrap_err().to_string();
        assert!(error.contains("UTC+01") && error.contains("Asia/Tokyo"), "{error}");
    }
}
