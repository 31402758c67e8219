//! The history of a job as text.

use std::time::{Duration, SystemTime};

use leasehold::once::{Entry, History, JobStatus, State};
use leasehold::store::Name;

use crate::output::text::{self, escaped};
use crate::output::{shell, style};

/// The cause of a run that exited 0 while its background processes were still running. It is stored, so it must
/// not change.
pub(crate) const BACKGROUND_STOPPED: &str = "its background processes were stopped";

/// The last 20 runs, without the older failure that a history may keep.
pub(crate) fn recent(history: &History) -> &[Entry] {
    history.runs().get(..20).unwrap_or(history.runs())
}

pub(crate) fn table(history: &History) -> String {
    let row = |run: &Entry| {
        let mut row = vec![
            humantime::format_rfc3339_seconds(run.started).to_string(),
            run.duration.map_or_else(|| "-".into(), text::rough),
            escaped(&run.host),
            run.token.to_string(),
            outcome(run),
        ];
        let slot = run.slot.as_ref().map(|key| format!("slot {key}"));
        let about: Vec<_> = slot.iter().chain(&run.label).map(|text| escaped(text)).collect();
        row.push(about.join(": "));
        row
    };
    let rows: Vec<_> = history.runs().iter().map(row).collect();
    let mut headings = vec!["STARTED", "TOOK", "HOST", "TOKEN", "STATE"];
    headings.extend(
        history.runs().iter().any(|run| run.slot.is_some() || run.label.is_some()).then_some("ABOUT"),
    );
    style::table(&headings, &rows)
}

/// Such as `failed (exit 3)` or `failed (time limit)`.
pub(crate) fn outcome(run: &Entry) -> String {
    format!("{}{}", run.state, exit(run))
}

fn exit(run: &Entry) -> String {
    let code = || run.code.filter(|code| *code != 0).map(|code| format!("exit {code}"));
    run.cause.as_deref().map(escaped).or_else(code).map_or_default(|why| format!(" ({why})"))
}

pub(crate) fn ago(history: &History, time: SystemTime) -> String {
    match history.read_at().duration_since(time) {
        Err(ahead) if ahead.duration().as_secs() > 0 => {
            format!("{} in the future", text::brief(ahead.duration()))
        }
        age => format!("{} ago", text::brief(age.unwrap_or_default())),
    }
}

/// What a run did, such as `failed (exit 3) 2h ago on db1`.
pub(crate) fn describe(history: &History, run: &Entry) -> String {
    let (host, when) = (escaped(&run.host), ago(history, run.ended().unwrap_or(run.started)));
    match run.state {
        State::Running => format!("started {when} on {host} and is still running"),
        State::Vanished => format!("started {when} on {host} and vanished"),
        State::Interrupted => format!("was interrupted{} {when} on {host}", exit(run)),
        State::Lost if run.cause.is_some() => format!("lost its lock{} {when} on {host}", exit(run)),
        State::Lost => format!("lost its lock {when} on {host}"),
        state => format!("{state}{} {when} on {host}", exit(run)),
    }
}

/// Why a job is shown as off schedule, if it is.
pub(crate) fn off_schedule(job: &JobStatus) -> Option<String> {
    Some(format!(
        "a call {} matched no scheduled time, and was skipped; make --cron and --time-zone match your scheduler, then \
         clear this warning by running `leasehold jobs declare {}` with the job's schedule options",
        ago(&job.history, job.off_schedule?),
        shell::quoted(job.name.as_bytes())
    ))
}

fn missing(name: &Name, store: &str) -> String {
    format!("{name} has no history in {store}; `run` with --cron, --once-per or --record keeps one")
}

/// The line that `once check` prints.
pub(crate) fn verdict(name: &Name, history: &History, within: Duration, store: &str) -> String {
    let Some(last) = history.runs().first() else { return missing(name, store) };
    let failures = match leasehold::internal::failures(history) {
        0 => String::new(),
        1 => "; 1 failure".into(),
        count => format!("; {count} failures in a row"),
    };
    let success = match history.last_success() {
        Some(run) if history.succeeded_within(within) && !failures.is_empty() => {
            let (success, last) = (describe(history, run), describe(history, last));
            return format!("{name} {success}{failures} since then; its last run {last}");
        }
        Some(run) if history.succeeded_within(within) => return format!("{name} {}", describe(history, run)),
        Some(run) => format!("it last {}", describe(history, run)),
        None => "no success is known".into(),
    };
    match last.state {
        State::Succeeded => format!("{name} is overdue: {success}, and has not started since"),
        _ => format!("{name} is overdue: {success}; its last run {}{failures}", describe(history, last)),
    }
}
