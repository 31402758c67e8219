//! Plain data and errors.

#[cfg(test)]
pub(crate) mod arbitrary;
mod error;
mod first_use;
mod grant;
#[cfg(test)]
mod property_tests;
mod request;
mod status;
pub(crate) mod text;

pub use error::{Error, ErrorKind, NoneIfBusy, Result};
#[allow(unused_imports, reason = "only the stores with a server connect")]
pub(crate) use error::{NO_THREAD, is_shortage};
pub(crate) use error::{Setback, ULIMIT_ADVICE};
pub(crate) use first_use::FirstUse;
pub use grant::handle::Handle;
pub use grant::held::Held;
pub use grant::reply::{Acquired, Grant, Released, Renewal, Revoked, Withdrawal};
pub(crate) use grant::tenure::{Stage, Tenure};
pub use grant::ticket::Ticket;
pub use grant::token::FencingToken;
pub use request::claim::{BALLOT_AHEAD, Binding, Claim, ClaimId, ballot_over};
pub use request::fairness::Fairness;
pub use request::mode::{MAX_PERMITS, Mode};
pub use request::name::{Escaped, InvalidName, MAX_NAME_BYTES, Name, RESERVED_PREFIX};
pub(crate) use request::note::NOTE_PREFIX;
#[allow(unused_imports, reason = "only Redis and the feature `once` use them")]
pub(crate) use request::note::{
    CARD_KIND, HISTORY_KIND, JOB_KINDS, KEPT_UNTIL, KEY_PREFIX, LATEST_PREFIX, ORDERS_KIND, PERIOD_PREFIX,
    note_prefix,
};
pub use request::note::{MAX_NOTE_KIND_BYTES, Note};
pub use request::owner::{InvalidOwner, MAX_OWNER_BYTES, Owner};
pub(crate) use request::program::encode_with_program;
pub use request::program::{PROGRAM_METADATA, name_program};
pub use request::record::{MAX_RECORD_BYTES, Record};
pub use request::replication::Replication;
pub(crate) use status::finding::Check;
pub use status::finding::{Finding, Severity};
pub(crate) use status::grace::GraceSetting;
pub use status::guarantees::{Fencing, Guarantees, Persistence};
pub use status::reachability::Reachability;
pub use status::view::{Holder, LockView, Page, Query, Waiter};
pub(crate) use text::hash::stable_hash;
pub(crate) use text::stray::{stray_advice, stray_character};
