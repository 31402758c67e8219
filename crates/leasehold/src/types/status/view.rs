//! Queries for the state of locks, and their results.

use std::fmt;
use std::time::Duration;

use serde::{Serialize, Serializer};

use crate::types::{ClaimId, Escaped, FencingToken, Mode, Name, Record};

/// Selects the locks to inspect.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # let locks = leasehold::connect("memory:").await?;
/// # let guard = locks.mutex("bill").lock().await?;
/// use leasehold::{store::Name, admin::Query};
/// let page = locks.inspect(&Query::One(Name::new("bill")?)).await?;
/// assert!(page.items[0].holder.is_some());
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Query {
    /// One lock, whether held or not.
    One(Name),
    /// A page of the held locks whose names start with `prefix`, sorted by name.
    Prefix {
        /// Empty for all locks. Notes are listed only under `leasehold:note:`.
        prefix: Vec<u8>,
        /// The last name of the previous page.
        after: Option<Name>,
        /// The maximum number of locks to return. A store may return fewer (Redis: at most 2,500), so follow
        /// [`Page::next`].
        limit: usize,
    },
    /// The locks that an owner is queued for.
    Waits {
        /// The `owner` in the waiting claim's [`Record`].
        owner: String,
    },
}

/// One page of a listing.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # let locks = leasehold::connect("memory:").await?;
/// # let guard = locks.mutex("bill").lock().await?;
/// use leasehold::admin::Query;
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
    /// The `after` for the next page, or `None` on the last page.
    pub next: Option<Name>,
}

impl Page<LockView> {
    /// The first `limit` of the sorted `items`. If that is all of them, the next page follows `end`.
    pub(crate) fn first(mut items: Vec<LockView>, limit: usize, end: Option<Name>) -> Self {
        let has_more = items.len() > limit;
        items.truncate(limit);
        let next = if has_more { items.last().map(|view| view.name.clone()) } else { end };
        Self { items, next }
    }
}

/// A snapshot of a lock's state.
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
    /// The current holder, if any. Of several, the one with the smallest token.
    pub holder: Option<Holder>,
    /// The other readers or permit holders, by token. [`holders`](Self::holders) returns all of them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub other_holders: Vec<Holder>,
    /// The last token granted, if the store still knows.
    pub last_token: Option<FencingToken>,
    /// The length of the queue. For [`Query::Waits`], a store may count only the owner's waiters.
    pub waiters: u64,
    /// The waiters in queue order: all of them for [`Query::One`] (on Redis, the first 1,000), at least the
    /// owner's for [`Query::Waits`], and none in a listing. Kubernetes lists only a waiter that has reserved the
    /// lock, with nothing but its id, and does not count it in `waiters`.
    pub queue: Vec<Waiter>,
    /// The store's wall clock in microseconds since the Unix epoch, if it is separate from this host's. Use
    /// it to compute ages.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub now_unix_micros: Option<u64>,
    /// For [`Query::One`] of a lock that shows no holder: the rest of the store's
    /// [grace period](crate::store::Guarantees::grace), if one is running. The lock may then be held all the same.
    #[serde(rename = "grace_left_ms", serialize_with = "millis", skip_serializing_if = "Option::is_none")]
    pub grace_left: Option<Duration>,
    /// On a quorum: the claims that may have a majority, counting the nodes that did not reply.
    #[serde(skip)]
    pub(crate) possible_holders: Vec<ClaimId>,
}

impl LockView {
    /// A free lock with no known token.
    pub fn free(name: Name) -> Self {
        Self {
            name,
            holder: None,
            other_holders: Vec::new(),
            last_token: None,
            waiters: 0,
            queue: Vec::new(),
            now_unix_micros: None,
            grace_left: None,
            possible_holders: Vec::new(),
        }
    }

    /// All holders, by token.
    pub fn holders(&self) -> impl Iterator<Item = &Holder> {
        self.holder.iter().chain(&self.other_holders)
    }

    /// Replaces the holders, which may be in any order.
    #[must_use]
    pub fn with_holders(mut self, mut holders: Vec<Holder>) -> Self {
        holders.sort_by_key(|holder| holder.token);
        self.holder = (!holders.is_empty()).then(|| holders.remove(0));
        self.other_holders = holders;
        self
    }

    /// This view with each holder [without its value](Holder::without_value).
    #[doc(hidden)]
    #[must_use]
    pub fn without_values(&self) -> Self {
        let holder = self.holder.as_ref().map(Holder::without_value);
        let other_holders = self.other_holders.iter().map(Holder::without_value).collect();
        Self { holder, other_holders, ..self.clone() }
    }

    /// Whether this claim would be the holder if the silent nodes of a quorum had it too.
    #[allow(dead_code, reason = "only the feature `once` uses it")]
    pub(crate) fn may_hide(&self, claim: ClaimId) -> bool {
        self.holder.is_none() && self.possible_holders.iter().any(|id| id.is_attempt_of(claim))
    }

