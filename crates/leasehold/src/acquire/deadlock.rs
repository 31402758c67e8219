//! Detects cycles of owners that wait for each other, across all processes that use a store.
//!
//! Each queued claim is an edge from its owner to the owner that holds the lock. Every waiter with an owner
//! searches from its own edge, and follows only claims queued before its own. So exactly one member of a
//! cycle finds it: the one queued last by the store's clock (on a tie, the larger claim ID). That member is
//! the victim; the others find nothing and keep waiting.
//!
//! The search is not atomic, but every claim it follows has been queued since before the searcher's. An owner
//! does one thing at a time, so all of them have been blocked since then and have released nothing. The
//! exception is a release still in flight, from a cancelled wait or a dropped guard. So a cycle is confirmed
//! after a pause that lets such a request arrive: each edge is read again, and must be the same claim waiting
//! for the same hold (by claim ID and token). Neither reappears once it is gone, so all edges existed
//! together between the two reads.
//!
//! Lease expiry is ignored. A dead holder looks alive until its lease expires; if such a cycle is reported,
//! the victim restarts slightly earlier than necessary and no lock is lost.
//!
//! With several holders there is an edge to each owner that must release before the claim can be granted. A
//! claim for permits usually needs any one of several holders to leave, and then has no edge.
//!
//! An owner should not wait for several locks at once, but that is tolerated: each wait is a separate edge.

use std::collections::{BTreeMap, HashSet};
use std::fmt;
use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use crate::clock::{self, Clock, Instant};
use crate::store::Store;
use crate::types::{
    ClaimId, Error, ErrorKind, Escaped, FencingToken, Holder, LockView, Name, Owner, Query, Record, Result,
    Ticket, Waiter,
};

/// Stable, because users filter their logs by it.
const LOG_TARGET: &str = "leasehold::deadlock";

const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// The pause before a cycle is confirmed. Jitter can double it.
const CONFIRM_DELAY: Duration = Duration::from_millis(100);
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of owners that one search visits.
const MAX_OWNERS: usize = 64;
/// Labels in the error message are truncated to this length.
const MAX_LABEL_CHARS: usize = 80;

impl Owner {
    /// Creates a unit of work. Its name is `label`, escaped and truncated, plus a random part that
    /// distinguishes units with the same label.
    ///
    /// ```
    /// # use leasehold::{ErrorKind, Owner};
    /// # let locks = leasehold::blocking::connect("memory:")?;
    /// let (_from, _to) = loop {
    ///     let owner = Owner::new("transfer from a to b");
    ///     let from = locks.mutex("a").owner(&owner).lock()?;
    ///     match locks.mutex("b").owner(&owner).lock() {
    ///         // A transfer in the other direction is waiting. Dropping `from` lets it continue.
    ///         Err(error) if error.kind() == ErrorKind::Deadlock => continue,
    ///         to => break (from, to?),
    ///     }
    /// };
    /// # Ok::<(), leasehold::Error>(())
    /// ```
    pub fn new(label: impl AsRef<str>) -> Self {
        Self::labelled(label.as_ref(), clock::claim_id())
    }
}

/// A queued claim and the hold that it waits for.
#[derive(Clone, Debug)]
struct Edge {
    owner: String,
    claim: ClaimId,
    since: u64,
    waiter: Record,
    name: Name,
    hold: (ClaimId, FencingToken),
    holder: Record,
}

impl Edge {
    /// The edge with the highest rank in a cycle is the victim.
    fn rank(&self) -> (u64, ClaimId) {
        (self.since, self.claim)
    }

    fn is_same(&self, other: &Self) -> bool {
        self.claim == other.claim && self.name == other.name && self.hold == other.hold
    }

    fn held_by(&self) -> &str {
        self.holder.owner.as_deref().unwrap_or_default()
    }
}

/// The waits of `owner` for locks whose holder has an owner (possibly the same one).
async fn waits_of(store: &dyn Store, owner: &str) -> Result<Vec<Edge>> {
    let query = Query::Waits { owner: owner.to_owned() };
    let mut found = Vec::new();
    for view in store.inspect(&query).await?.items {
        // A claim that is compatible with the holders may be stuck behind one that is not.
        let queue = if view.queue.iter().all(|waiter| waiter.mode.is_exclusive()) {
            Vec::new()
        } else {
            let whole = store.inspect(&Query::One(view.name.clone())).await?.items.pop();
            whole.map(|whole| whole.queue).unwrap_or_default()
        };
        found.extend(edges(&view, &queue, owner));
    }
    Ok(found)
}

