//! The reference to a claim in renewals and releases.

use std::sync::Arc;
use std::time::Duration;

use crate::types::{Binding, Claim, ClaimId, FencingToken, Grant, Mode, Name, Stage, Tenure};

/// Everything a store needs to renew or release a claim.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # use std::time::Duration;
/// # use leasehold::{store::{Acquired, Claim, Held, Name, Store}, stores::memory::MemoryStore};
/// # let store = MemoryStore::new();
/// # let claim = Claim::new(Name::new("bill")?, leasehold::clock::claim_id(), Duration::from_secs(30));
/// let Acquired::Granted(grant) = store.acquire(&claim).await? else { panic!("the lock is busy") };
/// let held = Held::new(&claim, &grant);
/// store.release(&held).await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[expect(clippy::struct_excessive_bools, reason = "they are independent, and two are public")]
pub struct Held {
    /// The lock.
    pub name: Name,
    /// The claim.
    pub id: ClaimId,
    /// The claim's mode.
    pub mode: Mode,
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
    pub(crate) tenure: Option<Arc<Tenure>>,
    /// Whether its lease may be longer than the grace period.
    pub(crate) beyond_grace: bool,
    /// For a release: after its first poll, it may not be polled for a while. See `Store::keeps_order`.
    pub(crate) is_unattended: bool,
    /// Whether it comes from a handle, which several processes may renew at once.
    pub(crate) is_handle: bool,
    /// Whether further renewals will follow by themselves, so that a store may put one off.
    pub(crate) is_renewed: bool,
    /// For a renewal: work goes on meanwhile, so the store must release nothing. See `Store::release_lost`.
    pub(crate) is_relied_on: bool,
    /// For a withdrawal: the lock's waiters time out in cohorts, so the store need not gather them. See `Ticket::is_among_many`.
    pub(crate) is_in_cohort: bool,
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
            mode: claim.mode,
            token: None,
            extend: Some(claim.ttl),
            binding: claim.binding,
            session: 0,
            suspect: true,
            waiting: claim.queue,
            tenure: claim.tenure.clone(),
            beyond_grace: claim.beyond_grace,
            is_unattended: false,
            is_handle: false,
            is_renewed: claim.renewed,
            is_relied_on: false,
            is_in_cohort: false,
        }
    }

    pub(crate) fn tenure_in(&self, stage: Stage) -> Option<&Tenure> {
        self.tenure.as_deref().filter(|tenure| tenure.is(stage))
    }

    /// A claim that was queued on `session`. It may have been granted since.
    pub fn queued(claim: &Claim, session: u64) -> Self {
        Self { session, suspect: false, waiting: true, ..Self::unanswered(claim) }
    }
}
