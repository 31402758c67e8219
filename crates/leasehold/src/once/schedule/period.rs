//! Periods: equal spans since the Unix epoch, or days, weeks and months of a time zone.

use std::ops::Range;
use std::time::Duration;

use jiff::civil::{DateTime, Time, date};
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Span, Timestamp};

use crate::types::{Error, Result};

const HOUR: Duration = Duration::from_secs(3600);
/// A day. In a [time zone](crate::once::Schedule::time_zone) it has 23 to 25 hours.
pub const DAY: Duration = Duration::from_secs(24 * 3600);
/// A week.
pub const WEEK: Duration = Duration::from_secs(7 * 24 * 3600);
/// Stands for a calendar month: 30.44 days, as which the command parses `1month`.
pub const MONTH: Duration = Duration::from_secs(2_630_016);
/// Stands for a calendar year: 365.25 days.
pub const YEAR: Duration = Duration::from_secs(31_557_600);
const WEEKDAYS: [&str; 7] = ["monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday"];

/// The length of `hourly`, `daily`, `weekly`, `monthly` or `yearly`.
#[doc(hidden)]
pub fn named_period(word: &str) -> Option<Duration> {
    let named = [("hourly", HOUR), ("daily", DAY), ("weekly", WEEK), ("monthly", MONTH), ("yearly", YEAR)];
    named.into_iter().find(|(name, _)| *name == word).map(|(_, length)| length)
}

/// A length in the largest unit that divides it, as the command takes it.
pub(crate) fn length_text(length: Duration) -> String {
    let units =
        [(YEAR, "year"), (MONTH, "month"), (WEEK, "week"), (DAY, "day"), (HOUR, "h"), (HOUR / 60, "min")];
    let Some((unit, name)) =
        units.into_iter().find(|(unit, _)| length.as_nanos().is_multiple_of(unit.as_nanos()))
    else {
        return format!("{length:?}");
    };
    let count = length.as_nanos() / unit.as_nanos();
    format!("{count}{name}{}", if count > 1 && unit >= DAY { "s" } else { "" })
}

/// A division of time into periods, without gaps or overlaps.
#[derive(Clone, Debug)]
pub(crate) struct Periods {
    length: Duration,
    /// The length in calendar months, if it is counted in them.
    months: Option<i64>,
    zone: TimeZone,
    /// The local time at which period 0 starts.
    origin: DateTime,
}

impl Periods {
    /// Months and years follow the calendar, and with a zone or a start so do weeks. Fails if `start` does not
    /// fit the length.
    pub(crate) fn new(length: Duration, zone: Option<TimeZone>, start: Option<&str>) -> Result<Self> {
        let is_calendar = zone.is_some() || start.is_some();
        let count = |unit: Duration| {
            let is_whole = length.as_nanos().is_multiple_of(unit.as_nanos());
            i64::try_from(length.as_nanos() / unit.as_nanos()).ok().filter(|_| is_whole)
        };
        let months = count(MONTH).or(count(YEAR).map(|years| 12 * years));
        let start = start.unwrap_or_default().to_ascii_lowercase();
        let (times, days): (Vec<_>, Vec<_>) = start.split_whitespace().partition(|word| word.contains(':'));
        // Days of January 1970, whose 5th was a Monday.
        let (day, form) = match (months, count(WEEK).filter(|_| is_calendar), days.first()) {
            (Some(_), _, day) => (
                day.map_or(Some(1), |day| day.parse().ok().filter(|day| (1..=28).contains(day))),
                "a day of the month (1 to 28), a time or both, such as '15 06:00'",
            ),
            (_, Some(_), day) => (
                day.map_or(Some(5), |day| {
                    (5..)
                        .zip(WEEKDAYS)
                        .find(|(_, name)| day.len() >= 3 && name.starts_with(day))
                        .map(|(at, _)| at)
                }),
                "a weekday, a time or both, such as 'sun 06:00'",
            ),
            (_, _, day) => (day.is_none().then_some(1), "a time, such as 06:00"),
        };
        let time = times.first().map_or(Some(Time::midnight()), |time| {
            Time::strptime("%H:%M", time).or_else(|_| Time::strptime("%H:%M:%S", time)).ok()
        });
        let (day, time) = day
            .zip(time)
            .filter(|_| days.len() <= 1 && times.len() <= 1)
            .ok_or_else(|| Error::invalid(format!("the start of this period takes {form}")))?;
        Ok(Self {
            length,
            months,
            zone: zone.unwrap_or(TimeZone::UTC),
            origin: date(1970, 1, day).to_datetime(time),
        })
    }

