//! Locks, holders and waiters as JSON.

use std::fmt::Write as _;
use std::time::Duration;

use leasehold::Mode;
use leasehold::admin::{Holder, LockView, Record, Waiter};
use leasehold::store::Name;
use serde_json::{Value, json};

use super::group;
use super::text::{self, escaped};
use crate::lock::process_info::{ProcessInfo, user_metadata};

/// `knows_waiters` is whether the store can count waiters.
pub(crate) fn lock(view: &LockView, knows_waiters: bool) -> Value {
    let mut object = named(&view.name, "name");
    object["held"] = view.holder.is_some().into();
    object["holder"] = view.holder.as_ref().map(holder).into();
    if group::holds(view) {
        object["holders"] = view.holders().map(holder).collect();
    }
    if let Some(left) = view.grace_left {
        object["grace_left_ms"] = millis(left).into();
    }
    object["last_token"] = json!(view.last_token);
    object["waiters"] = knows_waiters.then_some(view.waiters).into();
    object
}

pub(crate) fn lock_with_queue(view: &LockView, knows_waiters: bool) -> Value {
    let mut object = lock(view, knows_waiters);
    let queue = view.queue.iter().zip(1_u64..).map(|(entry, position)| waiter(entry, position, view));
    object["queue"] = queue.collect();
    object
}

/// An object with the lock's name under `key`.
pub(crate) fn named(name: &Name, key: &str) -> Value {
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

/// Adds the field `mode`, unless it is exclusive.
pub(crate) fn with_mode(mut object: Value, mode: Mode) -> Value {
    if !mode.is_exclusive() {
        object["mode"] = json!(mode);
    }
    object
}

pub(crate) fn lines(objects: impl IntoIterator<Item = Value>) -> String {
    objects.into_iter().fold(String::new(), |text, object| text + &line(&object))
}

/// One line of JSON, with characters that could control a terminal escaped as `\uXXXX`.
pub(crate) fn line(object: &Value) -> String {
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

pub(crate) fn holder(holder: &Holder) -> Value {
    let fields = json!({
        "token": holder.token,
        "remaining_ms": holder.remaining.map(millis),
        "since_unix_ms": holder.since_unix_micros.map(|micros| micros / 1000),
        "claim": holder.id.map(|id| id.to_string()),
        "foreign": holder.foreign,
    });
    merged(record_fields(holder.record.as_ref()), with_mode(fields, holder.mode))
}

fn waiter(waiter: &Waiter, position: u64, view: &LockView) -> Value {
    let fields = json!({
        "position": position,
        "since_unix_ms": waiter.since_unix_micros.map(|micros| micros / 1000),
        "waiting_ms": text::age(waiter.since_unix_micros, view).map(millis),
        "claim": waiter.id.to_string(),
    });
    merged(record_fields(waiter.record.as_ref()), with_mode(fields, waiter.mode))
}

/// The fields that holders and waiters have in common.
fn record_fields(record: Option<&Record>) -> Value {
    let record = record.cloned().unwrap_or_default();
    let ProcessInfo { user, command, .. } = ProcessInfo::of(&record);
    json!({
        "owner": record.owner,
        "host": record.host,
        "pid": record.pid,
        "label": record.label,
        "meta": user_metadata(&record),
        "user": user,
        "command": command,
    })
}

pub(crate) fn millis(span: Duration) -> u64 {
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {

    use leasehold::FencingToken;

    use super::*;
    use crate::output::text::holder_name;

    #[test]
    fn control_characters_are_escaped_losslessly() {
        let object = json!({ "label": "\u{9b}31m \u{202e}\u{7f}\n é \\ \u{1f600}", "n": 1 });
        let line = line(&object);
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
        let json = lock(&view, true);
        assert_eq!(json["name"], "a\\u{1b}[2J\\xff");
        assert_eq!(json["name_hex"], "611b5b324aff");
        assert_eq!(json["holder"]["token"], 7);
    }
}
