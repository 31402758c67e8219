//! The state of a lock, as an annotation of its Lease stores it. Times count from the Unix epoch on the API
//! server's clock.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value as Json;

use crate::types::{ClaimId, Error, FencingToken, Mode, Result};

pub(crate) const ANNOTATION: &str = "leasehold/state";
const FORMAT: u32 = 1;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct State {
    format: u32,
    /// The lock's name, percent-encoded.
    pub(crate) name: String,
    /// The `holderIdentity` that was written with the holds. Any other that is not empty is another program's.
    pub(crate) identity: String,
    /// The `leaseTransitions` that was written with them. Not every writer records it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) transitions: Option<i32>,
    /// The latest time that a writer knew to have passed.
    #[serde(with = "micros")]
    pub(crate) written: Duration,
    pub(crate) last_token: u64,
    /// Whether a quorum or a ring has used it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) on_node: bool,
    pub(crate) holds: Vec<Entry>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) reservation: Option<Reservation>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) sighting: Option<Sighting>,
    /// The latest claims that were withdrawn.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) tombstones: Vec<Id>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Entry {
    pub(crate) claim: Id,
    #[serde(with = "mode")]
    pub(crate) mode: Mode,
    pub(crate) token: FencingToken,
    /// A time before the grant.
    #[serde(with = "micros")]
    pub(crate) since: Duration,
    /// The length of the latest lease.
    #[serde(with = "micros")]
    pub(crate) ttl: Duration,
    /// A time after the end of that lease.
    #[serde(with = "micros")]
    pub(crate) until: Duration,
    pub(crate) record: String,
    /// Whether another program has taken the Lease during this hold. Its holder has lost the lock, but may not
    /// know yet, so it keeps other claims out until it is released or expires.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_ousted: bool,
}

/// A waiter that keeps all other claims out.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Reservation {
    pub(crate) claim: Id,
    /// When the waiter refreshes it.
    #[serde(with = "micros")]
    pub(crate) due: Duration,
    #[serde(with = "micros")]
    pub(crate) until: Duration,
}

/// When another program's hold ends, unless its `spec` changes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Sighting {
    pub(crate) spec: String,
    #[serde(with = "micros")]
    pub(crate) until: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub(crate) struct Id(pub(crate) ClaimId);

impl TryFrom<String> for Id {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        ClaimId::parse(&text).map(Self).ok_or("not a claim id")
    }
}

impl State {
    pub(crate) fn new(name: String) -> Self {
        Self { format: FORMAT, name, ..Self::default() }
    }

    /// The state in a Lease, if it has one.
    pub(crate) fn of(object: &Json) -> Result<Option<Self>> {
        let Some(text) = object["metadata"]["annotations"][ANNOTATION].as_str() else { return Ok(None) };
        let state = serde_json::from_str(text).ok().filter(|state: &Self| state.format == FORMAT);
        state.map(Some).ok_or_else(|| {
            let name = &object["metadata"]["name"];
            Error::rejected(format!("the annotation {ANNOTATION} of the Lease {name} has an unknown format"))
                .advise("upgrade Leasehold, or delete the Lease while nobody holds it")
        })
    }
}

mod micros {
    use std::time::Duration;

    use serde::{Deserialize as _, Deserializer, Serializer};

    /// Rounds up, so that no lease gets shorter.
    pub(crate) fn serialize<S: Serializer>(span: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_u64(span.as_nanos().div_ceil(1000).try_into().unwrap_or(u64::MAX))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
        u64::deserialize(deserializer).map(Duration::from_micros)
    }
}

mod mode {
    use serde::de::Error as _;
    use serde::{Deserialize as _, Deserializer, Serializer};

    use crate::types::Mode;

    pub(crate) fn serialize<S: Serializer>(mode: &Mode, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&mode.encode())
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Mode, D::Error> {
        Mode::decode(&String::deserialize(deserializer)?).ok_or_else(|| D::Error::custom("not a mode"))
    }
}
