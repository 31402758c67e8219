//! The description stored with a claim.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::types::FirstUse;

/// The maximum size of an encoded [`Record`].
pub const MAX_RECORD_BYTES: usize = 4096;

/// Describes a holder or waiter. Returned by `inspect`; never affects who is granted a lock.
///
/// ```
/// use leasehold::admin::Record;
/// let record = Record { label: Some("nightly run".into()), ..Record::of_this_process() };
/// assert_eq!(Record::decode(record.encode().as_bytes()), Some(record));
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The text of the claim's [`Owner`](crate::Owner), if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    /// Host name.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub host: String,
    /// Process id on that host (in its own pid namespace).
    #[serde(default, skip_serializing_if = "is_zero")]
    pub pid: u32,
    /// Why the lock is taken.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub label: Option<String>,
    /// User-defined key-value pairs. Those that begin with `leasehold.` are ours, such as `leasehold.command`, the name of
    /// the claim's program.
    #[serde(default, rename = "meta", skip_serializing_if = "BTreeMap::is_empty")]
    pub metadata: BTreeMap<String, String>,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "the signature that serde asks for")]
fn is_zero(n: &u32) -> bool {
    *n == 0
}

impl Record {
    /// A record with only this process's host name and process id.
    pub fn of_this_process() -> Self {
        static HOST: FirstUse<String> = FirstUse::new();
        let host = || gethostname::gethostname().to_string_lossy().into_owned();
        Self { host: HOST.get_or_init(host).clone(), pid: std::process::id(), ..Self::default() }
    }

    /// Encodes the record in its stored form, a single line of JSON.
    pub fn encode(&self) -> String {
        serde_json::to_string(self).unwrap_or_else(|_| "{}".into())
    }

    /// Decodes a stored record. Returns `None` if it is malformed.
    pub fn decode(text: &[u8]) -> Option<Self> {
        serde_json::from_slice(text).ok()
    }
}
