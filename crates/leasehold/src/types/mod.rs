//! Plain data and errors.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize, Serializer};

mod claim;
mod error;
mod fairness;
mod guarantees;
mod handle;
mod hash;
mod look;
mod name;
mod note;
mod owner;
mod record;
mod replication;
mod stray;
mod ticket;

pub use claim::{BALLOT_AHEAD, Binding, Claim, ClaimId, Mode, ballot_over};
pub(crate) use error::LIMITS;
pub use error::{Error, ErrorKind, Result};
pub use fairness::Fairness;
pub use guarantees::{Fencing, Finding, Guarantees, Persistence, Severity};
pub use handle::Handle;
pub(crate) use hash::stable_hash;
pub use look::{LockView, Page, Query, Waiter};
pub use name::{Escaped, InvalidName, MAX_NAME_BYTES, Name, RESERVED_PREFIX};
pub(crate) use note::NOTES;
pub use note::{MAX_NOTE_KIND_BYTES, Note};
pub use owner::{InvalidOwner, MAX_OWNER_BYTES, Owner};
pub use record::Record;
pub use replication::Replication;
pub(crate) use stray::{stray_advice, stray_character};
pub use ticket::Ticket;

/// The maximum size of an encoded [`Record`].
pub const MAX_RECORD_BYTES: usize = 4096;

/// A number that increases with every grant of a lock.
///
/// Send it with each write. A resource that rejects tokens below the largest it has seen is safe from a
/// holder that lost its lock without noticing. Tokens are below 2^53, so every language can represent them
/// exactly.
///
/// The idea is Chubby's sequencer (Burrows, "The Chubby lock service", 2006); the name is Kleppmann's (2016).
///
/// ```
/// use leasehold::FencingToken;
/// assert!(FencingToken::new(8) > FencingToken::new(7)); // the later holder's
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct FencingToken(u64);

impl FencingToken {
    /// The largest token: 2^53 - 1.
    pub const MAX: u64 = (1 << 53) - 1;

    /// Wraps a number, such as one stored with a resource.
    pub const fn new(number: u64) -> Self {
        Self(number)
    }

    /// The number.
    pub const fn get(self) -> u64 {
        self.0
    }
}

impl From<FencingToken> for u64 {
    fn from(token: FencingToken) -> Self {
        token.0
    }
}

/// For SQL columns. Saturates, which can only affect a value made with [`FencingToken::new`].
impl From<FencingToken> for i64 {
    fn from(token: FencingToken) -> Self {
        Self::try_from(token.0).unwrap_or(Self::MAX)
    }
}

impl fmt::Display for FencingToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A lock as granted by a store.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # use std::time::Duration;
/// # use leasehold::{Acquired, Claim, Held, Name, store::Store, stores::memory::MemoryStore};
/// # let store = MemoryStore::new();
/// # let claim = Claim::new(Name::new("bill")?, leasehold::clock::claim_id(), Duration::from_secs(30));
/// let Acquired::Granted(grant) = store.acquire(&claim).await? else { panic!("the lock is busy") };
/// println!("token {} for {:?}", grant.token, grant.ttl);
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Grant {
    /// The fencing token of this grant.
    pub token: FencingToken,
    /// The lease, counted from the store's reply. May differ from the requested TTL.
    pub ttl: Duration,
    /// Identifies the connection that carried the claim; 0 if the store does not need it.
    pub session: u64,
}

/// Everything a store needs to renew or release a claim.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # use std::time::Duration;
/// # use leasehold::{Acquired, Claim, Held, Name, store::Store, stores::memory::MemoryStore};
/// # let store = MemoryStore::new();
/// # let claim = Claim::new(Name::new("bill")?, leasehold::clock::claim_id(), Duration::from_secs(30));
/// let Acquired::Granted(grant) = store.acquire(&claim).await? else { panic!("the lock is busy") };
/// let held = Held::new(&claim, &grant);
/// store.release(&held).await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Held {
    /// The lock.
    pub name: Name,
    /// The claim.
    pub id: ClaimId,
    /// The token of the grant, or `None` if no grant was received.
    pub token: Option<FencingToken>,
    /// For a renewal: the minimum lease from now on, or `None` to only confirm the lock.
    pub extend: Option<Duration>,
    /// For a renewal: the new binding.
    pub binding: Binding,
    /// The session of the grant.
    pub session: u64,
    /// Whether a request for the claim may still be in flight. If so, a release must leave a tombstone.
    pub suspect: bool,
    /// Whether the claim may be queued. If so, a release must also remove it from the queue.
    pub waiting: bool,
}

