//! A place in line, as the one who waits knows it.

use super::{Claim, ClaimId, Holder, Name};

/// A place in line.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # let locks = leasehold::connect("memory:").await?;
/// let bill = locks.mutex("bill").on_wait(|ticket: &leasehold::Ticket| {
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
    /// Who waits.
    pub id: ClaimId,
    /// Which of the store's connections the claim was presented on; 0 where that means nothing.
    pub session: u64,
    ahead: Option<u64>,
    holder: Option<Holder>,
    is_queued: bool,
}

impl Ticket {
    /// A place in line for `claim`.
    pub fn new(claim: &Claim) -> Self {
        let (name, id) = (claim.name.clone(), claim.id);
        Self { name, id, session: 0, ahead: None, holder: None, is_queued: true }
    }

    /// For a store without a line that wakes its waiters all the same: nothing of the claim is kept there, and whoever comes
    /// first when the lock is free has it.
    pub fn without_queue(claim: &Claim) -> Self {
        Self { is_queued: false, ..Self::new(claim) }
    }

    /// The same place, presented on that connection.
    #[must_use]
    pub fn with_session(mut self, session: u64) -> Self {
        self.session = session;
        self
    }

    /// The same place, with so many before it.
    #[must_use]
    pub fn with_ahead(mut self, ahead: u64) -> Self {
        self.ahead = Some(ahead);
        self
    }

    /// The same place, behind that holder.
    #[must_use]
    pub fn with_holder(mut self, holder: Option<Holder>) -> Self {
        self.holder = holder;
        self
    }

    /// The same place, with so many before it as that one, behind that one's holder.
    #[must_use]
    pub(crate) fn updated_from(mut self, other: &Self) -> Self {
        (self.ahead, self.holder) = (other.ahead, other.holder.clone());
        self
    }

    /// Whether it is a place in a line that the store keeps.
    pub fn is_queued(&self) -> bool {
        self.is_queued
    }

    /// How many waiters were ahead when the store last said: 0 is the next in line. `None` if the store does not say.
    pub fn ahead(&self) -> Option<u64> {
        self.ahead
    }

    /// Who held the lock when the store last said.
    pub fn holder(&self) -> Option<&Holder> {
        self.holder.as_ref()
    }
}

/// Former names.
#[doc(hidden)]
impl Ticket {
    pub fn without_line(claim: &Claim) -> Self {
        Self::without_queue(claim)
    }

    pub fn is_in_line(&self) -> bool {
        self.is_queued()
    }
}
