//! `--once-per` of `run` and `hold`: its flags, its records, and what it says about a schedule and an earlier run.

pub(crate) mod args;
pub(crate) mod history;
pub(crate) mod recording;

use std::ops::Range;
use std::time::UNIX_EPOCH;

use leasehold::clock;
use leasehold::once::{PastRun, Schedule};

use crate::output::text::{self, escaped};

/// For `--explain`.
pub(crate) fn plan(schedule: &Schedule) -> String {
    let per = text::duration(schedule.length());
    let what = match (schedule.slot_key(), schedule.period_at(UNIX_EPOCH + clock::wall())) {
        (Some(key), _) => format!("one run for slot \"{key}\", remembered for {per}"),
        (None, Some(Range { start, end })) => format!(
            "one run per {per}, now from {} to {} ({})",
            schedule.local_time(start),
            schedule.local_time(end),
            schedule.zone_name()
        ),
        (None, None) => format!("one run per {per}"),
    };
    format!("{what}; a failed run {}", if schedule.retries_failed() { "is retried" } else { "counts too" })
}

/// Whether even `--quiet` reports the earlier run.
pub(crate) fn needs_attention(past: &PastRun) -> bool {
    past.run.code() != 0 || past.is_in_future()
}

pub(crate) fn message(past: &PastRun, schedule: &Schedule) -> String {
    let (name, host, code) = (past.run.name(), escaped(past.run.host()), past.run.code());
    let failed = if code == 0 { String::new() } else { format!(" and failed (exit {code})") };
    if let Some(started) = past.run.started().filter(|_| past.is_in_future()) {
        return format!(
            "{name} already ran on {host}{failed}, dated {} ({}), which is in the future; check the clocks, \
             then use `leasehold once clear`",
            schedule.local_time(started),
            schedule.zone_name()
        );
    }
    let when = past.when(schedule);
    let advice = if code == 0 { "" } else { "; --retry-failed runs it again" };
    format!("{name} already ran {when} on {host}{failed}{advice}")
}

#[cfg(test)]
mod tests {
    use leasehold::once::{DAY, Run};
    use leasehold::{Name, Record};

    use super::*;

    #[test]
    fn the_message_names_period_host_and_outcome_and_is_safe_to_print() {
        let daily = Schedule::every(DAY).unwrap();
        let report = |day: u32, code: u8| {
            let fields = [("code", code.to_string()), ("started-ms", (DAY * day).as_millis().to_string())];
            let metadata = fields.map(|(key, value)| (key.to_owned(), value)).into();
            let record = Record { host: "h\x1b".into(), metadata, ..Record::default() };
            let run = Run::from_note(Name::new("x").unwrap(), "once-latest:86400000".into(), record).unwrap();
            let past = PastRun { run, period: daily.period_at(UNIX_EPOCH + DAY * 5) };
            (message(&past, &daily), needs_attention(&past))
        };
        assert_eq!(report(5, 0), ("x already ran today (UTC) on h\\u{1b}".into(), false));
        let failed =
            "x already ran today (UTC) on h\\u{1b} and failed (exit 3); --retry-failed runs it again";
        assert_eq!(report(5, 3), (failed.into(), true));
        let (ahead, needs_attention) = report(7, 0);
        assert!(
            needs_attention && ahead.contains("1970-01-08 00:00:00 (UTC), which is in the future"),
            "{ahead}"
        );
    }
}
