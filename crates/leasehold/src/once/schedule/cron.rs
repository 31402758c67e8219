//! The ticks of a cron line, as Debian's cron reads it.

use std::ops::Range;
use std::time::Duration;

use croner::parser::{CronParser, FixedTimeRule};
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp, ZonedDateTime};

use crate::types::{Error, Result};

/// With this limit, the line fits into a job's note.
const MAX_BYTES: usize = 1000;
const MONTHS: &[&str] = &["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"];
const WEEKDAYS: &[&str] = &["sun", "mon", "tue", "wed", "thu", "fri", "sat"];
/// The name of each field, its values, and the words that it takes.
const FIELDS: [(&str, &str, &[&str]); 6] = [
    ("second", "0 to 59", &[]),
    ("minute", "0 to 59", &[]),
    ("hour", "0 to 23", &[]),
    ("day of the month", "1 to 31", &[]),
    ("month", "1 to 12 or jan to dec", MONTHS),
    ("day of the week", "0 to 7 or sun to sat", WEEKDAYS),
];
/// Where a step without an end stops, in each field.
const LAST_VALUES: [u8; 6] = [59, 59, 23, 31, 12, 6];
/// The places of the day of the month and the day of the week.
const DAY_FIELDS: [usize; 2] = [3, 5];

/// A line that fires.
#[derive(Debug)]
pub(crate) struct Cron {
    /// In lower case, with single spaces, and in the forms of Debian's cron, which every release can read.
    pub(crate) text: String,
    engine: croner::Cron,
}

impl Cron {
    pub(crate) fn parse(text: &str) -> Result<Self> {
        if text.len() > MAX_BYTES {
            return Err(Error::invalid(format!("a cron expression has at most {MAX_BYTES} bytes")));
        }
        let text = text.split_whitespace().collect::<Vec<_>>().join(" ").to_ascii_lowercase();
        if text.starts_with("cron_tz=") || text.starts_with("tz=") {
            return Err(Error::invalid(
                "the zone is no part of the line: give it as time_zone (--time-zone)",
            ));
        }
        let text = plain_line(&text);
        let fields = fields(&text)?;
        let engine = engine(fields).ok_or_else(|| wrong_field(fields))?;
        if engine
            .find_next_occurrence(&ZonedDateTime::new(Timestamp::UNIX_EPOCH, TimeZone::UTC), true)
            .is_err()
        {
            return Err(Error::invalid("it never fires: none of its months has that day of the month"));
        }
        Ok(Self { text, engine })
    }

    /// From the last tick up to `moment` until the next one; `None` at the limits of the calendar.
    pub(crate) fn around(&self, moment: Timestamp, zone: &TimeZone) -> Option<Range<Timestamp>> {
        let last = self.engine.find_previous_occurrence(&whole_second(moment, zone)?, true).ok()?;
        Some(last.timestamp()..self.after(moment, zone)?)
    }

    /// The first tick after `moment`.
    pub(crate) fn after(&self, moment: Timestamp, zone: &TimeZone) -> Option<Timestamp> {
        Some(self.engine.find_next_occurrence(&whole_second(moment, zone)?, false).ok()?.timestamp())
    }

    /// A gap between two ticks that exceeds `most`, apart from daylight saving, if two years have one.
    pub(crate) fn gap_beyond(&self, most: Duration) -> Option<Duration> {
        // 2024 and 2025, so that the answer is the same on every day.
        let (mut probe, end) = (Timestamp::from_second(1_704_067_200).ok()?, 1_767_225_600);
        while probe.as_second() < end {
            let period = self.around(probe, &TimeZone::UTC)?;
            let gap = period.end.duration_since(period.start).unsigned_abs();
            if gap > most {
                return Some(gap);
            }
            probe = probe.checked_add(SignedDuration::try_from(most).ok()?).ok()?;
        }
        None
    }
}

fn whole_second(moment: Timestamp, zone: &TimeZone) -> Option<ZonedDateTime> {
    Some(ZonedDateTime::new(Timestamp::from_second(moment.as_second()).ok()?, zone.clone()))
}

