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
//! A claim that is compatible with an owner's holds still waits for that owner if a claim ahead of it is not.
//! Only then is the queue read. A search shares any such read that started after the searcher was queued,
//! which therefore has every claim that it follows. A confirmation never uses an earlier read.
//!
//! An owner should not wait for several locks at once, but that is tolerated: each wait is a separate edge.
//!
//! A cycle is complete when its victim is queued, so the first search normally finds it. Later ones catch waits
//! that were announced late, and cycles that a hand-off to an owner with several waits has closed.

use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use crate::clock::collections::HashSet;
use crate::clock::{self, Clock, Instant};
use crate::keeper::Keeper;
use crate::keeper::shared_reads::SharedReads;
use crate::store::Store;
use crate::types::{
    ClaimId, Error, ErrorKind, Escaped, FencingToken, Holder, LockView, Name, Owner, Query, Record, Result,
    Ticket, Waiter,
};

/// Stable, because users filter their logs by it.
const LOG_TARGET: &str = "leasehold::deadlock";

const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// A waiter behind more claims than this searches less and less often.
const LONG_QUEUE: u64 = 100;
const MAX_SEARCH_INTERVAL: Duration = Duration::from_secs(60);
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

/// The holds of a lock, by owner. Those without an owner are omitted.
type Holds<'a> = BTreeMap<&'a str, Vec<&'a Holder>>;

fn holds_by_owner(view: &LockView) -> Holds<'_> {
    let mut by_owner = Holds::new();
    for holder in view.holders() {
        if let Some(owner) = holder.record.as_ref().and_then(|record| record.owner.as_deref()) {
            by_owner.entry(owner).or_default().push(holder);
        }
    }
    by_owner
}

fn can_join(claim: &Waiter, holds: &[&Holder]) -> bool {
    claim.mode.can_join(holds.iter().map(|holder| holder.mode))
}

