//! Claims: requests for a lock.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use serde::{Serialize, Serializer};

use crate::types::{FencingToken, Mode, Name, Tenure};

/// The identity of a claim: 128 random bits. Anyone who knows it can act for the claim.
///
/// ```
/// use leasehold::{store::ClaimId, clock::claim_id};
/// let id = claim_id();
/// assert_eq!(ClaimId::parse(&id.to_string()), Some(id));
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ClaimId([u8; 16]);

impl ClaimId {
    /// Creates an id from 16 bytes, which must be random.
    pub const fn from_bytes(bytes: [u8; 16]) -> Self {
        Self(bytes)
    }

    /// Parses the 32 lowercase hexadecimal digits that `Display` writes.
    pub fn parse(text: &str) -> Option<Self> {
        (text.len() == 32 && text.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f')))
            .then(|| u128::from_str_radix(text, 16).ok().map(|n| Self(n.to_be_bytes())))
            .flatten()
    }

    /// Whether this may be the id of one of a quorum's attempts for `claim`, which differ in the second half.
    pub(crate) fn is_attempt_of(self, claim: Self) -> bool {
        self.0[..8] == claim.0[..8]
    }

    /// The 16 bytes.
    pub const fn as_bytes(&self) -> &[u8; 16] {
        &self.0
    }
}

impl fmt::Display for ClaimId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

impl Serialize for ClaimId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl fmt::Debug for ClaimId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ClaimId({self})")
    }
}

/// What a claim's lifetime is tied to.
///
/// ```
/// # use leasehold::store::{Binding, Claim, Name};
/// let claim = Claim::new(Name::new("bill")?, leasehold::clock::claim_id(), leasehold::admin::DEFAULT_TTL);
/// assert_eq!(claim.with_binding(Binding::Expiry).binding, Binding::Expiry);
/// # Ok::<(), leasehold::Error>(())
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Binding {
    /// The process: a store that detects its death (SQLite) frees its locks immediately.
    #[default]
    Process,
    /// Only the TTL: the claim lasts until it is released or expires.
    Expiry,
}

/// A request for a lock. Resending a claim returns its current state and never creates a second one.
///
/// ```
/// use leasehold::{store::Claim, store::Name};
/// let claim = Claim::new(Name::new("bill")?, leasehold::clock::claim_id(), leasehold::admin::DEFAULT_TTL);
/// assert!(!claim.queue);
/// # Ok::<(), leasehold::Error>(())
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
#[expect(clippy::struct_excessive_bools, reason = "independent options")]
pub struct Claim {
    /// The lock.
    pub name: Name,
    /// The claim's identity.
    pub id: ClaimId,
    /// How long the grant lasts unless renewed.
    pub ttl: Duration,
    /// The kind of access.
    pub mode: Mode,
    /// Whether to queue if the lock is busy. A store without a queue may return `Busy` regardless.
    pub queue: bool,
    /// The claim fails with `QueueFull` if this many are already waiting.
    pub queue_limit: Option<u32>,
    /// The number of consecutive fencing tokens to reserve, at least one. Local hand-offs use the extra ones.
    pub tokens: u32,
    /// A proposed token, which lets several stores agree on one. If [`ballot_over`] rejects it, the store
    /// chooses a token as usual. If the claim already holds the lock, an accepted ballot raises its token.
    pub ballot: Option<FencingToken>,
    /// Whether the store is a node of a quorum or a ring. It must then keep the last token for a day, because
    /// a node without one accepts old ballots.
    pub on_node: bool,
    /// What the claim's lifetime is tied to.
    pub binding: Binding,
    /// Whether the holder renews regularly. If so, the store may attach the claim to a shared lease, and must
    /// expire the claim itself when its renewals stop.
    pub renewed: bool,
    /// The encoded [`Record`](crate::admin::Record).
    pub record: Arc<str>,
    pub(crate) tenure: Option<Arc<Tenure>>,
    /// Whether its lease may be longer than the grace period.
    pub(crate) beyond_grace: bool,
    /// Whether it is the copy of a note that a changing ring has read on its other node. Many clients may send it.
    pub(crate) is_copy: bool,
    /// For how long the caller awaits the reply. A store that takes several rounds tries to finish in that time.
    pub(crate) time_left: Duration,
    /// For how long the claim leaves a free lock to earlier waiters, on a store whose queue is only advisory.
    pub(crate) patience: Duration,
}