/// Rewrites the spellings of Kubernetes and cronie: `1/6` goes on to the last value of its field, `?` is any day, and
/// `sat-sun` is the weekend.
fn plain_line(text: &str) -> String {
    let given: Vec<_> = text.split(' ').collect();
    let Some(skipped) = FIELDS.len().checked_sub(given.len()).filter(|skipped| *skipped <= 1) else {
        return text.into();
    };
    // Six fields with a `?` may be from Quartz, which counts the weekdays from 1.
    let may_be_quartz = skipped == 0 && given[5].contains(|c: char| c.is_ascii_digit());
    let plain_field = |(at, field): (usize, &&str)| {
        if *field == "?" && DAY_FIELDS.contains(&at) && !may_be_quartz {
            return "*".to_owned();
        }
        let terms = field.split(',').map(|term| match term.split_once('/') {
            // With a `*`, the line follows the clock through daylight saving, as it does in Kubernetes.
            Some(("0", step)) if at < DAY_FIELDS[0] => format!("*/{step}"),
            Some((first, step)) if is_value(first, FIELDS[at].2) => {
                format!("{first}-{}/{step}", LAST_VALUES[at])
            }
            _ if at == DAY_FIELDS[1] => number_final_sunday(term).unwrap_or_else(|| term.to_owned()),
            _ => term.to_owned(),
        });
        terms.collect::<Vec<_>>().join(",")
    };
    (skipped..).zip(&given).map(plain_field).collect::<Vec<_>>().join(" ")
}

/// Replaces the `sun` that ends a range by 7, or by 0 if the range also starts there, and so is a single day.
fn number_final_sunday(term: &str) -> Option<String> {
    let (first, step) = term.split_once("-sun")?;
    let last = if first == "sun" || first.parse() == Ok(0_u8) { 0 } else { 7 };
    (is_value(first, WEEKDAYS) && (step.is_empty() || step.starts_with('/')))
        .then(|| format!("{first}-{last}{step}"))
}

fn fields(text: &str) -> Result<[&str; 6]> {
    let line = match text {
        "@yearly" | "@annually" => "0 0 1 1 *",
        "@monthly" => "0 0 1 * *",
        "@weekly" => "0 0 * * 0",
        "@daily" | "@midnight" => "0 0 * * *",
        "@hourly" => "0 * * * *",
        line => line,
    };
    let mut fields: Vec<_> = line.split(' ').collect();
    if fields.len() == 5 {
        fields.insert(0, "0");
    }
    fields.try_into().map_err(|_| {
        Error::invalid(
            "expected five fields (minute, hour, day of the month, month, day of the week), six with the second \
             first, or @hourly, @daily, @weekly, @monthly or @yearly",
        )
    })
}

fn engine(fields: [&str; 6]) -> Option<croner::Cron> {
    if !fields.iter().zip(FIELDS).all(|(field, (_, _, words))| field.split(',').all(|it| is_plain(it, words)))
    {
        return None;
    }
    // For both of these rules, Debian's cron looks only at the first character of a field.
    let [second, minute, hour, day, _, weekday] = fields.map(|field| field.starts_with('*'));
    let rule = if second || minute || hour { FixedTimeRule::NoWildcard } else { FixedTimeRule::All };
    CronParser::builder()
        .dom_and_dow(day || weekday)
        .fixed_time_rule(rule)
        .build()
        .parse(&fields.join(" "))
        .ok()
}

/// Whether Debian's cron has this form too. It lacks `L`, `W`, `#` and `?`.
fn is_plain(term: &str, words: &[&str]) -> bool {
    let is_value = |text: &str| is_value(text, words);
    let is_range = |text: &str| {
        text == "*" || text.split_once('-').is_some_and(|(from, to)| is_value(from) && is_value(to))
    };
    match term.split_once('/') {
        Some((range, step)) => is_range(range) && is_number(step),
        None => is_range(term) || is_value(term),
    }
}

fn is_number(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

fn is_value(text: &str, words: &[&str]) -> bool {
    is_number(text) || words.contains(&text)
}

fn wrong_field(fields: [&str; 6]) -> Error {
    let alone = |at: usize| std::array::from_fn(|other| if other == at { fields[at] } else { "*" });
    let at = (0..fields.len()).find(|at| engine(alone(*at)).is_none()).unwrap_or_default();
    let (name, values, _) = FIELDS[at];
    Error::invalid(format!(
        "the {name} cannot be {:?}: it takes {values}, as in *, 1,3, 1-5, */2 or 1-5/2",
        fields[at]
    ))
}
