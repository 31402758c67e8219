//! The client's side of a grace period (clauses 28 and 29 of the contract), for every store that has one.
//!
//! The server's side is `stores::engine::grace`. ADR 24 gives the reasons.

mod doctor;
mod reclaim;

use std::borrow::Cow;
use std::time::Duration;

use super::address::UrlSyntax;
use crate::types::{Error, Result};
pub(crate) use doctor::{finding, outsiders};
pub(crate) use reclaim::{Reclaim, Reclaimer, after_inspect, after_release, after_renewals};

const MIN_LENGTH: Duration = Duration::from_secs(1);
/// The tombstones that keep an ended hold from being reclaimed last this long.
const MAX_LENGTH: Duration = Duration::from_secs(3600);
/// Ends the record of a client with the option. Every release ignores unknown fields.
const MARK: &str = r#""lh-grace":1}"#;

/// Parses the URL parameter `grace`.
pub(crate) fn parse(form: UrlSyntax, text: &str) -> Result<Duration> {
    checked(form, form.duration(text, "grace")?)
}

/// The length in whole milliseconds, if it is allowed.
pub(crate) fn checked(form: UrlSyntax, length: Duration) -> Result<Duration> {
    if !(MIN_LENGTH..=MAX_LENGTH).contains(&length) {
        return Err(form.bad("grace is the longest TTL in use, from 1s to 60m"));
    }
    Ok(Duration::new(length.as_secs(), length.subsec_millis() * 1_000_000))
}

/// The error for a client that declares another length than the server has stored.
pub(crate) fn other_length(stored: Duration) -> Error {
    Error::rejected(format!("other clients of this store have declared grace={stored:?}"))
        .advise("use the same value everywhere; docs/maintenance.md says how to change it")
}

/// A record as a client with the option stores it, so that `doctor` can name the holders without it.
pub(crate) fn marked(record: &str) -> Cow<'_, str> {
    match record.strip_suffix('}') {
        Some("{") => ["{", MARK].concat().into(),
        Some(fields) if fields.starts_with("{\"") => [fields, ",", MARK].concat().into(),
        _ => record.into(),
    }
}

pub(crate) fn is_marked(record: &[u8]) -> bool {
    record.ends_with(MARK.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Record;

    #[test]
    fn mark_changes_nothing_that_a_record_says() {
        let imitation = Record { label: Some(MARK.into()), ..Record::of_this_process() };
        for record in [Record::default(), imitation] {
            let text = record.encode();
            assert!(!is_marked(text.as_bytes()) && is_marked(marked(&text).as_bytes()));
            assert_eq!(Record::decode(marked(&text).as_bytes()), Some(record));
        }
    }
}
