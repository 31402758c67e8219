//! A key as a lock's name, and as text for the log.

use std::fmt;

use super::table::LOG_TARGET;
use crate::clock::task::catch_panic;
use crate::types::{Error, Escaped, MAX_NAME_BYTES, Name, Released, Result};

/// A key, formatted before the call returns because `fmt::Arguments` borrows its parts.
pub(super) struct Key {
    pub(super) name: Result<Name>,
    /// Escaped, and truncated to the maximum length of a name.
    pub(super) shown: String,
}

impl Key {
    pub(super) fn new(key: fmt::Arguments<'_>) -> Self {
        let text = key.to_string();
        let shown = &text.as_bytes()[..text.len().min(MAX_NAME_BYTES)];
        Self { shown: Escaped(shown).to_string(), name: Name::new(&text).map_err(Error::from) }
    }

    pub(super) fn log_release(&self, reply: Result<Released>) -> Result<Released> {
        let key = &self.shown;
        catch_panic(|| match &reply {
            Ok(Released::Released) => tracing::debug!(target: LOG_TARGET, key, "released"),
            Ok(Released::NotHeld) => {
                tracing::warn!(target: LOG_TARGET, key, "tried to release a key that is not held");
            }
            Ok(Released::HeldByOther) => {
                tracing::warn!(target: LOG_TARGET, key, "tried to release a key that another claim holds");
            }
            Err(error) => tracing::error!(target: LOG_TARGET, key, %error, "could not release"),
        });
        reply
    }
}
