//! The JSON messages of Consul's key-value and transaction APIs.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::{Deserialize, Deserializer, Serialize};

use crate::types::Result;

/// A key-value entry.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Entry {
    pub(crate) key: String,
    #[serde(default)]
    pub(crate) flags: u64,
    #[serde(default, deserialize_with = "from_base64")]
    pub(crate) value: Vec<u8>,
    pub(crate) modify_index: u64,
    #[serde(default)]
    pub(crate) create_index: u64,
    /// How often a session has locked the key. A plain write resets it.
    #[serde(default)]
    pub(crate) lock_index: u64,
    #[serde(default)]
    session: Option<String>,
}

impl Entry {
    pub(crate) fn version(&self) -> Version {
        Version { index: self.modify_index, created: self.create_index, has_queue: false }
    }

    /// The session that holds the key.
    pub(crate) fn session(&self) -> Option<&str> {
        self.session.as_deref().filter(|session| !session.is_empty())
    }
}

fn from_base64<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
    let text = Option::<String>::deserialize(deserializer)?.unwrap_or_default();
    BASE64.decode(text).map_err(serde::de::Error::custom)
}

/// Distinguishes one acquisition of a key from others by the same session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Version {
    /// The index of the latest write.
    pub(crate) index: u64,
    /// The create index. A release deletes the key and so changes this; overwriting the value does not.
    created: u64,
    /// Whether the release must keep the lock for queued waiters.
    pub(crate) has_queue: bool,
}

impl Version {
    pub(crate) fn with_queue(self, has_queue: bool) -> Self {
        Self { has_queue, ..self }
    }

    /// Whether the key has not been released since this version.
    pub(crate) fn matches(&self, entry: &Entry) -> bool {
        self.created == entry.create_index
    }
}

/// One operation on a key within a transaction.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Op<'a> {
    verb: &'static str,
    key: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    flags: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    index: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    session: Option<&'a str>,
}

impl<'a> Op<'a> {
    pub(crate) fn new(verb: &'static str, key: &'a str) -> Self {
        Self { verb, key, ..Self::default() }
    }

    /// Requires the key to be as it was read.
    pub(crate) fn unchanged(key: &'a str, read: Option<&Entry>) -> Self {
        match read {
            Some(entry) => Self::new("check-index", key).at(entry.modify_index),
            None => Self::new("check-not-exists", key),
        }
    }

    pub(crate) fn session(mut self, session: &'a str) -> Self {
        self.session = Some(session);
        self
    }

    pub(crate) fn at(mut self, index: u64) -> Self {
        self.index = Some(index);
        self
    }

    pub(crate) fn with(mut self, value: &str, flags: u64) -> Self {
        (self.value, self.flags) = (Some(BASE64.encode(value)), Some(flags));
        self
    }
}

/// The result of a transaction.
#[derive(Debug)]
pub(crate) enum Txn {
    /// Committed, with an entry for each operation that returns one.
    Done(Vec<Entry>),
    /// Rolled back.
    Conflict(Vec<TxnError>),
}

/// Why an operation failed its transaction.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct TxnError {
    pub(crate) op_index: usize,
    #[serde(rename = "What")]
    pub(crate) message: String,
}

impl TxnError {
    /// Whether the reason contains `text`. The quoted key is not part of the reason.
    pub(crate) fn mentions(&self, text: &str) -> bool {
        unquoted(&self.message).contains(text)
    }
}

pub(crate) fn mentions(errors: &[TxnError], text: &str) -> bool {
    errors.iter().any(|error| error.mentions(text))
}

/// Removes the strings that Consul quotes in an error message. They include keys, which may contain any words.
pub(crate) fn unquoted(message: &str) -> String {
    let (mut rest, mut is_quoted, mut chars) = (String::new(), false, message.chars());
    while let Some(c) = chars.next() {
        match c {
            '"' => is_quoted = !is_quoted,
            '\\' if is_quoted => drop(chars.next()),
            _ if is_quoted => {}
            _ => rest.push(c),
        }
    }
    rest
}