impl Held {
    /// A granted claim. Renewals extend it by the claim's TTL.
    pub fn new(claim: &Claim, grant: &Grant) -> Self {
        Self {
            token: Some(grant.token),
            session: grant.session,
            suspect: false,
            waiting: false,
            ..Self::unanswered(claim)
        }
    }

    /// A claim that got no reply. It may be granted, queued or still in flight.
    pub fn unanswered(claim: &Claim) -> Self {
        Self {
            name: claim.name.clone(),
            id: claim.id,
            token: None,
            extend: Some(claim.ttl),
            binding: claim.binding,
            session: 0,
            suspect: true,
            waiting: claim.queue,
        }
    }

    /// A claim that was queued on `session`. It may have been granted since.
    pub fn queued(claim: &Claim, session: u64) -> Self {
        Self { session, suspect: false, waiting: true, ..Self::unanswered(claim) }
    }
}

/// The holder of a lock, as reported by the store.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # let locks = leasehold::connect("memory:").await?;
/// # let guard = locks.mutex("bill").lock().await?;
/// let holder = locks.show("bill").await?.holder.unwrap();
/// println!("held by {holder}");
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Holder {
    /// The holder's claim; `None` for a foreign holder.
    pub id: Option<ClaimId>,
    /// The token of the grant; `None` for a foreign holder.
    pub token: Option<FencingToken>,
    /// The time until expiry; `None` if it is unknown or the lock never expires.
    #[serde(rename = "remaining_ms", serialize_with = "millis")]
    pub remaining: Option<Duration>,
    /// The time of the grant on the store's wall clock, in microseconds since the Unix epoch, if known.
    pub since_unix_micros: Option<u64>,
    /// The holder's description.
    pub record: Option<Record>,
    /// For another library's lock: the start of its stored value, escaped for printing.
    pub foreign: Option<String>,
}

#[expect(clippy::ref_option, reason = "the signature that serde asks for")]
fn millis<S: Serializer>(span: &Option<Duration>, serializer: S) -> Result<S::Ok, S::Error> {
    span.map(|span| u64::try_from(span.as_millis()).unwrap_or(u64::MAX)).serialize(serializer)
}

impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.record, &self.foreign) {
            (_, Some(foreign)) => write!(f, "another library's lock ({foreign})")?,
            (Some(record), _) => {
                match &record.owner {
                    Some(owner) => write!(f, "{}", Escaped(owner.as_bytes()))?,
                    None => write!(f, "{}:{}", Escaped(record.host.as_bytes()), record.pid)?,
                }
                if let Some(label) = &record.label {
                    write!(f, " \"{}\"", Escaped(label.as_bytes()))?;
                }
            }
            (None, None) => f.write_str("another claim")?,
        }
        if let Some(token) = self.token {
            write!(f, ", token {token}")?;
        }
        if let Some(remaining) = self.remaining {
            write!(f, ", {} ms left", remaining.as_millis())?;
        }
        Ok(())
    }
}

/// The reply to a claim. A busy lock is not an error.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # use std::time::Duration;
/// # use leasehold::{Acquired, Claim, Held, Name, store::Store, stores::memory::MemoryStore};
/// # let store = MemoryStore::new();
/// # let claim = Claim::new(Name::new("bill")?, leasehold::clock::claim_id(), Duration::from_secs(30));
/// match store.acquire(&claim).await? {
///     Acquired::Granted(grant) => println!("token {}", grant.token),
///     Acquired::Queued(ticket) => println!("{:?} ahead", ticket.ahead()),
///     Acquired::Busy(holder) => println!("held by {holder}"),
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use]
pub enum Acquired {
    /// The claim holds the lock.
    Granted(Grant),
    /// The claim is queued.
    Queued(Ticket),
    /// Another claim holds the lock, and this one was not stored.
    Busy(Holder),
}