    /// Sorts by name. Views of the same lock keep their order.
    pub(crate) fn sort_by_name(views: &mut [Self]) {
        views.sort_by(|one, other| one.name.cmp(&other.name));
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
    /// The kind of access. Omitted from JSON if it is exclusive.
    #[serde(skip_serializing_if = "Mode::is_exclusive")]
    pub mode: Mode,
    /// The token of the grant; `None` for a foreign holder.
    pub token: Option<FencingToken>,
    /// The time until expiry; `None` if it is unknown or the lock never expires.
    #[serde(rename = "remaining_ms", serialize_with = "millis")]
    pub remaining: Option<Duration>,
    /// The time of the grant on the store's wall clock, in microseconds since the Unix epoch, if known.
    pub since_unix_micros: Option<u64>,
    /// The holder's description.
    pub record: Option<Record>,
    /// For another library's lock: the start of its stored value, escaped for printing. That may be an application's
    /// data, so `Display` leaves it out, except with `{:#}`.
    pub foreign: Option<String>,
    /// Whether `foreign` quotes a value that may be data, and does not merely name a holder.
    #[serde(skip)]
    pub(crate) quotes_value: bool,
    /// Whether its client has the option `grace`.
    #[serde(skip)]
    pub(crate) has_grace: bool,
    /// The TTL of its lease, on a store that cannot tell how much of that is `remaining`.
    #[serde(skip)]
    pub(crate) ttl: Option<Duration>,
}

/// What errors and logs say in the place of a foreign key's value.
const MAY_BE_DATA: &str =
    "or a program's data: then start the lock's name with \"lock:\", or give the store's URL a prefix";

impl Holder {
    /// This holder for a message, which must not repeat an application's data.
    #[doc(hidden)]
    #[must_use]
    pub fn without_value(&self) -> Self {
        let foreign = if self.quotes_value { Some(MAY_BE_DATA.into()) } else { self.foreign.clone() };
        Self { foreign, ..self.clone() }
    }

    /// Whether it is this claim, under any of the ids that a quorum gives it.
    #[doc(hidden)]
    pub fn has_claim(&self, claim: ClaimId) -> bool {
        self.id.is_some_and(|id| id.is_attempt_of(claim))
    }

    /// A warning if this holder, on the store at `location`, may be an application's data: on Redis, where locks
    /// and data share their keys, a foreign key without an expiry.
    #[doc(hidden)]
    pub fn data_key_warning(&self, location: &str) -> Option<&'static str> {
        (self.foreign.is_some() && self.remaining.is_none() && is_redis(location)).then_some(
            "another program's key has the name of this lock and never expires; if it is data, rename the \
             lock or add ?prefix=lock: to the store's URL",
        )
    }
}

/// Whether the store is Redis, or has such a node.
fn is_redis(location: &str) -> bool {
    location.split('=').any(|url| url.starts_with("redis") || url.starts_with("valkey"))
}

#[expect(clippy::ref_option, reason = "the signature that serde asks for")]
fn millis<S: Serializer>(span: &Option<Duration>, serializer: S) -> Result<S::Ok, S::Error> {
    span.map(|span| u64::try_from(span.as_millis()).unwrap_or(u64::MAX)).serialize(serializer)
}

impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.record, &self.foreign) {
            (_, Some(_)) if self.quotes_value && !f.alternate() => {
                write!(f, "another library's lock ({MAY_BE_DATA})")?;
            }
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
        if !self.mode.is_exclusive() {
            write!(f, ", {}", self.mode)?;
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

/// An entry in a lock's queue.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # let locks = leasehold::connect("memory:").await?;
/// for waiter in locks.show("bill").await?.queue {
///     println!("{} queued at {:?}", waiter.id, waiter.since_unix_micros);
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Waiter {
    /// The waiting claim.
    pub id: ClaimId,
    /// The kind of access. Omitted from JSON if it is exclusive.
    #[serde(skip_serializing_if = "Mode::is_exclusive")]
    pub mode: Mode,
    /// When it joined the queue, in microseconds since the Unix epoch, if known. Uses the store's wall clock,
    /// or the waiter's if the store has none.
    pub since_unix_micros: Option<u64>,
    /// Its sequence number across all queues, if the store can order arrivals more exactly than by time.
    pub order: Option<u64>,
    /// The waiter's description.
    pub record: Option<Record>,
}

impl Waiter {
    /// Creates an exclusive entry without a sequence number.
    pub fn new(id: ClaimId, since_unix_micros: Option<u64>, record: Option<Record>) -> Self {
        Self { id, mode: Mode::Exclusive, since_unix_micros, order: None, record }
    }

    pub(crate) fn belongs_to(&self, owner: &str) -> bool {
        self.record.as_ref().is_some_and(|record| record.owner.as_deref() == Some(owner))
    }

    /// Sets [`mode`](Self::mode).
    #[must_use]
    pub fn with_mode(mut self, mode: Mode) -> Self {
        self.mode = mode;
        self
    }

    /// Sets [`order`](Self::order).
    #[must_use]
    pub fn with_order(mut self, order: Option<u64>) -> Self {
        self.order = order;
        self
    }
}
