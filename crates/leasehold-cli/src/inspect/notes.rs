//! Reads the notes that `ask` and `break` leave on a lock.

use leasehold::admin::{Holder, LockView, Note, Record};
use leasehold::internal::RecordedBreak;
use leasehold::store::Name;
use leasehold::{FencingToken, Locks, Result};
use serde_json::{Value, json};

use crate::lock::process_info::ProcessInfo;
use crate::output::text::{self, escaped};

/// The kind of note that stores a release request.
const ASK_KIND: &str = "ask";

/// The metadata key for the claim that a request is addressed to.
const CLAIM_KEY: &str = "claim";
/// The metadata key for the largest token among several addressees.
const UP_TO_TOKEN_KEY: &str = "up-to-token";

/// The kind of note that records a break.
const BREAK_KIND: &str = "break";
const TOKEN_KEY: &str = "broken-token";
const HOLDER_KEY: &str = "broken-holder";

/// The record of a break.
#[derive(Debug)]
pub(crate) struct BreakNote {
    record: Record,
    since_unix_micros: Option<u64>,
}

impl BreakNote {
    fn token(&self) -> Option<FencingToken> {
        self.record.metadata.get(TOKEN_KEY)?.parse().ok().map(FencingToken::new)
    }

    fn reason(&self) -> &str {
        self.record.label.as_deref().unwrap_or_default()
    }

    /// Who broke the lock and why, safe to print.
    pub(crate) fn summary(&self) -> String {
        format!("by {}: {}", text::author(&self.record), escaped(self.reason()))
    }

    /// Like `summary`, with the age of the break and the former holder.
    pub(crate) fn describe(&self, view: &LockView) -> String {
        let age = text::age(self.since_unix_micros, view);
        let ago = age.map_or_else(String::new, |age| format!("{} ago ", text::rough(age)));
        format!("{ago}{}{}", self.summary(), self.former())
    }

    fn former(&self) -> String {
        former_holder(&self.record).map_or_default(|who| format!(" (it was held by {who})"))
    }

    pub(crate) fn json(&self) -> Value {
        json!({
            "token": self.token(),
            "holder": self.record.metadata.get(HOLDER_KEY),
            "host": self.record.host,
            "pid": self.record.pid,
            "user": ProcessInfo::of(&self.record).user,
            "reason": self.reason(),
            "since_unix_ms": self.since_unix_micros.map(|micros| micros / 1000),
        })
    }
}

impl From<Note> for BreakNote {
    fn from(note: Note) -> Self {
        Self { record: note.record, since_unix_micros: note.since_unix_micros }
    }
}

impl From<RecordedBreak> for BreakNote {
    fn from(found: RecordedBreak) -> Self {
        Self { record: found.record, since_unix_micros: found.since_unix_micros }
    }
}

/// Whose lock the break of this record took, with the token and the remaining lease. Safe to print.
pub(crate) fn former_holder(record: &Record) -> Option<String> {
    record.metadata.get(HOLDER_KEY).map(|who| escaped(who))
}

/// Who broke the lock, why and from whom, if this holder only keeps others out after a break. Safe to print.
pub(crate) fn describe_break(holder: &Holder) -> Option<String> {
    let record = holder.record.as_ref().filter(|record| record.metadata.contains_key(TOKEN_KEY))?;
    let note = BreakNote { record: record.clone(), since_unix_micros: None };
    Some(format!("broken {}{}", note.summary(), note.former()))
}

/// The most recent break on record. One round trip.
pub(crate) async fn last_break(locks: &Locks, name: &Name) -> Result<Option<BreakNote>> {
    Ok(locks.note(name.as_bytes(), BREAK_KIND).await?.map(BreakNote::from))
}

/// The pending release request for any of the holders. At most one round trip.
pub(crate) async fn pending_ask(locks: &Locks, view: &LockView) -> Result<Option<Note>> {
    if view.holders().all(|holder| holder.id.is_none()) {
        return Ok(None);
    }
    let note = locks.note(view.name.as_bytes(), ASK_KIND).await?;
    Ok(note.filter(|note| view.holders().any(|holder| is_addressed_to(note, holder))))
}

fn is_addressed_to(note: &Note, holder: &Holder) -> bool {
    let metadata = &note.record.metadata;
    let up_to = metadata.get(UP_TO_TOKEN_KEY).and_then(|token| token.parse().ok());
    holder.id.is_some_and(|id| metadata.get(CLAIM_KEY) == Some(&id.to_string()))
        || holder.token.zip(up_to).is_some_and(|(token, up_to)| token.get() <= up_to)
}

/// The requester and the reason, safe to print.
pub(crate) fn describe_ask(note: &Note, view: &LockView) -> String {
    let age = text::age(note.since_unix_micros, view);
    let ago = age.map_or_else(String::new, |age| format!("{} ago ", text::rough(age)));
    let why = escaped(note.record.label.as_deref().unwrap_or_default());
    format!("{ago}by {}: {why}", text::author(&note.record))
}

pub(crate) fn ask_json(note: &Note) -> Value {
    json!({
        "host": note.record.host,
        "pid": note.record.pid,
        "user": ProcessInfo::of(&note.record).user,
        "why": note.record.label,
        "since_unix_ms": note.since_unix_micros.map(|micros| micros / 1000),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn break_description_escapes_control_characters() {
        let mut record =
            Record { host: "h".into(), pid: 7, label: Some("hangs\x1b[2J".into()), ..Record::default() };
        record.metadata.insert(TOKEN_KEY.into(), "17".into());
        record.metadata.insert(HOLDER_KEY.into(), "vm:3\n, token 17".into());
        let since = u64::try_from(leasehold::clock::wall().as_micros()).unwrap() - 120_000_000;
        let note = BreakNote { record, since_unix_micros: Some(since) };
        let view = LockView::free(Name::new("x").unwrap());
        let text = note.describe(&view);
        assert!(
            text.starts_with("2m ago by h:7: hangs\\u{1b}[2J (it was held by vm:3\\u{a}, token 17)"),
            "{text}"
        );
        assert_eq!(note.json()["token"], 17);
        let odd = BreakNote { record: Record::default(), since_unix_micros: None };
        assert_eq!((odd.describe(&view), odd.token()), ("by :0: ".to_owned(), None));
    }
}
