//! What a store promises, and what an operator's look at it found.

use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;

/// How far tokens can be trusted to grow.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # let locks = leasehold::connect("memory:").await?;
/// use leasehold::Fencing;
/// assert!(locks.guarantees().fencing < Fencing::Strict);
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Fencing {
    /// Within the life of one process only.
    Process,
    /// Whatever is lost of the store's data, as long as its clock does not also go back past the last grant: each token
    /// is at least the store's time in microseconds.
    TimeFloor,
    /// As long as the store keeps what it acknowledged; no clock is involved.
    Strict,
}

/// What survives a restart of the store.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # let locks = leasehold::connect("memory:").await?;
/// use leasehold::Persistence;
/// assert_eq!(locks.guarantees().persistence, Persistence::None);
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Persistence {
    /// Nothing.
    None,
    /// The state of some minutes ago.
    Snapshot,
    /// All but about the last second.
    Log,
    /// Every acknowledged write.
    Durable,
    /// The store would not say.
    Unknown,
}

/// What a store promises, as data, found by looking at this very server.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # let locks = leasehold::connect("memory:").await?;
/// let promised = locks.guarantees();
/// println!("{}: TTLs from {:?} to {:?}", promised.server, promised.least_ttl, promised.most_ttl);
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[expect(clippy::struct_excessive_bools, reason = "a list of independent yes-or-no facts")]
pub struct Guarantees {
    /// How far tokens can be trusted to grow.
    pub fencing: Fencing,
    /// What survives a restart of the store.
    pub persistence: Persistence,
    /// Whether waiters are served in the order of arrival.
    pub fifo: bool,
    /// Whether a killed process's locks pass on before their TTL has run out.
    pub frees_at_process_death: bool,
    /// How much later than its TTL an unrenewed lock may become free.
    pub slack: Duration,
    /// ... and by how many TTLs besides: none, or as many as the store itself adds at most. See [`free_after`](Self::free_after).
    pub slack_ttls: u32,
    /// The least TTL it takes.
    pub least_ttl: Duration,
    /// The largest TTL it takes.
    pub most_ttl: Duration,
    /// Whether a lock that is held can vanish because memory is full (an eviction policy that takes keys with a TTL).
    pub may_evict: bool,
    /// Whether an acknowledged grant can be lost by a failover to a replica.
    pub lost_at_failover: bool,
    /// Whether a claim may propose its token ([`Claim::ballot`](crate::Claim::ballot)) and take several
    /// ([`Claim::tokens`](crate::Claim::tokens)). Not where the tokens are revisions of the store's own: a proposal is passed over
    /// there, and more than one is `Unsupported`.
    pub takes_ballots: bool,
    /// Whether the store knows who waits, and how much is left of others' leases. Where it does not, a look at a lock shows no
    /// waiters ([`LockView::waiters`](crate::LockView::waiters) is 0), and a hold without an end known.
    pub knows_waiters: bool,
    /// Whether listings include a lock from its grant on. Otherwise they do from its first renewal on, about a second later.
    pub lists_at_once: bool,
    /// The server and its version, for people.
    pub server: Arc<str>,
}

impl Guarantees {
    /// The strictest promise of a store of that name; a store lowers what it cannot keep.
    ///
    /// ```
    /// let promised = leasehold::Guarantees::strict("my store 1.0");
    /// assert_eq!(promised.fencing, leasehold::Fencing::Strict);
    /// ```
    pub fn strict(server: impl Into<Arc<str>>) -> Self {
        Self {
            fencing: Fencing::Strict,
            persistence: Persistence::Durable,
            fifo: false,
            frees_at_process_death: false,
            slack: Duration::ZERO,
            slack_ttls: 0,
            least_ttl: Duration::from_millis(10),
            most_ttl: Duration::from_secs(366 * 24 * 3600),
            may_evict: false,
            lost_at_failover: false,
            takes_ballots: true,
            knows_waiters: true,
            lists_at_once: true,
            server: server.into(),
        }
    }

    /// After how long an unrenewed lock of this TTL is free at the latest, counted from its grant.
    ///
    /// ```
    /// # use std::time::Duration;
    /// let ttl = Duration::from_secs(30);
    /// assert!(leasehold::Guarantees::strict("my store").free_after(ttl) >= ttl);
    /// ```
    pub fn free_after(&self, ttl: Duration) -> Duration {
        ttl.saturating_mul(self.slack_ttls.saturating_add(1)).saturating_add(self.slack)
    }
}

/// How a finding of [`diagnose`](crate::Locks::diagnose) bears on a lock.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # let locks = leasehold::connect("memory:").await?;
/// use leasehold::Severity;
/// let worst = locks.diagnose().await.into_iter().map(|finding| finding.severity).max();
/// assert_eq!(worst, Some(Severity::Warning)); // in memory: for tests only
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// As it should be.
    Good,
    /// Good to know.
    Note,
    /// Locks work, with less safety than they could have.
    Warning,
    /// Locks do not work.
    Failure,
}

/// One thing that was found out about a store, and what it means for a lock.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # let locks = leasehold::connect("memory:").await?;
/// for finding in locks.diagnose().await {
///     println!("{}: {} ({})", finding.check, finding.found, finding.meaning);
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, Serialize)]
pub struct Finding {
    /// What was looked at, in a word or two: `login`, `eviction policy`.
    pub check: String,
    /// How it bears on a lock.
    pub severity: Severity,
    /// What was found.
    pub found: String,
    /// What that means for a lock, and what to do about it.
    pub meaning: String,
}

impl Finding {
    /// A finding.
    ///
    /// ```
    /// use leasehold::{Finding, Severity};
    /// let finding = Finding::new("reach", Severity::Good, "it answers", "locks can be taken");
    /// assert_eq!(finding.check, "reach");
    /// ```
    pub fn new(
        check: impl Into<String>,
        severity: Severity,
        found: impl Into<String>,
        meaning: impl Into<String>,
    ) -> Self {
        Self { check: check.into(), severity, found: found.into(), meaning: meaning.into() }
    }
}
