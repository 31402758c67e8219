//! Values as the pages show them.
#![allow(
    clippy::ref_option,
    clippy::trivially_copy_pass_by_ref,
    reason = "templates pass fields by reference"
)]

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use leasehold::admin::{LockView, Record};
use leasehold::once::{Entry, History, JobState, JobStatus, State};
use leasehold::store::Name;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};

use crate::once::history::recent;
use crate::output::text;

const UNKNOWN: &str = "–";

/// Relative, so that a proxy can serve the dashboard below any path.
pub(super) fn link(name: &Name) -> String {
    format!("show?name={}", percent_encode(name.as_bytes(), NON_ALPHANUMERIC))
}

/// Whether a browser would hide some of its spaces.
pub(super) fn is_spaced(name: &Name) -> bool {
    let bytes = name.as_bytes();
    bytes.starts_with(b" ") || bytes.ends_with(b" ") || bytes.array_windows().any(|pair| pair == b"  ")
}

/// With escapes for the characters that pass for a space.
pub(super) fn name(name: &Name) -> String {
    let shown =
        |c: char| if c.is_whitespace() && c != ' ' { c.escape_unicode().to_string() } else { c.into() };
    name.to_string().chars().map(shown).collect()
}

/// The program of a holder or waiter, and its process if an owner stands in for that.
pub(super) fn origin(record: &Option<Record>) -> String {
    let Some(record) = record else { return String::new() };
    let process = record.owner.as_ref().map(|_| text::holding_process(record));
    text::program(record).into_iter().chain(process).collect::<Vec<_>>().join(" on ")
}

/// The time of day, or the date if that would be ambiguous.
pub(super) fn clock_time(time: &SystemTime, now: SystemTime) -> String {
    let distance = now.duration_since(*time).unwrap_or_else(|ahead| ahead.duration());
    let full = utc(time);
    let (date, hour) = full.split_once(' ').unwrap_or_default();
    if distance < Duration::from_hours(20) { hour } else { date }.into()
}

/// When a hold or a wait began.
pub(super) fn since(micros: &Option<u64>, lock: &LockView) -> String {
    let Some((micros, age)) = micros.zip(text::age(*micros, lock)) else { return String::new() };
    let time = UNIX_EPOCH + Duration::from_micros(micros);
    clock_time(&time, time + age)
}

pub(super) fn utc(time: &SystemTime) -> String {
    humantime::format_rfc3339_seconds(*time).to_string().replace('T', " ").replace('Z', " UTC")
}

/// By the clock that the job's state goes by.
pub(super) fn relative(time: &SystemTime, history: &History) -> String {
    match history.read_at().duration_since(*time) {
        Ok(age) => format!("{} ago", text::brief(age)),
        Err(ahead) => format!("in {}", text::brief(ahead.duration())),
    }
}

pub(super) fn last_success(history: &History) -> Option<SystemTime> {
    history.last_success()?.ended()
}

pub(super) fn span(span: &Option<Duration>) -> String {
    span.map_or_else(|| UNKNOWN.into(), text::rough)
}

pub(super) fn age(since: &Option<u64>, lock: &LockView) -> String {
    text::age(*since, lock).map_or_else(|| UNKNOWN.into(), text::brief)
}

/// The state of a job, and what that alone would hide.
pub(super) fn state(job: &JobStatus) -> &'static str {
    if job.state == JobState::Running && job.is_trouble() {
        "running after a failure"
    } else {
        job.state.as_str()
    }
}

/// The class that colours a job.
pub(super) fn tone(job: &JobStatus) -> JobState {
    if job.state == JobState::Running && job.is_trouble() { JobState::Failed } else { job.state }
}

pub(super) fn class(run: &Entry) -> &'static str {
    if matches!(run.state, State::Succeeded | State::Running) { run.state.as_str() } else { "failed" }
}

/// One run in a strip that is 160 wide and 36 high.
pub(super) struct Bar<'a> {
    pub(super) run: &'a Entry,
    pub(super) x: i32,
    pub(super) y: u128,
    pub(super) height: u128,
}

/// The newest run is on the right, and the longest has the full height. A failure hangs below the line.
pub(super) fn bars(history: &History) -> Vec<Bar<'_>> {
    let millis = |run: &Entry| run.duration.unwrap_or_default().as_millis();
    let longest = recent(history).iter().map(millis).fold(1, u128::max);
    let bar = |(run, place)| {
        let height = 4 + 12 * millis(run) / longest;
        Bar { run, x: 8 * place + 1, y: if class(run) == "failed" { 19 } else { 17 - height }, height }
    };
    recent(history).iter().zip((0..20).rev()).map(bar).collect()
}
