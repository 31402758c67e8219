//! Formats the events of `watch` and `top` as escaped text and as JSON.

use std::fmt::Write as _;
use std::time::{Duration, UNIX_EPOCH};

use leasehold::admin::Holder;
use serde_json::{Value, json};

use super::json::{self, millis};
use super::text;
use crate::inspect::tracker::{Event, EventKind};

/// The version of the JSON format. It changes only if an existing field changes its meaning.
const VERSION: u32 = 1;

pub(crate) fn word(kind: EventKind) -> &'static str {
    match kind {
        EventKind::Held => "held",
        EventKind::Acquired => "acquired",
        EventKind::PassedOn => "passed on",
        EventKind::TakenOver => "taken over",
        EventKind::Ended => "ended",
        EventKind::Expired => "expired",
        EventKind::Joined => "joined",
        EventKind::Left => "left",
        EventKind::Lapsed => "lapsed",
        EventKind::Waiters => "waiting",
    }
}

pub(crate) fn details(event: &Event) -> String {
    let before = event.before.as_ref().map_or_default(describe_holder);
    let holder = event.holder.as_ref().map_or_default(describe_holder);
    let mut text = match event.kind {
        EventKind::Held | EventKind::Acquired | EventKind::Joined => format!("by {holder}"),
        EventKind::PassedOn | EventKind::TakenOver => format!("from {before} to {holder}"),
        EventKind::Ended | EventKind::Expired | EventKind::Left | EventKind::Lapsed => {
            format!("was held by {before}")
        }
        EventKind::Waiters => return format!("{}, {} before", event.waiters, event.waiters_before),
    };
    if matches!(event.kind, EventKind::PassedOn | EventKind::TakenOver) && !event.is_direct() {
        text += ", possibly via others";
    }
    if event.waiters > 0 {
        let _ = write!(text, ", {} waiting", event.waiters);
    }
    text
}

/// The holder with its label, token and mode.
fn describe_holder(holder: &Holder) -> String {
    let mut text = text::holder_with_label(holder);
    if let Some(token) = holder.token {
        let _ = write!(text, " (token {token}{})", text::mode_suffix(holder.mode));
    }
    text
}

/// `knows_waiters` is whether the store can count waiters.
pub(crate) fn json(event: &Event, knows_waiters: bool) -> Value {
    let name = match event.kind {
        EventKind::Held => "held",
        EventKind::Acquired => "acquired",
        EventKind::PassedOn => "passed_on",
        EventKind::TakenOver => "taken_over",
        EventKind::Ended => "ended",
        EventKind::Expired => "expired",
        EventKind::Joined => "joined",
        EventKind::Left => "left",
        EventKind::Lapsed => "lapsed",
        EventKind::Waiters => "waiters",
    };
    let mut object = json::merged(base_json(name, event.wall), json::named(&event.name, "name"));
    object["before"] = event.before.as_ref().map(json::holder).into();
    object["holder"] = event.holder.as_ref().map(json::holder).into();
    object["direct"] = event.is_direct().into();
    object["waiters"] = knows_waiters.then_some(event.waiters).into();
    object["waiters_before"] = knows_waiters.then_some(event.waiters_before).into();
    object
}

/// The fields common to all events.
pub(crate) fn base_json(event: &str, wall: Duration) -> Value {
    json!({ "version": VERSION, "event": event, "unix_ms": millis(wall) })
}

/// An RFC 3339 timestamp in UTC.
pub(crate) fn timestamp(wall: Duration) -> String {
    humantime::format_rfc3339_seconds(UNIX_EPOCH + wall.min(LATEST)).to_string()
}

/// The end of the year 9999.
const LATEST: Duration = Duration::from_secs(253_402_300_799);

#[cfg(test)]
mod tests {
    use leasehold::FencingToken;
    use leasehold::admin::LockView;

    use super::*;
    use crate::inspect::tracker::Tracker;
    use crate::inspect::tracker::tests::{held, snapshot};

    fn events(before: Option<LockView>, now: Option<LockView>) -> Vec<Event> {
        let mut tracker = Tracker::default();
        tracker.update(snapshot(0, before));
        tracker.update(snapshot(1000, now))
    }

    fn line(event: &Event) -> String {
        format!("{} {} {}", word(event.kind), event.name, details(event))
    }

    #[test]
    fn each_event_has_a_description() {
        let (one, two) = (held("a", 1, 30_000, 0), held("a", 2, 30_000, 3));
        let mut next = two.clone();
        next.holder.as_mut().unwrap().token = Some(FencingToken::new(1001));
        let cases = [
            (None, Some(one.clone()), "acquired a by vm:1 (token 1000)"),
            (Some(one.clone()), None, "ended a was held by vm:1 (token 1000)"),
            (
                Some(one.clone()),
                Some(two.clone()),
                "passed on a from vm:1 (token 1000) to vm:2 (token 2000), possibly via others, 3 waiting",
            ),
            (Some(one), Some(next), "passed on a from vm:1 (token 1000) to vm:2 (token 1001), 3 waiting"),
            (Some(two), Some(held("a", 2, 30_000, 1)), "waiting a 1, 3 before"),
        ];
        for (before, now, expected) in cases {
            let events = events(before, now);
            assert_eq!(events.iter().map(line).collect::<Vec<_>>(), [expected]);
        }
    }

    #[test]
    fn untrusted_text_is_escaped() {
        let mut view = held("a\n\u{1b}[2J", 1, 30_000, 0);
        let record = view.holder.as_mut().unwrap().record.as_mut().unwrap();
        record.label = Some("why\u{9b}\"".into());
        record.host = "h\r".into();
        let events = events(None, Some(view));
        assert_eq!(line(&events[0]), "acquired a\\u{a}\\u{1b}[2J by h\\u{d}:1 \"why\\u{9b}\"\" (token 1000)");
    }

    #[test]
    fn event_json_always_has_the_same_keys() {
        let events = events(Some(held("a\n", 1, 30_000, 2)), None);
        let object = json(&events[0], true);
        assert_eq!(object["version"], 1);
        assert_eq!(
            (&object["event"], &object["name"], &object["name_hex"]),
            (&"ended".into(), &"a\\u{a}".into(), &"610a".into())
        );
        assert_eq!(object["unix_ms"], 1_001_010);
        assert_eq!((&object["holder"], &object["before"]["token"]), (&Value::Null, &1000.into()));
        assert_eq!(
            (&object["waiters"], &object["waiters_before"], &object["direct"]),
            (&0.into(), &2.into(), &false.into())
        );
        let unknown = json(&events[0], false);
        assert_eq!((&unknown["waiters"], &unknown["waiters_before"]), (&Value::Null, &Value::Null));
        let keys = |object: &Value| object.as_object().unwrap().keys().cloned().collect::<Vec<_>>();
        assert_eq!(keys(&object), keys(&unknown));
    }

    #[test]
    fn any_clock_value_gives_a_valid_timestamp() {
        assert_eq!(timestamp(Duration::from_millis(1_795_239_334_661)), "2026-11-21T05:35:34Z");
        assert_eq!(timestamp(Duration::MAX), "9999-12-31T23:59:59Z");
    }
}