    /// The period that contains `moment`; `None` at the limits of the calendar.
    pub(crate) fn around(&self, moment: Timestamp) -> Option<Range<Timestamp>> {
        // Short periods ignore the hour that daylight saving repeats or skips: an hourly job runs in both.
        let zone = if self.length <= HOUR {
            TimeZone::fixed(self.zone.to_offset(moment))
        } else {
            self.zone.clone()
        };
        let length = self.length.as_nanos().cast_signed();
        let start = |number: i64| {
            let local = match self.months {
                Some(months) => self.origin.checked_add(Span::new().try_months(number * months).ok()?),
                None => self.origin.checked_add(SignedDuration::from_nanos_i128(i128::from(number) * length)),
            };
            // A skipped local time moves forward by the gap; a repeated one means its first occurrence.
            zone.to_timestamp(local.ok()?).ok()
        };
        let mut number =
            i64::try_from(zone.to_datetime(moment).duration_since(self.origin).as_nanos() / length).ok()?;
        while start(number)? > moment {
            number -= 1;
        }
        while start(number + 1)? <= moment {
            number += 1;
        }
        Some(start(number)?..start(number + 1)?)
    }

    pub(crate) fn zone_name(&self) -> &str {
        super::zone::true_name(&self.zone).unwrap_or("local time")
    }

    /// A moment in the zone's local time.
    pub(crate) fn local(&self, moment: Timestamp) -> String {
        self.zone.to_datetime(moment).strftime("%a %Y-%m-%d %H:%M:%S").to_string()
    }

