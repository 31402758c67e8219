//! The nodes and state that all operations of a quorum share.

pub(super) mod attempt;
pub(super) mod claims;
pub(super) mod contention;
mod postponed;
pub(super) mod rivals;
pub(super) mod tally;
mod turns;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::Notify;

use super::client::guarantees::weakest;
use super::client::lag::Pace;
use super::client::leftovers::Leftovers;
use super::client::node::{Node, NodeSource, OPEN_TIMEOUT, timed_out};
use super::client::outcomes::grouped;
use super::client::race::{Call, Race};
use crate::clock::{self, Instant, task::locked};
use crate::store::ledger::Ledger;
use crate::stores::common::limiter::LimitPerLock;
use crate::types::{BALLOT_AHEAD, ClaimId, Error, FencingToken, Guarantees, Name, Result, stable_hash};
use claims::ClaimTable;
use contention::Contention;
use postponed::Postponed;
use turns::Turns;

/// How long to wait for a node's reply. A slower node is set aside and probed about once a second.
pub const NODE_TIMEOUT: Duration = Duration::from_millis(250);
/// How long to wait for a node whose reply is needed for a majority.
pub const NEEDED_NODE_TIMEOUT: Duration = Duration::from_secs(1);
/// The minimum number of nodes. A quorum of two would tolerate no failure.
pub const MIN_NODES: usize = 3;
/// How many newcomers of one client may vote on a name at once, and how many of its waiters.
const MAX_CALLS_PER_LOCK: usize = 32;
/// By how much a reply may exceed its usual time before a caller at its limit does without it.
const MAX_JITTER: Duration = Duration::from_millis(100);

/// The state behind a `QuorumStore`. Each operation is implemented in the file named after it.
#[derive(Debug)]
pub(super) struct Quorum {
    pub(super) nodes: Vec<Arc<Node>>,
    pub(super) majority: usize,
    pub(super) runtime: Handle,
    turns: Turns,
    pub(super) ledger: Ledger,
    pub(super) claims: ClaimTable,
    pub(super) leftovers: Leftovers,
    pub(super) contention: Contention,
    pub(super) pace: Pace,
    pub(super) postponed: Postponed,
    pub(super) arrivals: LimitPerLock,
    pub(super) checks: LimitPerLock,
    /// The claims that wait for their first turn, or were cancelled there and are yet to be released.
    pub(super) unsent: Mutex<BTreeSet<ClaimId>>,
    /// Whether a top-up has asked for an early renewal that is still to come.
    pub(super) renews_early: AtomicBool,
    pub(super) ballots: Ballots,
    pub(super) location: Arc<str>,
    /// The cached guarantees, and how many nodes were open when they were computed.
    guarantees: Mutex<(usize, Guarantees)>,
    pub(super) revalidate: Arc<Notify>,
    pub(super) raises: AtomicU64,
}

/// Generates ballots (proposed tokens). Each exceeds every token seen so far and is at least the wall clock.
#[derive(Debug, Default)]
pub(super) struct Ballots(AtomicU64);

impl Ballots {
    pub(super) fn next(&self) -> FencingToken {
        let wall = u64::try_from(clock::wall().as_micros()).unwrap_or(0);
        let larger = |seen: u64| (seen + 1).max(wall).min(FencingToken::MAX);
        let seen = self.0.try_update(Ordering::AcqRel, Ordering::Acquire, |seen| Some(larger(seen)));
        FencingToken::new(seen.map_or(wall, larger))
    }

    /// Records a token. Tokens from the far future are ignored, since nodes would reject any ballot above
    /// them.
    pub(super) fn observe(&self, token: FencingToken) {
        let latest = clock::wall().saturating_add(BALLOT_AHEAD / 2).as_micros();
        if u128::from(token.get()) <= latest {
            self.0.fetch_max(token.get(), Ordering::AcqRel);
        }
    }
}

impl Quorum {
    pub(super) fn new(nodes: Vec<NodeSource>, runtime: Handle) -> Arc<Self> {
        let locations: Vec<String> = nodes.iter().map(|node| format!("node={}", node.location)).collect();
        let revalidate = Arc::new(Notify::new());
        let nodes: Vec<Arc<Node>> = nodes
            .into_iter()
            .enumerate()
            .map(|(index, source)| Node::new(index, source, runtime.clone(), revalidate.clone()))
            .collect();
        Arc::new(Self {
            majority: nodes.len() / 2 + 1,
            runtime,
            turns: Turns::default(),
            ledger: Ledger::default(),
            claims: ClaimTable::default(),
            leftovers: Leftovers::default(),
            contention: Contention::default(),
            pace: Pace::new(nodes.len()),
            postponed: Postponed::default(),
            arrivals: LimitPerLock::new(MAX_CALLS_PER_LOCK),
            checks: LimitPerLock::new(MAX_CALLS_PER_LOCK),
            unsent: Mutex::default(),
            renews_early: AtomicBool::new(false),
            ballots: Ballots::default(),
            location: format!("quorum:?{}", locations.join("&")).into(),
            guarantees: Mutex::new((0, weakest(&[]))),
            revalidate,
            raises: AtomicU64::new(0),
            nodes,
        })
    }

