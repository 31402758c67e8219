//! One node of a quorum. An unresponsive node is set aside: requests skip it until a probe succeeds.

use std::collections::VecDeque;
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, Weak};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::Notify;

use super::leftovers::Listing;
use crate::clock::host::{self, Branch};
use crate::clock::task::{join_all, locked, spawn_boxed};
use crate::clock::{self, Instant};
use crate::store::Store;
use crate::store::connect::flight::{Flight, SingleFlight};
use crate::types::{
    Acquired, Claim, Error, ErrorKind, Held, LockView, Name, Page, Query, Released, Renewal, Result, Revoked,
    Setback, Withdrawal,
};

/// How often a node that is set aside is probed.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for opening a node, in case its store has none. A distant PostgreSQL server takes 7 s.
pub(crate) const OPEN_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum number of deferred releases per node. Further locks are left to expire.
const MAX_BACKLOG: usize = 100_000;
/// How many of them are sent at once.
const FLUSH_BATCH: usize = 64;

/// A future that opens a node's store.
pub type Opening = Pin<Box<dyn Future<Output = Result<Arc<dyn Store>>> + Send>>;

pub(crate) fn timed_out() -> Error {
    Error::unavailable("timed out")
}

/// The reason and advice, if `store` cannot be a node.
fn unsuitable(store: &dyn Store) -> Option<(&'static str, &'static str)> {
    if store.liveness_file().is_some() || store.guarantees().frees_at_process_death {
        let message = "a store that ties locks to the life of the process cannot be a node of a quorum";
        return Some((message, "use independent servers, or sqlite: without quorum:"));
    }
    if !store.guarantees().takes_ballots {
        let message = "a store that does not accept proposed tokens cannot be a node of a quorum";
        return Some((message, "use it directly: it is already a quorum by itself"));
    }
    None
}

/// A node's location and a way to open its store.
///
/// ```
/// use std::sync::Arc;
/// use leasehold::stores::{memory::MemoryStore, quorum::NodeSource};
/// let node = NodeSource::over("memory:a", Arc::new(MemoryStore::new()));
/// # let _ = node;
/// ```
pub struct NodeSource {
    pub(crate) location: Arc<str>,
    pub(crate) open: Box<dyn Fn() -> Opening + Send + Sync>,
}

impl NodeSource {
    /// Creates a node at `location`, a URL without secrets. `open` is retried about once a second until it
    /// succeeds.
    pub fn new(location: impl Into<Arc<str>>, open: impl Fn() -> Opening + Send + Sync + 'static) -> Self {
        Self { location: location.into(), open: Box::new(open) }
    }

    /// Creates a node from a store that is already open.
    pub fn over(location: impl Into<Arc<str>>, store: Arc<dyn Store>) -> Self {
        Self::new(location, move || {
            let store = store.clone();
            Box::pin(async move { Ok(store) })
        })
    }
}

impl fmt::Debug for NodeSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("NodeSource").field(&self.location).finish()
    }
}

#[derive(Debug)]
pub(crate) struct Node {
    /// The position in the quorum's list of nodes.
    pub(crate) index: usize,
    source: NodeSource,
    runtime: Handle,
    store: OnceLock<Arc<dyn Store>>,
    /// Set if the store turns out to be unsuitable as a node.
    unsupported: OnceLock<Error>,
    opening: SingleFlight<Arc<dyn Store>>,
    in_service: AtomicBool,
    /// The numbers of the latest call, and of the latest one that the node has answered.
    called: AtomicU64,
    answered: AtomicU64,
    recovery: Mutex<Recovery>,
    /// Notified when the node is set aside, returns to service, or may have lost its connection.
    pub(crate) changed: Notify,
    /// Shared by all nodes, and notified when held locks must be revalidated.
    revalidate: Arc<Notify>,
}

/// The place of a call among all calls to its node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CallNumber(u64);

