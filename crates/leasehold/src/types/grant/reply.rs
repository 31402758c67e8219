//! A store's replies to claims, renewals, releases, withdrawals and revocations.

use std::fmt;
use std::time::Duration;

use crate::types::{FencingToken, Holder, Ticket};

/// The reply to a claim. A busy lock is not an error.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # use std::time::Duration;
/// # use leasehold::{store::{Acquired, Claim, Held, Name, Store}, stores::memory::MemoryStore};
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
    /// The claim would have to wait, and was not stored. Reports one of the holders.
    Busy(Holder),
}

/// A lock as granted by a store.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # use std::time::Duration;
/// # use leasehold::{store::{Acquired, Claim, Held, Name, Store}, stores::memory::MemoryStore};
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
    /// Identifies the store's connection at the time; 0 if the store does not need it.
    pub session: u64,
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
/// match locks.renew(&handle, leasehold::admin::DEFAULT_TTL).await? {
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

/// The reply to a waiter that gives up.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # use std::time::Duration;
/// # use leasehold::{store::{Claim, Held, Name, Store}, stores::memory::MemoryStore};
/// # let store = MemoryStore::new();
/// # let claim = Claim::new(Name::new("bill")?, leasehold::clock::claim_id(), Duration::from_secs(30));
/// # let waiter = Held::unanswered(&claim);
/// use leasehold::store::Withdrawal;
/// match store.withdraw(&waiter).await? {
///     Withdrawal::Left => println!("timed out"),
///     Withdrawal::Granted(grant) => println!("got token {} at the last moment", grant.token),
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum Withdrawal {
    /// The claim neither waits for the lock nor holds it, and needs no release.
    Left,
    /// The lock had been handed to the claim, which still holds it.
    Granted(Grant),
}

/// The reply to a revocation.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # use std::time::Duration;
/// # use leasehold::{store::{Acquired, Claim, Held, Name, Store}, stores::memory::MemoryStore};
/// # let store = MemoryStore::new();
/// # let claim = Claim::new(Name::new("bill")?, leasehold::clock::claim_id(), Duration::from_secs(30));
/// use leasehold::store::Revoked;
/// let ungranted = Held::unanswered(&claim);
/// let by = Claim::new(claim.name.clone(), leasehold::clock::claim_id(), Duration::from_secs(5));
/// assert_eq!(store.revoke(&ungranted, &by).await?, Revoked::NotHeld);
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