impl Claim {
    /// An exclusive claim that is bound to the process, neither queues nor renews, and has an empty record.
    pub fn new(name: Name, id: ClaimId, ttl: Duration) -> Self {
        Self::recording(name, id, ttl, Arc::from("{}"))
    }

    /// Like [`new`](Self::new), but with this record.
    pub(crate) fn recording(name: Name, id: ClaimId, ttl: Duration, record: Arc<str>) -> Self {
        Self {
            name,
            id,
            ttl,
            mode: Mode::Exclusive,
            queue: false,
            queue_limit: None,
            tokens: 1,
            ballot: None,
            on_node: false,
            binding: Binding::Process,
            renewed: false,
            record,
            tenure: None,
            beyond_grace: false,
            is_copy: false,
            time_left: Duration::MAX,
            patience: Duration::ZERO,
        }
    }

    /// Prepares for reclaims, on a store that may have a grace period.
    pub(crate) fn add_tenure(&mut self) {
        self.tenure = Some(Tenure::new(self.record.clone(), self.tokens));
    }

    /// Lets the guard of this claim reclaim its lock from now on, if the claim has a tenure.
    pub(crate) fn begin_tenure(&self) {
        if let Some(tenure) = &self.tenure {
            tenure.begin();
        }
    }

    /// Sets [`mode`](Self::mode).
    #[must_use]
    pub fn with_mode(mut self, mode: Mode) -> Self {
        self.mode = mode;
        self
    }

    /// Sets [`record`](Self::record).
    #[must_use]
    pub fn with_record(mut self, record: Arc<str>) -> Self {
        self.record = record;
        self
    }

    /// Sets [`queue`](Self::queue).
    #[must_use]
    pub fn with_queue(mut self, queue: bool) -> Self {
        self.queue = queue;
        self
    }

    /// Sets [`queue_limit`](Self::queue_limit).
    #[must_use]
    pub fn with_queue_limit(mut self, limit: u32) -> Self {
        self.queue_limit = Some(limit);
        self
    }

    /// Sets [`tokens`](Self::tokens), to at least one.
    #[must_use]
    pub fn with_tokens(mut self, tokens: u32) -> Self {
        self.tokens = tokens.max(1);
        self
    }

    /// Sets [`ballot`](Self::ballot).
    #[must_use]
    pub fn with_ballot(mut self, ballot: FencingToken) -> Self {
        self.ballot = Some(ballot);
        self
    }

    /// Sets [`renewed`](Self::renewed).
    #[must_use]
    pub fn with_renewals(mut self, renewed: bool) -> Self {
        self.renewed = renewed;
        self
    }

    /// Sets [`binding`](Self::binding).
    #[must_use]
    pub fn with_binding(mut self, binding: Binding) -> Self {
        self.binding = binding;
        self
    }
}

/// How far a ballot may be ahead of the store's wall clock, or behind it if the last token is unknown. Keeps
/// a client with a wrong clock from exhausting the tokens or repeating old ones.
pub const BALLOT_AHEAD: Duration = Duration::from_secs(3600);

/// Returns the claim's ballot if a store with the last token `last` and the wall clock `wall` accepts it.
///
/// The ballot must exceed `last`, be at most [`BALLOT_AHEAD`] ahead of the clock, and leave room for the
/// tokens that the claim reserves. If the last token is unknown (0), it must also be less than `BALLOT_AHEAD`
/// behind the clock.
pub fn ballot_over(claim: &Claim, last: u64, wall: Duration) -> Option<FencingToken> {
    let ballot = claim.ballot?;
    let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
    let latest = micros(wall.saturating_add(BALLOT_AHEAD));
    let last = if last == 0 { micros(wall.saturating_sub(BALLOT_AHEAD)) } else { last };
    let spare = u64::from(claim.tokens.max(1)) - 1;
    let fits = ballot.get() <= latest && ballot.get().saturating_add(spare) <= FencingToken::MAX;
    (ballot.get() > last && fits).then_some(ballot)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claim_ids_round_trip_and_malformed_ones_are_rejected() {
        let id = ClaimId::from_bytes(*b"0123456789abcdef");
        assert_eq!(ClaimId::parse(&id.to_string()), Some(id));
        for bad in ["", "0", &"g".repeat(32), &"A".repeat(32), &"0".repeat(33), &"+".repeat(32)] {
            assert_eq!(ClaimId::parse(bad), None);
        }
    }
}