/// The edges of `owner`'s claims in `view`. `queue` has the claims ahead of them, where those matter.
fn edges(view: &LockView, by_owner: &Holds<'_>, queue: &[Waiter], owner: &str) -> Vec<Edge> {
    let edge = |waiter: &Waiter, holds: &[&Holder]| {
        let record = waiter.record.as_ref().filter(|record| record.owner.as_deref() == Some(owner))?;
        let ahead = queue.iter().take_while(|other| other.id != waiter.id);
        if ahead.chain([waiter]).all(|claim| can_join(claim, holds)) {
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
        let (first, last) = (&self.0[0], &self.0[self.0.len() - 1]);
        // On a changing ring, a waiter can have one node of the very lock that it waits for. Its caller has
        // nothing to release, so it makes way by starting over.
        if last.hold.0.is_attempt_of(first.claim) {
            return Error::spent_claim();
        }
        let advice = if self.0.len() == 1 {
            "do two jobs share this owner? Give each its own, and do not take a lock twice in one job"
        } else {
            "release this owner's locks and retry, or take locks in one order everywhere"
        };
        Error::new(ErrorKind::Deadlock, format!("deadlock: {self}"))
            .for_name(&first.name)
            .on_store(&store.location())
            .advise(advice)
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

/// What the checks of one queued claim need.
#[derive(Clone)]
struct Checker {
    store: Arc<dyn Store>,
    reads: SharedReads,
    clock: Clock,
    owner: Owner,
    /// The claim's earlier ids. What they hold is being released, however slowly.
    former_ids: Arc<[ClaimId]>,
    /// A time when the claim was already queued.
    queued: Instant,
}

impl Checker {
    /// Makes this wait visible to others, then looks for a cycle if it `searches`. Failures are logged and do
    /// not end the wait.
    async fn announce_and_check(self, ticket: Ticket, searches: bool) -> Option<Cycle> {
        let Self { store, clock, owner, .. } = &self;
        let work = async {
            store.announce(&ticket, owner.as_str()).await?;
            if searches { self.check(&ticket).await } else { Ok(None) }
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

    /// Finds and confirms a cycle whose victim is `ticket`.
    async fn check(&self, ticket: &Ticket) -> Result<Option<Cycle>> {
        let Some(found) = self.search(ticket).await? else { return Ok(None) };
        self.clock.sleep(CONFIRM_DELAY + self.clock.jitter(CONFIRM_DELAY)).await;
        for edge in &found.0 {
            let now = self.waits_of(&edge.owner, self.clock.now()).await?;
            if !now.iter().any(|again| again.is_same(edge)) {
                return Ok(None);
            }
        }
        Ok(Some(found))
    }

    /// Searches breadth-first over claims older than `ticket`, reading each owner once.
    async fn search(&self, ticket: &Ticket) -> Result<Option<Cycle>> {
        let owner = self.owner.as_str();
        let own = self.waits_of(owner, self.queued).await?;
        let first = own.into_iter().filter(|edge| edge.claim == ticket.id && edge.name == ticket.name);
        // Each edge with the index of its predecessor.
        let mut trail: Vec<(Edge, Option<usize>)> = first.map(|edge| (edge, None)).collect();
        let Some(rank) = trail.first().map(|(edge, _)| edge.rank()) else { return Ok(None) };
        let mut visited: HashSet<String> = HashSet::default();
        let mut at = 0;
        while at < trail.len() {
            let next = trail[at].0.held_by().to_owned();
            if next == owner {
                return Ok(Some(cycle(&trail, at)));
            }
            if visited.len() < MAX_OWNERS && visited.insert(next.clone()) {
                let waits = self.waits_of(&next, self.queued).await?;
                trail
                    .extend(waits.into_iter().filter(|edge| edge.rank() < rank).map(|edge| (edge, Some(at))));
            }
            at += 1;
        }
        Ok(None)
    }

    /// The waits of `owner` for locks whose holder has an owner (possibly the same one). Queues come from
    /// reads that started later than `after`.
    async fn waits_of(&self, owner: &str, after: Instant) -> Result<Vec<Edge>> {
        let query = Query::Waits { owner: owner.to_owned() };
        let mut found = Vec::new();
        for view in self.store.inspect(&query).await?.items {
            let by_owner = holds_by_owner(&view);
            let depends_on_queue = |waiter| by_owner.values().any(|holds| can_join(waiter, holds));
            let whole = if view.queue.iter().any(depends_on_queue) {
                Some(self.reads.view(&view.name, after).await?)
            } else {
                None
            };
            found.extend(edges(&view, &by_owner, whole.as_ref().map_or(&[], |whole| &whole.queue), owner));
        }
        found.retain(|edge| !self.former_ids.iter().any(|id| edge.hold.0.is_attempt_of(*id)));
        Ok(found)
    }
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
    checker: Checker,
    next: Instant,
    /// Until then, a check in a long queue only announces the wait.
    next_search: Instant,
    /// The check in progress. It is stored here so that it survives the waiter's wake-ups.
    check: Option<Pin<Box<dyn Future<Output = Option<Cycle>> + Send>>>,
}

impl DeadlockDetector {
    /// For a claim that is queued. The first check runs `after` from now.
    pub(crate) fn new(keeper: &Keeper, owner: &Owner, former_ids: &[ClaimId], after: Duration) -> Self {
        let (store, reads, clock) = (keeper.store().clone(), keeper.reads().clone(), keeper.clock().clone());
        let queued = clock.now();
        let checker =
            Checker { store, reads, clock, owner: owner.clone(), former_ids: former_ids.into(), queued };
        Self { checker, next: queued.plus(after), next_search: queued, check: None }
    }

    /// Runs `work`, and fails if a cycle is found first: with `Deadlock`, or because the claim needs a new id.
    pub(crate) async fn watch<T>(
        detector: Option<&mut Self>,
        ticket: &Ticket,
        work: impl Future<Output = T>,
    ) -> Result<T> {
        let Some(detector) = detector else { return Ok(work.await) };
        let store = detector.checker.store.clone();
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
            let check = if let Some(check) = &mut self.check {
                check
            } else {
                self.checker.clock.sleep_until(self.next).await;
                let searches = self.start_search(ticket);
                self.check.insert(Box::pin(self.checker.clone().announce_and_check(ticket.clone(), searches)))
            };
            let found = check.await;
            self.check = None;
            self.next = self.checker.clock.now().plus(CHECK_INTERVAL);
            if let Some(cycle) = found {
                return cycle;
            }
        }
    }

    /// Returns whether a search is due, and if so schedules the next. Searches every few seconds by thousands
    /// of waiters would keep the server busy.
    fn start_search(&mut self, ticket: &Ticket) -> bool {
        let now = self.checker.clock.now();
        if ticket.ahead().is_none_or(|ahead| ahead <= LONG_QUEUE) {
            return true;
        }
        let is_due = now >= self.next_search;
        if is_due {
            let waited = now.since(self.checker.queued);
            self.next_search = now.plus(waited.saturating_mul(2).min(MAX_SEARCH_INTERVAL));
        }
        is_due
    }
}
