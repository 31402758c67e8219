//! Formats holders, names and durations as text that is safe to print.

use std::fmt::Write as _;
use std::time::Duration;

use anstyle::{AnsiColor, Style};
use leasehold::{Escaped, Holder, LockView, Locks, Name, Record, Waiter};
use serde_json::{Value, json};

use crate::about::{ProcessInfo, user_metadata};
use crate::plan::human;

pub(crate) const HEADING: Style = Style::new().bold();
/// Healthy or free.
pub(crate) const GOOD: Style = AnsiColor::Green.on_default();
/// Needs attention, or held.
pub(crate) const WARN: Style = AnsiColor::Yellow.on_default();
pub(crate) const BAD: Style = AnsiColor::Red.on_default().bold();
pub(crate) const DIM: Style = Style::new().dimmed();

/// Wraps `text` in ANSI codes, which `print` strips unless colour is enabled.
pub(crate) fn styled(style: Style, text: impl std::fmt::Display) -> String {
    format!("{style}{text}{style:#}")
}

/// `knows_waiters` is whether the store can count waiters.
pub(crate) fn lock_json(view: &LockView, knows_waiters: bool) -> Value {
    let mut object = named_json(&view.name, "name");
    object["held"] = view.holder.is_some().into();
    object["holder"] = view.holder.as_ref().map(holder_json).into();
    object["last_token"] = json!(view.last_token);
    object["waiters"] = knows_waiters.then_some(view.waiters).into();
    object
}

pub(crate) fn lock_with_queue_json(view: &LockView, knows_waiters: bool) -> Value {
    let mut object = lock_json(view, knows_waiters);
    let queue = view.queue.iter().zip(1_u64..).map(|(waiter, position)| waiter_json(waiter, position, view));
    object["queue"] = queue.collect();
    object
}

/// An object with the lock's name under `key`.
pub(crate) fn named_json(name: &Name, key: &str) -> Value {
    let shown = name.to_string();
    let mut object = json!({ key: shown });
    // Escaping is ambiguous, so add the exact bytes.
    if shown.as_bytes() != name.as_bytes() {
        let hex = name.as_bytes().iter().fold(String::new(), |mut hex, byte| {
            let _ = write!(hex, "{byte:02x}");
            hex
        });
        object[format!("{key}_hex")] = hex.into();
    }
    object
}

/// An object with the fields of both.
pub(crate) fn merged(mut object: Value, more: Value) -> Value {
    if let (Some(object), Value::Object(more)) = (object.as_object_mut(), more) {
        object.extend(more);
    }
    object
}

pub(crate) fn json_lines(objects: impl IntoIterator<Item = Value>) -> String {
    objects.into_iter().fold(String::new(), |text, object| text + &json_line(&object))
}

/// One line of JSON, with characters that could control a terminal escaped as `\uXXXX`.
pub(crate) fn json_line(object: &Value) -> String {
    let plain = object.to_string();
    let mut text = String::with_capacity(plain.len() + 1);
    for c in plain.chars() {
        // These occur only inside strings, and the encoder has already escaped everything below the space.
        if c > '~' && escaped(c.encode_utf8(&mut [0; 4])).starts_with('\\') {
            for unit in c.encode_utf16(&mut [0; 2]) {
                let _ = write!(text, "\\u{unit:04x}");
            }
        } else {
            text.push(c);
        }
    }
    text + "\n"
}

pub(crate) fn holder_json(holder: &Holder) -> Value {
    let record = holder.record.clone().unwrap_or_default();
    let ProcessInfo { user, command, .. } = ProcessInfo::of(&record);
    json!({
        "token": holder.token,
        "owner": record.owner,
        "host": record.host,
        "pid": record.pid,
        "label": record.label,
        "meta": user_metadata(&record),
        "user": user,
        "command": command,
        "remaining_ms": holder.remaining.map(millis),
        "since_unix_ms": holder.since_unix_micros.map(|micros| micros / 1000),
        "claim": holder.id.map(|id| id.to_string()),
        "foreign": holder.foreign,
    })
}

fn waiter_json(waiter: &Waiter, position: u64, view: &LockView) -> Value {
    let record = waiter.record.clone().unwrap_or_default();
    let ProcessInfo { user, command, .. } = ProcessInfo::of(&record);
    json!({
        "position": position,
        "owner": record.owner,
        "host": record.host,
        "pid": record.pid,
        "label": record.label,
        "meta": user_metadata(&record),
        "user": user,
        "command": command,
        "since_unix_ms": waiter.since_unix_micros.map(|micros| micros / 1000),
        "waiting_ms": age(waiter.since_unix_micros, view).map(millis),
        "claim": waiter.id.to_string(),
    })
}

pub(crate) fn millis(span: Duration) -> u64 {
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX)
}

/// A short name for a holder.
pub(crate) fn holder_name(holder: &Holder) -> String {
    match (&holder.record, &holder.foreign) {
        (_, Some(foreign)) => format!("another library ({foreign})"),
        (Some(record), None) => record.owner.as_deref().map_or_else(|| holding_process(record), escaped),
        (None, None) => "unknown".into(),
    }
}

pub(crate) fn holder_with_label(holder: &Holder) -> String {
    match holder.record.as_ref().and_then(|record| record.label.as_deref()) {
        Some(label) => format!("{} \"{}\"", holder_name(holder), escaped(label)),
        None => holder_name(holder),
    }
}