    /// Opens at least a majority of the nodes, plus any that follow within `grace`.
    pub(super) async fn open_nodes(self: &Arc<Self>, grace: Duration) -> Result<()> {
        let open = |node: &Arc<Node>| {
            Call::with(node, |node| async move {
                node.track_health(node.begin_call(), node.store().await.map(drop))
            })
        };
        let calls = self.nodes.iter().map(open).collect();
        let mut deadline = clock::now().plus(OPEN_TIMEOUT);
        let slow_at = clock::now().plus(NODE_TIMEOUT);
        let mut race = Race::new(calls, &self.runtime, slow_at);
        let mut failures = vec![Some(timed_out()); self.nodes.len()];
        let mut open = 0;
        while let Some((index, opened)) = race.next_before(deadline).await {
            match opened {
                Ok(()) => {
                    failures[index] = None;
                    open += 1;
                }
                Err(error) => {
                    if self.nodes[index].unsupported().is_some() {
                        return Err(error);
                    }
                    failures[index] = Some(error);
                }
            }
            if open >= self.majority {
                deadline = deadline.min(clock::now().plus(grace));
            }
        }
        drop(race);
        if open < self.majority {
            return Err(self.unreachable(&failures));
        }
        // After a short grace period, a node that is still opening stays in service. It receives all requests
        // once it is open.
        for node in self.nodes.iter().filter(|node| node.opened().is_none() && clock::now() >= slow_at) {
            node.set_aside(&failures[node.index].take().unwrap_or_else(timed_out));
        }
        Ok(())
    }

    /// The error if too few nodes open. It has the advice of the first failure that gives any.
    pub(super) fn unreachable(&self, failures: &[Option<Error>]) -> Error {
        let outcome =
            |failure: &Option<Error>| failure.as_ref().map_or_else(|| "answered".into(), Error::brief);
        let message = format!(
            "cannot reach a majority of the nodes: {} of {} answered, {} are needed; {}",
            failures.iter().filter(|failure| failure.is_none()).count(),
            self.nodes.len(),
            self.majority,
            grouped(self.nodes.iter().map(|node| node.location()).zip(failures.iter().map(outcome)))
        );
        let error = Error::unavailable(message).on_store(&self.location);
        match failures.iter().flatten().find_map(Error::advice) {
            Some(advice) => error.advise(advice.to_owned()),
            None => error,
        }
    }

    /// The order of the nodes for this name, on which all clients agree that spell them alike (rendezvous hashing).
    /// Those that lag come last. A note has no queue to respect, and so no order.
    pub(super) fn ranking(&self, name: &Name, lagging: &[usize]) -> Vec<usize> {
        if name.is_note() {
            return Vec::new();
        }
        let mut order: Vec<usize> = (0..self.nodes.len()).collect();
        order.sort_by_cached_key(|index| {
            (lagging.contains(index), stable_hash(self.nodes[*index].location().as_bytes(), name.as_bytes()))
        });
        order
    }

    /// When the reply to a request that is sent to this node now is overdue.
    pub(super) fn overdue_at(&self, node: usize) -> Instant {
        clock::now().plus((self.pace.round_trip(node) * 3 / 2 + MAX_JITTER).min(NEEDED_NODE_TIMEOUT))
    }

    /// Runs a call for `claim` on the connections' runtime. Dropping the future cancels it.
    pub(super) async fn spawn_on<T, F>(
        self: &Arc<Self>,
        claim: ClaimId,
        work: impl FnOnce(Arc<Self>) -> F,
    ) -> Result<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        self.turns.run(&self.runtime, claim, work(self.clone())).await
    }

    pub(super) fn locations(&self) -> Vec<Arc<str>> {
        self.nodes.iter().map(|node| node.location().clone()).collect()
    }

    /// The nodes to send requests to: those in service, or all if those are not a majority.
    pub(super) fn targets(&self) -> Vec<usize> {
        let healthy: Vec<usize> =
            self.nodes.iter().filter(|node| node.is_in_service()).map(|node| node.index).collect();
        if healthy.len() >= self.majority { healthy } else { (0..self.nodes.len()).collect() }
    }

    /// Runs `calls` concurrently, with the default timeout for setting nodes aside.
    pub(super) fn race<T: Send>(&self, calls: Vec<Call<T>>) -> Race<T> {
        Race::new(calls, &self.runtime, clock::now().plus(NODE_TIMEOUT))
    }

    /// Collects all replies, with a shorter timeout once a majority has succeeded.
    pub(super) async fn gather<T: Send + 'static>(
        self: &Arc<Self>,
        calls: Vec<Call<Result<T>>>,
        started: Instant,
    ) -> Vec<(usize, Result<T>)> {
        self.gather_until(calls, started, |_| false).await
    }

    /// Like [`gather`](Self::gather), but ends as soon as the replies suffice.
    pub(super) async fn gather_until<T: Send + 'static>(
        self: &Arc<Self>,
        calls: Vec<Call<Result<T>>>,
        started: Instant,
        suffice: impl Fn(&[(usize, Result<T>)]) -> bool,
    ) -> Vec<(usize, Result<T>)> {
        let (soft_deadline, hard_deadline) = (started.plus(NODE_TIMEOUT), started.plus(NEEDED_NODE_TIMEOUT));
        let mut race = Race::new(calls, &self.runtime, soft_deadline);
        let mut replies: Vec<(usize, Result<T>)> = Vec::new();
        while !suffice(&replies) {
            let is_enough = replies.iter().filter(|(_, reply)| reply.is_ok()).count() >= self.majority;
            match race.next_before(if is_enough { soft_deadline } else { hard_deadline }).await {
                Some(reply) => replies.push(reply),
                None => break,
            }
        }
        replies
    }

    pub(super) fn guarantees(&self) -> Guarantees {
        let opened = self.nodes.iter().filter(|node| node.opened().is_some()).count();
        let mut cached = locked(&self.guarantees);
        if cached.0 != opened {
            let all: Vec<Guarantees> =
                self.nodes.iter().filter_map(|node| node.opened()).map(|store| store.guarantees()).collect();
            *cached = (opened, weakest(&all));
        }
        cached.1.clone()
    }
}
