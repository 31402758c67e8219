//! The plain data and errors of release 1.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt::{Debug, Display};
use std::hash::Hash;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use leasehold::clock::Now;
use leasehold::fence::StaleToken;
use leasehold::{
    Acquired, BALLOT_AHEAD, Binding, Claim, ClaimId, DEFAULT_TTL, Error, ErrorKind, Escaped, Fairness,
    Fencing, FencingToken, Finding, Grant, Guarantees, Handle, Held, Holder, InvalidName, InvalidOwner,
    LockView, Loss, MAX_NAME_BYTES, MAX_NOTE_KIND_BYTES, MAX_OWNER_BYTES, MAX_RECORD_BYTES, Mode, Name, Note,
    Owner, Page, Persistence, Query, RENEWALS_PER_TTL, RESERVED_PREFIX, Record, Released, Renewal,
    Replication, Result, Revoked, Severity, Status, Ticket, Waiter, Woken,
};
use serde::{Deserialize, Serialize};

use crate::checks::{PanicSafe, ThreadSafe, fields, functions, traits, variants};

const _: Duration = BALLOT_AHEAD;
const _: Duration = DEFAULT_TTL;
const _: u64 = FencingToken::MAX;
const _: usize = MAX_NAME_BYTES;
const _: usize = MAX_NOTE_KIND_BYTES;
const _: usize = MAX_OWNER_BYTES;
const _: usize = MAX_RECORD_BYTES;
const _: u32 = RENEWALS_PER_TTL;
const _: &[u8] = RESERVED_PREFIX;

functions! { leasehold:
    fn ballot_over(claim: &Claim, last: u64, wall: Duration) -> Option<FencingToken>;
}

traits! { Acquired: PanicSafe, ThreadSafe, Clone, Debug }
variants! { Acquired: Granted { 0: Grant }, Queued { 0: Ticket }, Busy { 0: Holder } }

traits! { Binding: PanicSafe, ThreadSafe, Copy, Debug, Default, Eq }
variants! { Binding: Process, Expiry }

traits! { Claim: PanicSafe, ThreadSafe, Clone, Debug }
fields! { Claim:
    name: Name, id: ClaimId, ttl: Duration, mode: Mode, queue: bool, queue_limit: Option<u32>, tokens: u32,
    ballot: Option<FencingToken>, binding: Binding, renewed: bool, record: Arc<str>; ..
}
functions! { Claim:
    fn new(name: Name, id: ClaimId, ttl: Duration) -> Claim;
    fn with_record(this: Claim, record: Arc<str>) -> Claim;
    fn with_queue(this: Claim, queue: bool) -> Claim;
    fn with_queue_limit(this: Claim, limit: u32) -> Claim;
    fn with_tokens(this: Claim, tokens: u32) -> Claim;
    fn with_ballot(this: Claim, ballot: FencingToken) -> Claim;
    fn with_renewals(this: Claim, renewed: bool) -> Claim;
    fn with_binding(this: Claim, binding: Binding) -> Claim;
}

traits! { ClaimId: PanicSafe, ThreadSafe, Copy, Hash, Ord, Display, Debug }
functions! { ClaimId:
    const fn from_bytes(bytes: [u8; 16]) -> ClaimId;
    fn parse(text: &str) -> Option<ClaimId>;
    const fn as_bytes(this: &ClaimId) -> &[u8; 16];
}