/// The edges of `owner`'s claims in `view`. `queue` has the claims ahead of them, where those matter.
fn edges(view: &LockView, queue: &[Waiter], owner: &str) -> Vec<Edge> {
    let mut by_owner: BTreeMap<&str, Vec<&Holder>> = BTreeMap::new();
    for holder in view.holders() {
        if let Some(owner) = holder.record.as_ref().and_then(|record| record.owner.as_deref()) {
            by_owner.entry(owner).or_default().push(holder);
        }
    }
    let edge = |waiter: &Waiter, holds: &[&Holder]| {
        let record = waiter.record.as_ref().filter(|record| record.owner.as_deref() == Some(owner))?;
        let ahead = queue.iter().take_while(|other| other.id != waiter.id);
        if ahead.chain([waiter]).all(|claim| claim.mode.can_join(holds.iter().map(|holder| holder.mode))) {
            return None;
        }
        Some(Edge {
            owner: owner.to_owned(),
            claim: waiter.id,
            since: waiter.order.or(waiter.since_unix_micros).unwrap_or_default(),
            waiter: record.clone(),
            name: view.name.clone(),
            hold: (holds[0].id?, holds[0].token?),
            holder: holds[0].record.clone()?,
        })
    };
    view.queue.iter().flat_map(|waiter| by_owner.values().filter_map(|holds| edge(waiter, holds))).collect()
}

/// Owners that wait for each other, starting with the victim. Each waits for the next, and the last for the
/// first.
#[derive(Debug)]
struct Cycle(Vec<Edge>);

impl Cycle {
    fn into_error(self, store: &dyn Store) -> Error {
        let first = &self.0[0];
        Error::new(ErrorKind::Deadlock, format!("deadlock: {self}"))
            .for_name(&first.name)
            .on_store(&store.location())
            .advise("release this owner's locks and retry, or take locks in one order everywhere")
    }
}

impl fmt::Display for Cycle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let before = self.0.iter().cycle().skip(self.0.len() - 1);
        for (held, edge) in before.zip(&self.0) {
            let owner = Escaped(edge.owner.as_bytes());
            let (token, at) = (held.hold.1, Origin(&held.holder));
            write!(f, "{owner} holds {} (token {token}, {at}) and waits for {}", held.name, edge.name)?;
            if (&edge.waiter.host, edge.waiter.pid) != (&held.holder.host, held.holder.pid) {
                write!(f, " ({})", Origin(&edge.waiter))?;
            }
            f.write_str("; ")?;
        }
        let first = Escaped(self.0[0].owner.as_bytes());
        match self.0.len() {
            1 => write!(f, "{first} waits for itself"),
            _ => write!(f, "{first} was the last to wait and must back off"),
        }
    }
}

/// Displays a claim's host, process ID and label.
struct Origin<'a>(&'a Record);

impl fmt::Display for Origin<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Record { host, pid, label, .. } = self.0;
        write!(f, "{}:{pid}", Escaped(host.as_bytes()))?;
        let Some(label) = label else { return Ok(()) };
        let end = label.char_indices().nth(MAX_LABEL_CHARS).map_or(label.len(), |(at, _)| at);
        let dots = if end < label.len() { "..." } else { "" };
        write!(f, " \"{}{dots}\"", Escaped(&label.as_bytes()[..end]))
    }
}

/// Finds and confirms a cycle whose victim is `ticket`.
async fn check(store: &dyn Store, clock: &Clock, ticket: &Ticket, owner: &Owner) -> Result<Option<Cycle>> {
    let Some(found) = search(store, ticket, owner.as_str()).await? else { return Ok(None) };
    clock.sleep(CONFIRM_DELAY + clock.jitter(CONFIRM_DELAY)).await;
    for edge in &found.0 {
        let now = waits_of(store, &edge.owner).await?;
        if !now.iter().any(|again| again.is_same(edge)) {
            return Ok(None);
        }
    }
    Ok(Some(found))
}

