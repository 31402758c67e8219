//! Values as the pages show them.
#![allow(
    clippy::ref_option,
    clippy::trivially_copy_pass_by_ref,
    reason = "templates pass fields by reference"
)]

use std::time::{Duration, SystemTime};

use leasehold::once::{Entry, History, State};
use leasehold::{LockView, Name};
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};

use crate::output::text;

const UNKNOWN: &str = "–";

/// Relative, so that a proxy can serve the dashboard below any path.
pub(super) fn link(name: &Name) -> String {
    format!("show?name={}", percent_encode(name.as_bytes(), NON_ALPHANUMERIC))
}

/// The name as the last argument of a command.
pub(super) fn argument(name: &Name) -> String {
    let (bytes, shown) = (name.as_bytes(), name.to_string());
    let word = if bytes.iter().all(|byte| byte.is_ascii_alphanumeric() || b"-_.:/".contains(byte)) {
        shown
    } else if shown.as_bytes() == bytes {
        format!("'{}'", shown.replace('\'', r"'\''"))
    } else {
        // A shell that lacks this form would end the word at `\'`.
        format!("$'{}'", percent_encode(bytes, NON_ALPHANUMERIC).to_string().replace('%', r"\x"))
    };
    if bytes.starts_with(b"-") { format!("-- {word}") } else { word }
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
    let longest = history.runs().iter().map(millis).fold(1, u128::max);
    let bar = |(run, place)| {
        let height = 4 + 12 * millis(run) / longest;
        Bar { run, x: 8 * place + 1, y: if class(run) == "failed" { 19 } else { 17 - height }, height }
    };
    history.runs().iter().zip((0..20).rev()).map(bar).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs bash"]
    fn shell_reads_any_name_back_from_its_argument() {
        let pieces: Vec<_> =
            b"a,-, ,',\",\\,$x,*,~,!,\n,\x1b,\xff,\xc3\xa9,%41,#,{a,F".split(|&it| it == b',').collect();
        let (mut random, mut script, mut expected) = (fastrand::Rng::with_seed(1), String::new(), Vec::new());
        for _ in 0..500 {
            let name: Vec<u8> =
                (0..random.usize(1..6)).flat_map(|_| pieces[random.usize(..pieces.len())]).copied().collect();
            script.extend([r"printf '%s\0' ", &argument(&Name::new(&name).unwrap()), "\n"]);
            expected.extend([if name[0] == b'-' { &b"--\0"[..] } else { b"" }, &name, b"\0"].concat());
        }
        assert_eq!(
            std::process::Command::new("bash").args(["-c", &script]).output().unwrap().stdout,
            expected
        );
    }
}
