//! The jobs of `run` and `hold`: their flags, their records, and what they say about a schedule and an earlier run.

pub(crate) mod args;
pub(crate) mod history;
pub(crate) mod recording;

use std::ops::Range;
use std::time::{SystemTime, UNIX_EPOCH};

use leasehold::clock;
use leasehold::once::{PastRun, Schedule};
use leasehold::store::Name;

use crate::output::shell::{argument, quoted};
use crate::output::text::{self, escaped};

/// For `--explain`.
pub(crate) fn plan(schedule: &Schedule) -> String {
    let per = text::duration(schedule.length());
    let what = match (schedule.slot_key(), schedule.period_at(UNIX_EPOCH + clock::wall())) {
        (Some(key), _) => format!("one run for slot \"{key}\", remembered for {per}"),
        _ if schedule.cron_line().is_some() => {
            let tick = schedule.tick_of(UNIX_EPOCH + clock::wall()).unwrap_or(UNIX_EPOCH);
            format!("one run per tick of {schedule}, now that of {}", schedule.local_time(tick))
        }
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

/// The next ticks of a cron line, for `--explain`.
pub(crate) fn next_ticks(schedule: &Schedule) -> Vec<SystemTime> {
    const SHOWN: usize = 5;
    let now = schedule.cron_line().map(|_| UNIX_EPOCH + clock::wall());
    std::iter::successors(now, |time| Some(schedule.period_at(*time)?.end)).skip(1).take(SHOWN).collect()
}

/// Whether even `--quiet` reports the earlier run.
pub(crate) fn needs_attention(past: &PastRun) -> bool {
    past.run.code() != 0 || past.is_in_future()
}

/// The command that lets a job run again. Without `--slot`, it would clear the job's other slots too.
pub(crate) fn clear_command(name: &Name, slot: Option<&str>) -> String {
    let slot = slot.map_or_default(|key| format!("--slot={} ", quoted(key.as_bytes())));
    format!("leasehold jobs clear {slot}{}", argument(name))
}

const UNCONFIRMED: &str = "it may have finished, so no host retries it. If its work is not done";

/// Why a failed run that exited 0 is not retried, and how to repeat it with `clear`, its [`clear_command`].
pub(crate) fn unconfirmed(clear: &str) -> String {
    format!("{UNCONFIRMED}, run `{clear}` and start it again")
}

/// Like [`unconfirmed`], for a job of a crontab. A cron runner does not go back to a tick that was cleared.
pub(crate) fn unconfirmed_in_crontab(name: &Name) -> String {
    format!("{UNCONFIRMED}, run `leasehold cron FILE --run {}`", quoted(name.as_bytes()))
}

/// When and where the job ran, and how that ended.
pub(crate) fn summary(past: &PastRun, schedule: &Schedule) -> String {
    let (name, host, code) = (past.run.name(), escaped(past.run.host()), past.run.code());
    let failed = if code == 0 { String::new() } else { format!(" and failed (exit {code})") };
    if let Some(started) = past.run.started().filter(|_| past.is_in_future()) {
        return format!(
            "{name} already ran on {host}{failed}, dated {} ({}), which is in the future",
            schedule.local_time(started),
            schedule.zone_name()
        );
    }
    let ending = if past.run.was_stopped() { " and was stopped" } else { &failed };
    format!("{name} already ran {} on {host}{ending}", past.when(schedule))
}

/// The summary, and how to run the job again.
pub(crate) fn message(past: &PastRun, schedule: &Schedule) -> String {
    let summary = summary(past, schedule);
    let clear = clear_command(past.run.name(), schedule.slot_key());
    if past.is_in_future() {
        format!("{summary}; check the clocks, then use `{clear}`")
    } else if past.run.was_stopped() {
        format!("{summary}; `{clear}` lets it run again")
    } else if past.run.may_have_finished() {
        format!("{summary}; {}", unconfirmed(&clear))
    } else if past.run.code() != 0 {
        format!("{summary}; --retry-failed runs it again")
    } else {
        summary
    }
}

#[cfg(test)]
mod tests {
    use leasehold::admin::Record;
    use leasehold::once::{DAY, Run};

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