/// Searches breadth-first over claims older than `ticket`, reading each owner once.
async fn search(store: &dyn Store, ticket: &Ticket, owner: &str) -> Result<Option<Cycle>> {
    let own = waits_of(store, owner).await?;
    let first = own.into_iter().filter(|edge| edge.claim == ticket.id && edge.name == ticket.name);
    // Each edge with the index of its predecessor.
    let mut trail: Vec<(Edge, Option<usize>)> = first.map(|edge| (edge, None)).collect();
    let Some(rank) = trail.first().map(|(edge, _)| edge.rank()) else { return Ok(None) };
    let mut visited: HashSet<String> = HashSet::new();
    let mut at = 0;
    while at < trail.len() {
        let next = trail[at].0.held_by().to_owned();
        if next == owner {
            return Ok(Some(cycle(&trail, at)));
        }
        if visited.len() < MAX_OWNERS && visited.insert(next.clone()) {
            let older = waits_of(store, &next).await?.into_iter().filter(|edge| edge.rank() < rank);
            trail.extend(older.map(|edge| (edge, Some(at))));
        }
        at += 1;
    }
    Ok(None)
}

/// The path from the victim's edge to the one at `last`.
fn cycle(trail: &[(Edge, Option<usize>)], last: usize) -> Cycle {
    let path = std::iter::successors(Some(last), |at| trail[*at].1);
    let mut edges: Vec<Edge> = path.map(|at| trail[at].0.clone()).collect();
    edges.reverse();
    Cycle(edges)
}

/// Checks periodically for a deadlock while a claim is queued.
pub(crate) struct DeadlockDetector {
    store: Arc<dyn Store>,
    clock: Clock,
    owner: Owner,
    next: Instant,
    /// The check in progress. It is stored here so that it survives the waiter's wake-ups.
    check: Option<Pin<Box<dyn Future<Output = Option<Cycle>> + Send>>>,
}

impl DeadlockDetector {
    /// The first check runs `after` from now.
    pub(crate) fn new(store: &Arc<dyn Store>, clock: &Clock, owner: &Owner, after: Duration) -> Self {
        let next = clock.now().plus(after);
        Self { store: store.clone(), clock: clock.clone(), owner: owner.clone(), next, check: None }
    }

    /// Runs `work`, and fails with `Deadlock` if a cycle is found first.
    pub(crate) async fn watch<T>(
        detector: Option<&mut Self>,
        ticket: &Ticket,
        work: impl Future<Output = T>,
    ) -> Result<T> {
        let Some(detector) = detector else { return Ok(work.await) };
        let store = detector.store.clone();
        let (mut work, mut detect) = (pin!(work), pin!(detector.detect(ticket)));
        let first = std::future::poll_fn(|cx| {
            if let Poll::Ready(out) = work.as_mut().poll(cx) {
                return Poll::Ready(Ok(out));
            }
            detect.as_mut().poll(cx).map(Err)
        });
        first.await.map_err(|cycle| cycle.into_error(&*store))
    }

    /// Runs checks until one finds a cycle. If cancelled, the next call resumes.
    async fn detect(&mut self, ticket: &Ticket) -> Cycle {
        loop {
            if self.check.is_none() {
                self.clock.sleep_until(self.next).await;
            }
            let check = self.check.get_or_insert_with(|| {
                let (store, clock) = (self.store.clone(), self.clock.clone());
                Box::pin(announce_and_check(store, clock, ticket.clone(), self.owner.clone()))
            });
            let found = check.as_mut().await;
            self.check = None;
            self.next = self.clock.now().plus(CHECK_INTERVAL);
            if let Some(cycle) = found {
                return cycle;
            }
        }
    }
}

/// Makes this wait visible to others, then checks for a cycle. Failures are logged and do not end the wait.
async fn announce_and_check(
    store: Arc<dyn Store>,
    clock: Clock,
    ticket: Ticket,
    owner: Owner,
) -> Option<Cycle> {
    let work = async {
        store.announce(&ticket, owner.as_str()).await?;
        check(&*store, &clock, &ticket, &owner).await
    };
    match clock.timeout_at(clock.now().plus(CHECK_TIMEOUT), work).await {
        Some(Ok(found)) => found,
        Some(Err(error)) => {
            tracing::debug!(target: LOG_TARGET, lock = %ticket.name, %owner, %error, "deadlock check failed");
            None
        }
        None => {
            tracing::debug!(target: LOG_TARGET, lock = %ticket.name, %owner, "deadlock check timed out");
            None
        }
    }
}