/// What it takes to bring a node back into service.
#[derive(Debug, Default)]
struct Recovery {
    /// Why the node is set aside.
    reason: Option<Error>,
    probing: bool,
    /// Deferred releases, each with the time after which it is no longer needed.
    backlog: VecDeque<(Held, Instant, Listing)>,
}

impl Node {
    pub(crate) fn new(
        index: usize,
        source: NodeSource,
        runtime: Handle,
        revalidate: Arc<Notify>,
    ) -> Arc<Self> {
        Arc::new(Self {
            index,
            source,
            runtime,
            store: OnceLock::new(),
            unsupported: OnceLock::new(),
            opening: SingleFlight::default(),
            in_service: AtomicBool::new(true),
            called: AtomicU64::new(0),
            answered: AtomicU64::new(0),
            recovery: Mutex::default(),
            changed: Notify::new(),
            revalidate,
        })
    }

    fn recovery(&self) -> MutexGuard<'_, Recovery> {
        locked(&self.recovery)
    }

    pub(crate) fn location(&self) -> &Arc<str> {
        &self.source.location
    }

    pub(crate) fn opened(&self) -> Option<&Arc<dyn Store>> {
        self.store.get()
    }

    pub(crate) fn is_in_service(&self) -> bool {
        self.in_service.load(Ordering::Acquire)
    }

    /// Why the node is set aside.
    pub(crate) fn reason(&self) -> Error {
        self.recovery().reason.clone().unwrap_or_else(timed_out)
    }

    /// The number of deferred releases.
    pub(crate) fn backlog(&self) -> usize {
        self.recovery().backlog.len()
    }

    pub(crate) fn unsupported(&self) -> Option<&Error> {
        self.unsupported.get()
    }

    /// Returns the store, opening it if necessary.
    pub(crate) async fn store(self: &Arc<Self>) -> Result<Arc<dyn Store>> {
        if let Some(store) = self.store.get() {
            return Ok(store.clone());
        }
        // All callers share one attempt. If they took turns:
        // 1. calls pile up while the node hangs, so the first in line is always about to time out;
        // 2. the node recovers, but each call is cancelled before it has finished opening it.
        let is_final = |outcome: &Result<_>| outcome.is_ok() || self.unsupported().is_some();
        self.opening.join(is_final, || Flight::start(&self.runtime, self.clone().open())).outcome().await
    }

    /// A store that ties locks to the life of the process is rejected permanently: killing a runner would free its
    /// majority before its command exits.
    async fn open(self: Arc<Self>) -> Result<Arc<dyn Store>> {
        let opening = clock::timeout_at(clock::now().plus(OPEN_TIMEOUT), (self.source.open)());
        let store = opening.await.ok_or_else(timed_out)??;
        if let Some((message, advice)) = unsuitable(&*store) {
            let error = Error::new(ErrorKind::Unsupported, message).on_store(self.location()).advise(advice);
            return Err(self.unsupported.get_or_init(|| error).clone());
        }
        let _ = self.store.set(store.clone());
        self.forward_revalidations(&store);
        Ok(store)
    }

    /// Forwards the store's revalidation signals until the store or the quorum is dropped.
    fn forward_revalidations(self: &Arc<Self>, store: &Arc<dyn Store>) {
        let (store, node) = (Arc::downgrade(store), Arc::downgrade(self));
        spawn_boxed(&self.runtime, async move {
            loop {
                let Some(strong) = store.upgrade() else { return };
                // The timeout drops the strong reference regularly, so this task cannot keep the store alive.
                let signal =
                    clock::timeout_at(clock::now().plus(PROBE_INTERVAL), strong.revalidation_needed()).await;
                drop(strong);
                let Some(node) = node.upgrade() else { return };
                if signal.is_some() {
                    node.revalidate.notify_one();
                    // The store would keep its waiters until it is back, but they have other nodes to go to.
                    node.changed.notify_waiters();
                }
            }
        });
    }

    pub(crate) async fn acquire(self: &Arc<Self>, claim: &Claim) -> Result<Acquired> {
        self.track_health(self.begin_call(), async { self.store().await?.acquire(claim).await }.await)
    }

    /// Sends nothing if the claim `has_ended` while the node was being opened. Its process may be about to exit.
    pub(crate) async fn acquire_unless(
        self: &Arc<Self>,
        claim: &Claim,
        has_ended: impl Fn() -> bool,
    ) -> Result<Acquired> {
        if self.opened().is_none() {
            self.track_health(self.begin_call(), self.store().await)?;
            if has_ended() {
                return Err(Error::unavailable("the claim ended before the node was open"));
            }
        }
        self.acquire(claim).await
    }

    pub(crate) async fn release(self: &Arc<Self>, held: &Held) -> Result<Released> {
        self.track_health(self.begin_call(), async { self.store().await?.release(held).await }.await)
    }

    pub(crate) async fn withdraw(self: &Arc<Self>, held: &Held) -> Result<Withdrawal> {
        self.track_health(self.begin_call(), async { self.store().await?.withdraw(held).await }.await)
    }

    pub(crate) async fn revoke(self: &Arc<Self>, held: &Held, by: &Claim) -> Result<Revoked> {
        self.track_health(self.begin_call(), async { self.store().await?.revoke(held, by).await }.await)
    }

    pub(crate) async fn inspect(self: &Arc<Self>, query: &Query) -> Result<Page<LockView>> {
        self.track_health(self.begin_call(), async { self.store().await?.inspect(query).await }.await)
    }

    pub(crate) async fn renew(self: &Arc<Self>, held: &[Held]) -> Vec<Result<Renewal>> {
        let call = self.begin_call();
        let replies = match self.store().await {
            Ok(store) => store.renew(held).await,
            Err(error) => vec![Err(error); held.len()],
        };
        let failed = replies.iter().all(|reply| matches!(reply, Err(error) if error.is_transient()));
        self.update_health(call, replies.first().filter(|_| failed).and_then(|reply| reply.as_ref().err()));
        replies
    }

    pub(crate) fn begin_call(&self) -> CallNumber {
        CallNumber(self.called.fetch_add(1, Ordering::Relaxed) + 1)
    }

    /// Updates the node's health from the result of a call, and passes the result on.
    pub(crate) fn track_health<T>(self: &Arc<Self>, call: CallNumber, result: Result<T>) -> Result<T> {
        self.update_health(call, result.as_ref().err());
        result
    }

    /// Sets the node aside after a transient error or a failure to open. Any other result returns it to
    /// service.
    fn update_health(self: &Arc<Self>, call: CallNumber, error: Option<&Error>) {
        match error {
            Some(error) if error.needs_new_claim() => {}
            // During its grace, a node must get the renewals that reclaim.
            Some(error) if error.setback() == Setback::Outage || self.opened().is_none() => {
                self.record_failure(call, error);
            }
            _ => self.record_answer(call),
        }
    }

    fn record_answer(self: &Arc<Self>, call: CallNumber) {
        self.answered.fetch_max(call.0, Ordering::Relaxed);
        if !self.is_in_service() {
            self.return_to_service();
            // The node is asked again from now on, so its releases cannot wait for the next probe.
            let node = self.clone();
            spawn_boxed(&self.runtime, async move {
                node.flush_backlog().await;
            });
        }
    }

    /// Sets the node aside, unless it has answered a later call. A future that was not polled for a while
    /// reports the failure of an outage that is long over.
    pub(crate) fn record_failure(self: &Arc<Self>, call: CallNumber, reason: &Error) {
        if self.answered.load(Ordering::Relaxed) < call.0 {
            self.set_aside(reason);
        }
    }

    /// Takes the node out of service until it responds again.
    pub(crate) fn set_aside(self: &Arc<Self>, reason: &Error) {
        let was = self.in_service.swap(false, Ordering::AcqRel);
        self.recovery().reason = Some(reason.clone());
        if was {
            tracing::warn!(node = %self.location(), why = reason.to_string(), "set aside");
            self.changed.notify_waiters();
        }
        self.start_probing();
    }

    fn start_probing(self: &Arc<Self>) {
        if !std::mem::replace(&mut self.recovery().probing, true) {
            spawn_boxed(&self.runtime, probe_until_back(Arc::downgrade(self)));
        }
    }

    fn return_to_service(self: &Arc<Self>) {
        if !self.in_service.swap(true, Ordering::AcqRel) {
            tracing::info!(node = %self.location(), "back in service");
            self.changed.notify_waiters();
        }
    }

    /// Retries a failed release in the background until `until`.
    pub(crate) fn defer_release(self: &Arc<Self>, held: Held, until: Instant, listing: Listing) {
        host::reached(Branch::DeferredRelease);
        {
            let mut recovery = self.recovery();
            if recovery.backlog.len() < MAX_BACKLOG {
                recovery.backlog.push_back((held, until, listing));
            }
        }
        self.start_probing();
    }

    /// Returns whether the node responds.
    async fn probe(self: &Arc<Self>) -> bool {
        let call = self.begin_call();
        let work = async {
            let name = Name::new("quorum probe")?;
            self.store().await?.inspect(&Query::One(name)).await
        };
        let timeout = if self.opened().is_some() { PROBE_TIMEOUT } else { OPEN_TIMEOUT };
        match clock::timeout_at(clock::now().plus(timeout), work).await {
            Some(Ok(_)) => {
                self.answered.fetch_max(call.0, Ordering::Relaxed);
                true
            }
            // A permanent error from an open store is still a response.
            Some(Err(error)) => {
                self.recovery().reason = Some(error.clone());
                !error.is_transient() && self.opened().is_some()
            }
            None => false,
        }
    }

    /// Sends the releases that have been deferred so far. Returns `false` if the node stops responding.
    pub(crate) async fn flush_backlog(self: &Arc<Self>) -> bool {
        let Some(store) = self.opened() else { return false };
        let batches = {
            let (now, mut recovery) = (clock::now(), self.recovery());
            // A lock expires, but a waiter stays until it is released, and an unanswered claim may be new to the node.
            recovery.backlog.retain(|(held, until, _)| *until > now || held.waiting);
            recovery.backlog.len().div_ceil(FLUSH_BATCH)
        };
        let send = |(held, until, listing): (Held, Instant, Listing)| async move {
            let reply = clock::timeout_at(clock::now().plus(PROBE_TIMEOUT), store.release(&held)).await;
            let is_answered = reply.as_ref().is_some_and(|it| !it.as_ref().is_err_and(Error::is_transient));
            // A node may refuse for a while, as when its memory is too full for a tombstone.
            if !is_answered || reply.is_some_and(|reply| reply.is_err()) && clock::now() < until {
                self.defer_release(held, until, listing);
            }
            is_answered
        };
        for _ in 0..batches {
            let batch: Vec<_> = {
                let backlog = &mut self.recovery().backlog;
                backlog.drain(..FLUSH_BATCH.min(backlog.len())).collect()
            };
            if join_all(batch.into_iter().map(send).collect()).await.contains(&false) {
                return false;
            }
        }
        true
    }
}

/// Probes a node until it responds, sends its deferred releases, and returns it to service.
async fn probe_until_back(node: Weak<Node>) {
    loop {
        clock::sleep(PROBE_INTERVAL * 3 / 4 + clock::jitter(PROBE_INTERVAL / 2)).await;
        let Some(node) = node.upgrade() else { return };
        let healthy = node.is_in_service() || node.probe().await;
        if !(healthy && node.flush_backlog().await) {
            continue;
        }
        // Releases are deferred for as long as it is set aside, so the backlog may never be empty before this.
        node.return_to_service();
        node.flush_backlog().await;
        let mut recovery = node.recovery();
        // Once `probing` is cleared, a failure starts a new task.
        if recovery.backlog.is_empty() && node.is_in_service() {
            recovery.probing = false;
            return;
        }
    }
}