traits! { Error:
    ThreadSafe, Clone, Display, Debug, std::error::Error, From<InvalidName>, From<InvalidOwner>,
    From<StaleToken>
}
functions! { Error:
    fn new(kind: ErrorKind, what: impl Into<Cow<'static, str>>) -> Error;
    fn invalid(what: impl Into<Cow<'static, str>>) -> Error;
    fn on_store(this: Error, store: &Arc<str>) -> Error;
    fn for_name(this: Error, name: &Name) -> Error;
    fn advise(this: Error, advice: impl Into<Cow<'static, str>>) -> Error;
    fn caused_by(this: Error, source: impl std::error::Error + Send + Sync + 'static) -> Error;
    fn cause(this: &Error) -> Option<&(dyn std::error::Error + 'static)>;
    fn kind(this: &Error) -> ErrorKind;
    fn name(this: &Error) -> Option<&Name>;
    fn store(this: &Error) -> Option<&str>;
    fn advice(this: &Error) -> Option<&str>;
    fn is_transient(this: &Error) -> bool;
}

traits! { ErrorKind: PanicSafe, ThreadSafe, Copy, Debug, Eq, Hash }
variants! { ErrorKind:
    Unavailable, Unknown, Rejected, Invalid, Unsupported, Lost, Busy, QueueFull, Deadlock; _
}

traits! { Escaped<'static>: PanicSafe, ThreadSafe, Copy, Debug, Display }
const _: &[u8] = Escaped(b"").0;

traits! { Fairness: PanicSafe, ThreadSafe, Copy, Debug, Default, Eq, Hash }
variants! { Fairness: Fifo, LocalFirst { max: u32 }; _ }

traits! { Fencing: PanicSafe, ThreadSafe, Copy, Debug, Ord }
variants! { Fencing: Process, TimeFloor, Strict; _ }

traits! { FencingToken:
    PanicSafe, ThreadSafe, Copy, Debug, Hash, Ord, Serialize, Deserialize<'static>, Display
}
functions! { FencingToken:
    const fn new(number: u64) -> FencingToken;
    const fn get(this: FencingToken) -> u64;
}

traits! { Finding: PanicSafe, ThreadSafe, Clone, Debug, Serialize }
fields! { Finding: check: String, severity: Severity, found: String, meaning: String }
functions! { Finding:
    fn new(
        check: impl Into<String>, severity: Severity, found: impl Into<String>, meaning: impl Into<String>
    ) -> Finding;
}

traits! { Grant: PanicSafe, ThreadSafe, Copy, Debug, Eq }
fields! { Grant: token: FencingToken, ttl: Duration, session: u64 }

traits! { Guarantees: PanicSafe, ThreadSafe, Clone, Debug, Eq }
fields! { Guarantees:
    fencing: Fencing, persistence: Persistence, fifo: bool, frees_at_process_death: bool, slack: Duration,
    slack_ttls: u32, least_ttl: Duration, most_ttl: Duration, may_evict: bool, lost_at_failover: bool,
    takes_ballots: bool, knows_waiters: bool, server: Arc<str>; ..
}
functions! { Guarantees:
    fn strict(server: impl Into<Arc<str>>) -> Guarantees;
    fn free_after(this: &Guarantees, ttl: Duration) -> Duration;
}

traits! { Handle: PanicSafe, ThreadSafe, Clone, Debug, Eq, Display, FromStr<Err = InvalidName> }
functions! { Handle:
    fn name(this: &Handle) -> &Name;
    fn claim_id(this: &Handle) -> ClaimId;
    fn fencing_token(this: &Handle) -> FencingToken;
}

traits! { Held: PanicSafe, ThreadSafe, Clone, Debug, Eq }
fields! { Held:
    name: Name, id: ClaimId, token: Option<FencingToken>, extend: Option<Duration>, binding: Binding,
    session: u64, suspect: bool, waiting: bool; ..
}
functions! { Held:
    fn new(claim: &Claim, grant: &Grant) -> Held;
    fn unanswered(claim: &Claim) -> Held;
    fn queued(claim: &Claim, session: u64) -> Held;
}

traits! { Holder: PanicSafe, ThreadSafe, Clone, Debug, Default, Eq, Display }
fields! { Holder:
    id: Option<ClaimId>, token: Option<FencingToken>, remaining: Option<Duration>,
    since_unix_micros: Option<u64>, record: Option<Record>, foreign: Option<String>; ..
}

traits! { InvalidName: PanicSafe, ThreadSafe, Clone, Debug, Eq, std::error::Error, Display }

traits! { InvalidOwner: PanicSafe, ThreadSafe, Clone, Debug, Eq, std::error::Error, Display }

traits! { LockView: PanicSafe, ThreadSafe, Clone, Debug }
fields! { LockView:
    name: Name, holder: Option<Holder>, last_token: Option<FencingToken>, waiters: u64, queue: Vec<Waiter>; ..
}
functions! { LockView:
    fn free(name: Name) -> LockView;
}

traits! { Loss: PanicSafe, ThreadSafe, Copy, Debug, Eq, Display }
variants! { Loss: Expired, Removed, MaxHold; _ }

traits! { Mode: PanicSafe, ThreadSafe, Copy, Debug, Default, Eq }
variants! { Mode: Exclusive; _ }

traits! { Name: PanicSafe, ThreadSafe, Clone, Hash, Ord, Display, Debug }
functions! { Name:
    fn new(name: impl AsRef<[u8]>) -> std::result::Result<Name, InvalidName>;
    fn as_bytes(this: &Name) -> &[u8];
}

traits! { Note: PanicSafe, ThreadSafe, Clone, Debug, Eq }
fields! { Note: record: Record, since_unix_micros: Option<u64>, remaining: Option<Duration>; .. }

traits! { Owner: PanicSafe, ThreadSafe, Clone, Hash, Ord, Display, Debug }
functions! { Owner:
    fn new(label: impl AsRef<str>) -> Owner;
    fn existing(text: &str) -> std::result::Result<Owner, InvalidOwner>;
    fn as_str(this: &Owner) -> &str;
}

traits! { Page<u8>: PanicSafe, ThreadSafe, Clone, Debug }
fields! { Page<u8>: items: Vec<u8>, next: Option<Name> }

traits! { Persistence: PanicSafe, ThreadSafe, Copy, Debug, Eq }
variants! { Persistence: None, Snapshot, Log, Durable, Unknown; _ }

traits! { Query: PanicSafe, ThreadSafe, Clone, Debug }
variants! { Query:
    One { 0: Name }, Prefix { prefix: Vec<u8>, after: Option<Name>, limit: usize }, Waits { owner: String }; _
}

traits! { Record: PanicSafe, ThreadSafe, Clone, Debug, Default, Eq, Serialize, Deserialize<'static> }
fields! { Record:
    owner: Option<String>, host: String, pid: u32, label: Option<String>, metadata: BTreeMap<String, String>
}
functions! { Record:
    fn of_this_process() -> Record;
    fn encode(this: &Record) -> String;
    fn decode(text: &[u8]) -> Option<Record>;
}

traits! { Released: PanicSafe, ThreadSafe, Copy, Debug, Eq }
variants! { Released: Released, NotHeld, HeldByOther }

traits! { Renewal: PanicSafe, ThreadSafe, Copy, Debug, Eq }
variants! { Renewal: Renewed { 0: Duration }, Lost }

traits! { Replication: PanicSafe, ThreadSafe, Copy, Debug, Eq, Hash }
fields! { Replication: replicas: u32, timeout: Duration, on_disk: bool; .. }
functions! { Replication:
    fn new(replicas: u32, timeout: Duration) -> Replication;
    fn on_disk(this: Replication, on_disk: bool) -> Replication;
}

const _: fn(Result<u8, u8>) -> std::result::Result<u8, u8> = |same| same;

traits! { Revoked: PanicSafe, ThreadSafe, Copy, Debug, Eq }
variants! { Revoked: Revoked { 0: Duration }, NotHeld, HeldByOther }

traits! { Severity: PanicSafe, ThreadSafe, Copy, Debug, Ord, Serialize }
variants! { Severity: Good, Note, Warning, Failure }

traits! { Status: PanicSafe, ThreadSafe, Copy, Debug, Eq }
variants! { Status: Held, Unsure, Lost }

traits! { Ticket: PanicSafe, ThreadSafe, Clone, Debug }
fields! { Ticket: name: Name, id: ClaimId, session: u64; .. }
functions! { Ticket:
    fn new(claim: &Claim) -> Ticket;
    fn without_line(claim: &Claim) -> Ticket;
    fn with_session(this: Ticket, session: u64) -> Ticket;
    fn with_ahead(this: Ticket, ahead: u64) -> Ticket;
    fn with_holder(this: Ticket, holder: Option<Holder>) -> Ticket;
    fn is_in_line(this: &Ticket) -> bool;
    fn ahead(this: &Ticket) -> Option<u64>;
    fn holder(this: &Ticket) -> Option<&Holder>;
}

traits! { Waiter: PanicSafe, ThreadSafe, Clone, Debug, Eq }
fields! { Waiter:
    id: ClaimId, since_unix_micros: Option<u64>, order: Option<u64>, record: Option<Record>; ..
}
functions! { Waiter:
    fn new(id: ClaimId, since_unix_micros: Option<u64>, record: Option<Record>) -> Waiter;
    fn with_order(this: Waiter, order: Option<u64>) -> Waiter;
}

const _: fn(Woken) -> leasehold::store::Woken = |same| same;
traits! { Woken: PanicSafe, ThreadSafe, Clone, Debug }
variants! { Woken: Granted { grant: Grant, sent: Now }, Waiting { 0: Ticket }, Look; _ }