/// The process of a holder. That of `acquire` has exited, so its pid would mislead.
pub(crate) fn holding_process(record: &Record) -> String {
    if ProcessInfo::of(record).is_handle() {
        format!("{} (handle)", escaped(&record.host))
    } else {
        process(record)
    }
}

/// The store's location, without secrets.
pub(crate) fn store(locks: &Locks) -> String {
    escaped(&locks.location())
}

/// A short name for a waiter.
pub(crate) fn waiter(waiter: &Waiter) -> String {
    waiter.record.as_ref().map_or_else(|| "unknown".into(), owner_or_process)
}

fn owner_or_process(record: &Record) -> String {
    record.owner.as_deref().map_or_else(|| process(record), escaped)
}

pub(crate) fn process(record: &Record) -> String {
    format!("{}:{}", escaped(&record.host), record.pid)
}

/// Makes untrusted text safe to print.
pub(crate) fn escaped(text: &str) -> String {
    Escaped(text.as_bytes()).to_string()
}

/// The age of a timestamp when the view was taken, by the store's clock.
pub(crate) fn age(unix_micros: Option<u64>, view: &LockView) -> Option<Duration> {
    let now = view.now_unix_micros.map_or_else(leasehold::clock::wall, Duration::from_micros);
    now.checked_sub(Duration::from_micros(unix_micros?))
}

/// Converts the times in a fresh view to the local clock, so that ages keep advancing between polls.
pub(crate) fn to_local_clock(view: &mut LockView) {
    let Some(theirs) = view.now_unix_micros.take() else { return };
    let ours = u64::try_from(leasehold::clock::wall().as_micros()).unwrap_or(theirs);
    let waiters = view.queue.iter_mut().map(|waiter| &mut waiter.since_unix_micros);
    for since in waiters.chain(view.holder.as_mut().map(|holder| &mut holder.since_unix_micros)).flatten() {
        *since = since.saturating_add(ours).saturating_sub(theirs);
    }
}

/// A duration in one unit, rounded down.
pub(crate) fn brief(span: Duration) -> String {
    match span.as_secs() {
        seconds @ ..120 => format!("{seconds}s"),
        seconds @ 120..7200 => format!("{}m", seconds / 60),
        seconds @ 7200..172_800 => format!("{}h", seconds / 3600),
        seconds => format!("{}d", seconds / 86_400),
    }
}

/// A duration, rounded to seconds from ten seconds up to avoid false precision.
pub(crate) fn rough(span: Duration) -> String {
    human(if span >= Duration::from_secs(10) { Duration::from_secs(span.as_secs()) } else { span })
}

/// Aligns columns by their visible width.
pub(crate) fn table(headings: &[&str], rows: &[Vec<String>]) -> String {
    let widths: Vec<usize> = headings
        .iter()
        .enumerate()
        .map(|(at, heading)| {
            rows.iter().map(|row| width(&row[at])).chain([width(heading)]).max().unwrap_or(0)
        })
        .collect();
    let mut text = String::new();
    let mut line = |cells: &mut dyn Iterator<Item = String>| {
        let padded = cells.zip(&widths).map(|(cell, &wide)| {
            let padding = wide - width(&cell);
            format!("{cell}{:padding$}", "")
        });
        let joined = padded.collect::<Vec<_>>().join("  ");
        let _ = writeln!(text, "{}", joined.trim_end());
    };
    line(&mut headings.iter().map(|heading| styled(HEADING, heading)));
    for row in rows {
        line(&mut row.iter().cloned());
    }
    text
}

/// The width in terminal cells, ignoring ANSI codes.
pub(crate) fn width(text: &str) -> usize {
    ratatui::text::Span::raw(anstream::adapter::strip_str(text).to_string()).width()
}

#[cfg(test)]
mod tests {
    use leasehold::{FencingToken, Name, Record};

    use super::*;

    #[test]
    fn coloured_columns_are_aligned() {
        let rows = vec![vec![styled(BAD, "é"), "1".into()], vec!["long".into(), styled(GOOD, "2")]];
        let text = anstream::adapter::strip_str(&table(&["A", "B"], &rows)).to_string();
        assert_eq!(text, "A     B\né     1\nlong  2\n");
    }

    #[test]
    fn control_characters_are_escaped_losslessly() {
        let object = json!({ "label": "\u{9b}31m \u{202e}\u{7f}\n é \\ \u{1f600}", "n": 1 });
        let line = json_line(&object);
        assert_eq!(serde_json::from_str::<Value>(&line).unwrap(), object);
        assert_eq!(escaped(line.trim_end()), line.trim_end());
        assert!(line.contains("\\u009b31m \\u202e\\u007f\\n é \\\\ \u{1f600}"), "{line}");
    }

    #[test]
    fn untrusted_names_and_hosts_are_escaped() {
        let mut view = LockView::free(Name::new(b"a\x1b[2J\xff").unwrap());
        let mut holder = Holder::default();
        holder.token = Some(FencingToken::new(7));
        holder.record = Some(Record { host: "h\x1b]0;x\x07".into(), pid: 3, ..Record::default() });
        assert_eq!(holder_name(&holder), "h\\u{1b}]0;x\\u{7}:3");
        view.holder = Some(holder);
        let json = lock_json(&view, true);
        assert_eq!(json["name"], "a\\u{1b}[2J\\xff");
        assert_eq!(json["name_hex"], "611b5b324aff");
        assert_eq!(json["holder"]["token"], 7);
    }
}