/// The reply to a renewal.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # let locks = leasehold::connect("memory:").await?;
/// # let guard = locks.mutex("bill").lock().await?;
/// use leasehold::store::Renewal;
/// let handle = guard.hand_over().await?;
/// match locks.renew(&handle, leasehold::DEFAULT_TTL).await? {
///     Renewal::Renewed(left) => println!("for {left:?}"),
///     Renewal::Lost => println!("stop working"),
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum Renewal {
    /// The lock is held for this long, counted from the store's reply.
    Renewed(Duration),
    /// The lock is no longer held. This is final.
    Lost,
}

/// The reply to a release.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # let locks = leasehold::connect("memory:").await?;
/// # let guard = locks.mutex("bill").lock().await?;
/// use leasehold::Released;
/// match guard.unlock().await? {
///     Released::Released => println!("held until now"),
///     Released::NotHeld | Released::HeldByOther => println!("lost before the unlock"),
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Released {
    /// The claim held the lock and has released it.
    Released,
    /// The lock was already free: it had expired, or had been removed or released.
    NotHeld,
    /// The claim had lost the lock, and another holds it now. Nothing was changed.
    HeldByOther,
}

impl fmt::Display for Released {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Released => "released",
            Self::NotHeld => "not held",
            Self::HeldByOther => "held by somebody else",
        })
    }
}

/// The reply to a revocation.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # use std::time::Duration;
/// # use leasehold::{Acquired, Claim, Held, Name, store::Store, stores::memory::MemoryStore};
/// # let store = MemoryStore::new();
/// # let claim = Claim::new(Name::new("bill")?, leasehold::clock::claim_id(), Duration::from_secs(30));
/// use leasehold::store::Revoked;
/// let nobody = Held::unanswered(&claim);
/// let by = Claim::new(claim.name.clone(), leasehold::clock::claim_id(), Duration::from_secs(5));
/// assert_eq!(store.revoke(&nobody, &by).await?, Revoked::NotHeld);
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum Revoked {
    /// The revoker's claim now holds the lock for this long, unless it is released earlier.
    Revoked(Duration),
    /// The lock was free.
    NotHeld,
    /// A different grant holds the lock, possibly of the same claim. Nothing was changed.
    HeldByOther,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_bounded_and_the_reserved_prefix_is_rejected() {
        for bad in ["", "leasehold:", "leasehold:{x}:fence:x", &"x".repeat(513), &"x".repeat(10 << 20)] {
            assert!(Name::new(bad).is_err(), "{bad:.20}");
        }
        for good in ["x", "leasehold", "Leasehold:x", " leasehold:", &"x".repeat(512)] {
            assert!(Name::new(good).is_ok(), "{good:.20}");
        }
    }

    #[test]
    fn look_alike_names_differ() {
        let names = ["a", "A", "а", "a ", " a", "a\0", "á", "a\u{301}", "{a}", "a{}", "{}a", "a/b", "a:b"];
        let unique: std::collections::HashSet<_> = names.iter().map(|n| Name::new(n).unwrap()).collect();
        assert_eq!(unique.len(), names.len());
    }

    #[test]
    fn names_are_safe_to_print() {
        let name = Name::new(b"caf\xc3\xa9\n\x1b[31m\xff\xe2\x80\xae").unwrap();
        assert_eq!(name.to_string(), "café\\u{a}\\u{1b}[31m\\xff\\u{202e}");
    }

    #[test]
    fn claim_ids_round_trip_and_malformed_ones_are_rejected() {
        let id = ClaimId::from_bytes(*b"0123456789abcdef");
        assert_eq!(ClaimId::parse(&id.to_string()), Some(id));
        for bad in ["", "0", &"g".repeat(32), &"A".repeat(32), &"0".repeat(33), &"+".repeat(32)] {
            assert_eq!(ClaimId::parse(bad), None);
        }
    }
}