    /// The current period, which began at `start`, for a message.
    pub(crate) fn describe(&self, start: Timestamp) -> String {
        if self.length == DAY && self.origin.time() == Time::midnight() {
            format!("today ({})", self.zone_name())
        } else {
            format!("in the period since {} ({})", self.local(start), self.zone_name())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::arbitrary::{check, mutated_text};

    fn periods(length: &str, zone: &str, start: &str) -> Result<Periods> {
        let zone = (!zone.is_empty()).then(|| TimeZone::get(zone).unwrap());
        let (count, unit) = length.split_at(1);
        let units = [("h", HOUR), ("day", DAY), ("week", WEEK), ("month", MONTH)];
        let (_, unit) = units.into_iter().find(|(name, _)| unit.starts_with(name)).unwrap();
        Periods::new(unit * count.parse().unwrap(), zone, Some(start).filter(|start| !start.is_empty()))
    }

    #[test]
    fn periods_follow_the_calendar_of_their_zone() {
        let at = |text: &str| format!("2026-{text}Z").parse::<Timestamp>().unwrap();
        for (length, zone, start, from, to) in [
            ("1day", "", "", "03-29T00:00", "03-30T00:00"),
            // From a Thursday, like the epoch.
            ("1week", "", "", "03-26T00:00", "04-02T00:00"),
            ("1week", "UTC", "", "03-23T00:00", "03-30T00:00"),
            ("1week", "America/Chicago", "Sun 6:00", "03-01T12:00", "03-08T11:00"),
            ("1day", "Europe/Berlin", "", "03-28T23:00", "03-29T22:00"),
            ("1day", "Europe/Berlin", "", "10-24T22:00", "10-25T23:00"),
            // A start that is skipped, and one that is repeated.
            ("1day", "Europe/Berlin", "02:30", "03-29T01:30", "03-30T00:30"),
            ("1day", "Europe/Berlin", "02:30", "10-25T00:30", "10-26T01:30"),
            ("1h", "Europe/Berlin", "", "10-25T00:00", "10-25T01:00"),
            ("1h", "Europe/Berlin", "", "10-25T01:00", "10-25T02:00"),
            ("1h", "Asia/Kolkata", "", "06-01T00:30", "06-01T01:30"),
            ("1day", "Asia/Kathmandu", "", "06-01T18:15", "06-02T18:15"),
            ("1day", "Australia/Lord_Howe", "", "10-03T13:30", "10-04T13:00"),
            ("1month", "Asia/Tokyo", "", "01-31T15:00", "02-28T15:00"),
            ("1month", "", "", "02-01T00:00", "03-01T00:00"),
            ("6months", "", "", "01-01T00:00", "07-01T00:00"),
            ("3months", "", "15 12:00", "04-15T12:00", "07-15T12:00"),
        ] {
            let periods = periods(length, zone, start).unwrap();
            for moment in [at(from), at(to) - SignedDuration::from_micros(1)] {
                assert_eq!(periods.around(moment), Some(at(from)..at(to)), "{length} {zone} {start}");
            }
        }
    }

    #[test]
    fn nightly_job_gets_one_period_per_day_even_a_second_early() {
        for (zone, hour, minute, start) in [
            ("Europe/Berlin", 1, 15, ""),
            ("Europe/London", 0, 15, ""),
            ("America/Chicago", 18, 30, ""),
            ("Asia/Tokyo", 9, 0, ""),
            ("America/St_Johns", 23, 59, "12:00"),
            ("America/Santiago", 0, 0, "12:00"),
        ] {
            let periods = periods("1day", zone, start).unwrap();
            let mut last_end = None;
            for day in date(2026, 1, 1).series(Span::new().days(1)).take(366) {
                let due = day.at(hour, minute, 0, 0).in_tz(zone).unwrap().timestamp();
                let period = periods.around(due).unwrap();
                assert!(period.contains(&(due - SignedDuration::from_secs(1))), "{zone} {day}");
                assert!(last_end.replace(period.end).is_none_or(|end| end == period.start), "{zone} {day}");
            }
        }
    }

    #[test]
    fn start_that_does_not_fit_the_period_is_rejected() {
        for (length, start) in [
            ("1day", "mon"),
            ("1day", "6"),
            ("1day", "25:00"),
            ("1week", "s"),
            ("1week", "mon tue"),
            ("1month", "29"),
            ("1month", "0"),
        ] {
            assert!(
                periods(length, "", start).unwrap_err().to_string().contains("such as"),
                "{length} {start}"
            );
        }
    }

    #[test]
    fn period_start_round_trips_and_any_accepted_one_divides_time() {
        check(1_500, |random| {
            let time = Time::new(random.i8(0..24), random.i8(0..60), random.i8(0..60), 0).unwrap();
            let (weekday, day) = (random.usize(..7), random.i8(1..=28));
            let moment = Timestamp::from_second(random.i64(0..1 << 33)).unwrap();
            let (length, start) = match random.u8(..3) {
                0 => (DAY, time.to_string()),
                1 => (WEEK, format!("{} {time}", &WEEKDAYS[weekday][..random.usize(3..=6)])),
                _ => (MONTH, format!("{time} {day}")),
            };
            let period = Periods::new(length, None, Some(&start)).unwrap().around(moment).unwrap();
            let begins = TimeZone::UTC.to_datetime(period.start);
            assert_eq!(begins.time(), time, "{start}");
            assert!(length != MONTH || begins.day() == day, "{start}");
            let read_weekday = usize::try_from(begins.weekday().to_monday_zero_offset()).unwrap();
            assert!(length != WEEK || read_weekday == weekday, "{start}");

            let start = mutated_text(random, &start);
            if let Ok(periods) = Periods::new(length, None, Some(&start)) {
                let period = periods.around(moment).unwrap();
                assert!(period.contains(&moment), "{start:?}");
                assert_eq!(periods.around(period.end).unwrap().start, period.end, "{start:?}");
            }
        });
    }
}
