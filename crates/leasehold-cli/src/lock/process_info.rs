//! What a process publishes about itself when it claims a lock. It is stored in the record's metadata, which
//! every release can read.

use std::collections::BTreeMap;

use leasehold::{Holder, Record};

use crate::child;

const USER: &str = "leasehold.user";
const COMMAND: &str = "leasehold.command";
const LISTENS: &str = "leasehold.listens";
const PROCESS: &str = "leasehold.process";

/// The command recorded for a lock that outlives the process that acquired it.
pub(crate) const ACQUIRE: &str = "leasehold acquire";

/// Describes a holder or waiter. Programs that use the library directly publish none of this.
#[derive(Clone, Debug, Default)]
pub(crate) struct ProcessInfo {
    pub(crate) user: Option<String>,
    /// The program without its arguments, which may contain secrets.
    pub(crate) command: Option<String>,
    /// Whether the holder listens for `leasehold ask`.
    pub(crate) listens: Option<bool>,
    /// See [`child::own_identity`].
    pub(crate) process: Option<String>,
}

impl ProcessInfo {
    pub(crate) fn this_process(command: &str, listens: bool) -> Self {
        Self {
            user: Some(child::user_name()),
            command: Some(command.to_owned()),
            listens: Some(listens),
            process: child::own_identity(),
        }
    }

    pub(crate) fn of(record: &Record) -> Self {
        let get = |key| record.metadata.get(key).cloned();
        let listens = get(LISTENS).and_then(|text| text.parse().ok());
        Self { user: get(USER), command: get(COMMAND), listens, process: get(PROCESS) }
    }

    pub(crate) fn holder(holder: &Holder) -> Self {
        holder.record.as_ref().map(Self::of).unwrap_or_default()
    }

    /// Whether the lock is held by a handle, with no process behind it.
    pub(crate) fn is_handle(&self) -> bool {
        self.command.as_deref() == Some(ACQUIRE)
    }

    pub(crate) fn into_metadata(self) -> impl Iterator<Item = (String, String)> {
        let listens = self.listens.map(|listens| listens.to_string());
        [(USER, self.user), (COMMAND, self.command), (LISTENS, listens), (PROCESS, self.process)]
            .into_iter()
            .filter_map(|(key, value)| Some((key.to_owned(), value?)))
    }
}

/// The metadata without Leasehold's own keys.
pub(crate) fn user_metadata(record: &Record) -> BTreeMap<&String, &String> {
    record
        .metadata
        .iter()
        .filter(|(key, _)| ![USER, COMMAND, LISTENS, PROCESS].contains(&key.as_str()))
        .collect()
}
