//! Plain data: names, claims, grants, tokens and what the stores say about them.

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

/// The largest encoded [`Record`], in bytes.
pub const MAX_RECORD_BYTES: usize = 4096;

/// The number that comes with every grant of a name and is larger than that of every earlier grant of it.
///
/// Give it to the resource with each write; a resource that refuses numbers smaller than the largest it has seen turns
/// away a holder that lost its lock without noticing. Below 2^53, so that every language reads it without loss.
/// (The idea: Burrows, "The Chubby lock service", 2006, as sequencers; the name: Kleppmann, 2016.)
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

    /// Takes a number for a token, as read back from a resource.
    ///
    /// ```
    /// # use leasehold::FencingToken;
    /// let stored = 1_767_225_600_000_000; // what a resource remembers of it
    /// assert_eq!(FencingToken::new(stored).get(), stored);
    /// ```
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

/// For the columns of SQL databases. Tokens of stores are below 2^53; a larger one, which only [`FencingToken::new`] can make, becomes the largest `i64`.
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
/// let Acquired::Granted(grant) = store.acquire(&claim).await? else { panic!("nobody has it") };
/// println!("token {} for {:?}", grant.token, grant.ttl);
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Grant {
    /// The fencing token of this grant.
    pub token: FencingToken,
    /// How long the store keeps it from the moment it answered; may differ from what was asked.
    pub ttl: Duration,
    /// Which of the store's connections the claim was presented on; 0 where that means nothing.
    pub session: u64,
}

/// A claim as its holder knows it: what a store needs to renew or release it.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # use std::time::Duration;
/// # use leasehold::{Acquired, Claim, Held, Name, store::Store, stores::memory::MemoryStore};
/// # let store = MemoryStore::new();
/// # let claim = Claim::new(Name::new("bill")?, leasehold::clock::claim_id(), Duration::from_secs(30));
/// let Acquired::Granted(grant) = store.acquire(&claim).await? else { panic!("nobody has it") };
/// let held = Held::new(&claim, &grant);
/// store.release(&held).await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Held {
    /// The lock.
    pub name: Name,
    /// Whose claim.
    pub id: ClaimId,
    /// The token of the grant; `None` if the answer to the claim never came.
    pub token: Option<FencingToken>,
    /// For a renewal: how long from now it is to last at least. `None`: only confirm that it is still held.
    pub extend: Option<Duration>,
    /// For a renewal: what it is bound to from now on.
    pub binding: Binding,
    /// The session of the grant.
    pub session: u64,
    /// Whether a presentation of the claim may still be under way, so that release must forbid it for good.
    pub suspect: bool,
    /// Whether the claim may stand in line, so that release must take it out of there too.
    pub waiting: bool,
}

impl Held {
    /// What `claim` holds by `grant`; a renewal extends it by the claim's TTL.
    pub fn new(claim: &Claim, grant: &Grant) -> Self {
        Self {
            name: claim.name.clone(),
            id: claim.id,
            token: Some(grant.token),
            extend: Some(claim.ttl),
            binding: claim.binding,
            session: grant.session,
            suspect: false,
            waiting: false,
        }
    }

    /// What `claim` may hold, no answer having come: suspect, and in line if it was to queue.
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

    /// What `claim` may hold that was put in line on `session`: the lock may have been handed to it meanwhile.
    pub fn queued(claim: &Claim, session: u64) -> Self {
        Self { session, suspect: false, waiting: true, ..Self::unanswered(claim) }
    }
}

/// Somebody's hold of a lock, as others see it.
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
    /// Whose claim; `None` for a foreign holder.
    pub id: Option<ClaimId>,
    /// The token of the grant; `None` for a foreign holder.
    pub token: Option<FencingToken>,
    /// Time until it ends unless renewed; `None` if the store does not say or it never ends by itself.
    #[serde(rename = "remaining_ms", serialize_with = "millis")]
    pub remaining: Option<Duration>,
    /// When it was granted, in microseconds of the Unix epoch by the store's wall clock, if known.
    pub since_unix_micros: Option<u64>,
    /// What the holder says of itself.
    pub record: Option<Record>,
    /// For a holder that is not Leasehold's: the beginning of what stands in the store, safe to print.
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

/// The answer to a claim. Busy is an answer, not an error.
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
    /// The claim waits in line.
    Queued(Ticket),
    /// Somebody else holds it and the claim left no trace.
    Busy(Holder),
}

/// The answer to a renewal.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # let locks = leasehold::connect("memory:").await?;
/// # let guard = locks.mutex("bill").lock().await?;
/// use leasehold::Renewal;
/// let handle = guard.hand_over().await?;
/// match locks.renew(&handle, leasehold::DEFAULT_TTL).await? {
///     Renewal::Renewed(left) => println!("for {left:?}"),
///     Renewal::Lost => println!("somebody else may have it"),
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum Renewal {
    /// Still held, for this long from the moment the store answered.
    Renewed(Duration),
    /// No longer held; it will not come back.
    Lost,
}

/// The answer to a release.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # let locks = leasehold::connect("memory:").await?;
/// # let guard = locks.mutex("bill").lock().await?;
/// use leasehold::Released;
/// match guard.unlock().await? {
///     Released::Released => println!("it was ours until now"),
///     Released::NotHeld | Released::HeldByOther => println!("it had been lost before"),
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Released {
    /// It was held by this claim and is free now.
    Released,
    /// Nobody held it: it had expired, was removed, or was released before.
    NotHeld,
    /// Somebody else holds it: the claim had lost it before. Theirs was not touched.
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

/// The answer to a revocation.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # use std::time::Duration;
/// # use leasehold::{Acquired, Claim, Held, Name, store::Store, stores::memory::MemoryStore};
/// # let store = MemoryStore::new();
/// # let claim = Claim::new(Name::new("bill")?, leasehold::clock::claim_id(), Duration::from_secs(30));
/// use leasehold::Revoked;
/// let nobody = Held::unanswered(&claim);
/// let by = Claim::new(claim.name.clone(), leasehold::clock::claim_id(), Duration::from_secs(5));
/// assert_eq!(store.revoke(&nobody, &by).await?, Revoked::NotHeld);
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum Revoked {
    /// The claim has lost it, and the revoker's claim has it for so long from now, unless it is released before.
    Revoked(Duration),
    /// Nobody held it.
    NotHeld,
    /// Somebody else holds it, or the same claim by another grant: nothing was touched.
    HeldByOther,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_bounded_and_the_reserved_prefix_is_refused() {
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
    fn a_name_is_safe_to_print() {
        let name = Name::new(b"caf\xc3\xa9\n\x1b[31m\xff\xe2\x80\xae").unwrap();
        assert_eq!(name.to_string(), "café\\u{a}\\u{1b}[31m\\xff\\u{202e}");
    }

    #[test]
    fn a_claim_id_reads_what_it_writes_and_nothing_else() {
        let id = ClaimId::from_bytes(*b"0123456789abcdef");
        assert_eq!(ClaimId::parse(&id.to_string()), Some(id));
        for bad in ["", "0", &"g".repeat(32), &"A".repeat(32), &"0".repeat(33), &"+".repeat(32)] {
            assert_eq!(ClaimId::parse(bad), None);
        }
    }
}
