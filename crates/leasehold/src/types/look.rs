//! What a store says of locks to whoever looks.

use serde::Serialize;

use super::{ClaimId, FencingToken, Holder, Name, Record};

/// What to look at.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # let locks = leasehold::connect("memory:").await?;
/// # let guard = locks.mutex("bill").lock().await?;
/// use leasehold::{Name, Query};
/// let page = locks.inspect(&Query::One(Name::new("bill")?)).await?;
/// assert!(page.items[0].holder.is_some());
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Query {
    /// One lock, exactly, held or not.
    One(Name),
    /// Locks held now whose names begin with `prefix`, in the order of their names, after `after`, at most `limit`.
    Prefix {
        /// The beginning of the names; empty for all. Notes are listed only under `leasehold:note:`.
        prefix: Vec<u8>,
        /// The last name of the page before.
        after: Option<Name>,
        /// The most to return.
        limit: usize,
    },
    /// Locks for which a claim of this owner (the `owner` of its [`Record`]) waits in line.
    Waits {
        /// The owner.
        owner: String,
    },
}

/// A part of a listing.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # let locks = leasehold::connect("memory:").await?;
/// # let guard = locks.mutex("bill").lock().await?;
/// use leasehold::Query;
/// let mut query = Query::Prefix { prefix: b"".to_vec(), after: None, limit: 100 };
/// loop {
///     let page = locks.inspect(&query).await?;
///     page.items.iter().for_each(|view| println!("{}", view.name));
///     let Some(last) = page.next else { break };
///     query = Query::Prefix { prefix: b"".to_vec(), after: Some(last), limit: 100 };
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Page<T> {
    /// The items.
    pub items: Vec<T>,
    /// Ask again after this name; `None` at the end.
    pub next: Option<Name>,
}

/// A lock as an onlooker sees it.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # let locks = leasehold::connect("memory:").await?;
/// # let guard = locks.mutex("bill").lock().await?;
/// let view = locks.show("bill").await?;
/// assert_eq!((view.last_token, view.waiters), (Some(guard.fencing_token()), 0));
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct LockView {
    /// The lock.
    pub name: Name,
    /// Who holds it, if anybody.
    pub holder: Option<Holder>,
    /// The last token granted, if the store still knows.
    pub last_token: Option<FencingToken>,
    /// How many wait in line.
    pub waiters: u64,
    /// Who waits, in order, the next first: all of them for a look at one lock ([`Query::One`]), those of the owner asked
    /// for in [`Query::Waits`] (a store may give the others too), none in a listing.
    pub queue: Vec<Waiter>,
    /// The store's wall clock at this moment, in microseconds of the Unix epoch, if it has one apart from this host's. Ages are counted
    /// from it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub now_unix_micros: Option<u64>,
}

/// Somebody's place in line, as others see it.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # let locks = leasehold::connect("memory:").await?;
/// for waiter in locks.show("bill").await?.queue {
///     println!("{} waits since {:?}", waiter.id, waiter.since_unix_micros);
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Waiter {
    /// Whose claim.
    pub id: ClaimId,
    /// When it joined the line, in microseconds of the Unix epoch by the store's wall clock (by the waiter's own where the store
    /// has none), if known.
    pub since_unix_micros: Option<u64>,
    /// Where it stands in the order in which claims joined the lines of this store, where the store has a better measure of that
    /// than the time.
    pub order: Option<u64>,
    /// What the waiter says of itself.
    pub record: Option<Record>,
}

impl Waiter {
    /// A place in line of `id`.
    ///
    /// ```
    /// use leasehold::{Waiter, clock::claim_id};
    /// assert_eq!(Waiter::new(claim_id(), None, None).order, None);
    /// ```
    pub fn new(id: ClaimId, since_unix_micros: Option<u64>, record: Option<Record>) -> Self {
        Self { id, since_unix_micros, order: None, record }
    }

    /// The same place, with its number in the order in which claims joined.
    #[must_use]
    pub fn with_order(mut self, order: Option<u64>) -> Self {
        self.order = order;
        self
    }
}

impl LockView {
    /// A lock seen free, never granted so far as is known.
    ///
    /// ```
    /// use leasehold::{LockView, Name};
    /// assert!(LockView::free(Name::new("bill")?).holder.is_none());
    /// # Ok::<(), leasehold::Error>(())
    /// ```
    pub fn free(name: Name) -> Self {
        Self { name, holder: None, last_token: None, waiters: 0, queue: Vec::new(), now_unix_micros: None }
    }
}
