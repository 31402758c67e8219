//! A waiter's view of its queue entry.

use crate::types::{Claim, ClaimId, Holder, Name};

/// A waiter's position in a queue.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # let locks = leasehold::connect("memory:").await?;
/// let bill = locks.mutex("bill").on_wait(|ticket: &leasehold::store::Ticket| {
///     println!("{:?} ahead, held by {:?}", ticket.ahead(), ticket.holder());
/// });
/// # bill.lock().await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Ticket {
    /// The lock.
    pub name: Name,
    /// The waiting claim.
    pub id: ClaimId,
    /// Identifies the store's connection at the time; 0 if the store does not need it.
    pub session: u64,
    ahead: Option<u64>,
    /// Boxed, because every reply to a claim has the size of a ticket.
    holder: Option<Box<Holder>>,
    is_queued: bool,
    /// Whether so many claims of this process wait for the lock that they should time out in cohorts. Only a store
    /// that batches withdrawals sets it, in its reply to the claim.
    pub(crate) is_among_many: bool,
    /// Whether the hand-off comes as a message that a server can withhold, in which case `line=no` makes waiters poll.
    pub(crate) awaits_message: bool,
}

impl Ticket {
    /// A ticket for a queued claim.
    pub fn new(claim: &Claim) -> Self {
        let (name, id) = (claim.name.clone(), claim.id);
        Self {
            name,
            id,
            session: 0,
            ahead: None,
            holder: None,
            is_queued: true,
            is_among_many: false,
            awaits_message: false,
        }
    }

    /// A ticket from a store that notifies waiters but has no queue. The claim is not stored, and the first
    /// to ask for the free lock gets it.
    pub fn without_queue(claim: &Claim) -> Self {
        Self { is_queued: false, ..Self::new(claim) }
    }

    /// Sets [`session`](Self::session).
    #[must_use]
    pub fn with_session(mut self, session: u64) -> Self {
        self.session = session;
        self
    }

    /// Sets the number of waiters ahead.
    #[must_use]
    pub fn with_ahead(mut self, ahead: u64) -> Self {
        self.ahead = Some(ahead);
        self
    }

    /// Sets the current holder.
    #[must_use]
    pub fn with_holder(mut self, holder: Option<Holder>) -> Self {
        self.holder = holder.map(Box::new);
        self
    }

    /// Copies the position, the holder and the kind of hand-off from `other`.
    #[must_use]
    pub(crate) fn updated_from(mut self, other: &Self) -> Self {
        (self.ahead, self.holder) = (other.ahead, other.holder.clone());
        self.awaits_message = other.awaits_message;
        self
    }

    /// Whether the store keeps the claim in a queue.
    pub fn is_queued(&self) -> bool {
        self.is_queued
    }

    /// The number of waiters ahead (0 at the head of the queue), as last reported by the store.
    pub fn ahead(&self) -> Option<u64> {
        self.ahead
    }

    /// The holder, as last reported by the store.
    pub fn holder(&self) -> Option<&Holder> {
        self.holder.as_deref()
    }
}
