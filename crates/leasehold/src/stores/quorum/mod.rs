//! Locks held on a majority of independent stores (Redlock), with a single fencing token.
//!
//! `docs/stores/quorum.md` describes the protocol and explains why it is safe.

mod acquire;
mod attempt;
mod hold;
mod look;
mod node;
mod race;
mod revoke;
mod tally;
mod top_up;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use tokio::runtime::Handle;
use tokio::sync::Notify;

pub use node::{NodeSource, Opening};

use crate::clock::task;
use crate::clock::{self, Instant};
use crate::store::{Store, Woken};
use crate::types::{
    Acquired, BALLOT_AHEAD, Claim, ClaimId, Error, ErrorKind, FencingToken, Finding, Guarantees, Held,
    LockView, Name, Page, Query, Released, Renewal, Result, Revoked, Ticket, stable_hash,
};
use attempt::ClaimTable;
use node::Node;
use race::{Call, Race};

/// How long to wait for a node's reply. A slower node is set aside and probed about once a second.
pub const NODE_TIMEOUT: Duration = Duration::from_millis(250);
/// How long to wait for a node whose reply is needed for a majority.
pub const NEEDED_NODE_TIMEOUT: Duration = Duration::from_secs(1);
/// The minimum number of nodes. A quorum of two would tolerate no failure.
pub const MIN_NODES: usize = 3;
#[doc(hidden)]
pub const LEAST_NODES: usize = MIN_NODES;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a waiter resubmits its claim, in case a release never reached the node where it is queued.
const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// A store that holds each lock on a majority of independent nodes.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// use std::sync::Arc;
/// use leasehold::stores::{memory::MemoryStore, quorum::{NodeSource, QuorumStore}};
/// let nodes = ["a", "b", "c"].map(|name| NodeSource::over(name, Arc::new(MemoryStore::new())));
/// let store = QuorumStore::connect(nodes.into(), tokio::runtime::Handle::current()).await?;
/// let _guard = leasehold::Locks::over(store)?.mutex("bill").lock().await?; // held on at least two nodes
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct QuorumStore(Arc<Quorum>);

#[derive(Debug)]
struct Quorum {
    nodes: Vec<Arc<Node>>,
    majority: usize,
    runtime: Handle,
    timeout: Duration,
    claims: ClaimTable,
    ballots: Ballots,
    location: Arc<str>,
    /// The cached guarantees, and how many nodes were open when they were computed.
    guarantees: Mutex<(usize, Guarantees)>,
    revalidate: Arc<Notify>,
    raises: AtomicU64,
}

/// Generates ballots (proposed tokens). Each exceeds every token seen so far and is at least the wall clock.
#[derive(Debug, Default)]
struct Ballots(AtomicU64);

impl Ballots {
    fn next(&self) -> FencingToken {
        let wall = u64::try_from(clock::wall().as_micros()).unwrap_or(0);
        let larger = |seen: u64| (seen + 1).max(wall).min(FencingToken::MAX);
        let seen = self.0.fetch_update(Ordering::AcqRel, Ordering::Acquire, |seen| Some(larger(seen)));
        FencingToken::new(seen.map_or(wall, larger))
    }

    /// Records a token. Tokens from the far future are ignored, since nodes would reject any ballot above
    /// them.
    fn observe(&self, token: FencingToken) {
        let latest = clock::wall().saturating_add(BALLOT_AHEAD / 2).as_micros();
        if u128::from(token.get()) <= latest {
            self.0.fetch_max(token.get(), Ordering::AcqRel);
        }
    }
}

impl QuorumStore {
    /// Opens the nodes in parallel and succeeds if a majority opens. The others are retried on `runtime`
    /// about once a second.
    ///
    /// # Errors
    /// - `Invalid` if there are fewer than three nodes or a location appears twice.
    /// - `Unavailable` if no majority opens. The message gives each node's status.
    /// - `Unsupported` if a node ties locks to the life of the process ([`Store::liveness_file`]) or does not
    ///   accept ballots. Such a node that only opens later is set aside permanently.
    pub async fn connect(nodes: Vec<NodeSource>, runtime: Handle) -> Result<Arc<Self>> {
        Self::connect_with_grace(nodes, runtime, NODE_TIMEOUT).await
    }

    /// Like [`connect`](Self::connect), but waits `grace` for the remaining nodes once a majority is open.
    pub(crate) async fn connect_with_grace(
        nodes: Vec<NodeSource>,
        runtime: Handle,
        grace: Duration,
    ) -> Result<Arc<Self>> {
        if nodes.len() < MIN_NODES {
            let message = format!("a quorum of {} nodes cannot tolerate any failure", nodes.len());
            return Err(Error::invalid(message)
                .advise("use three or five independent servers, or a single one without quorum:"));
        }
        for (at, node) in nodes.iter().enumerate() {
            if nodes[..at].iter().any(|other| other.location == node.location) {
                let message = format!("node {} is listed twice and would get two votes", node.location);
                return Err(Error::invalid(message).advise("list independent servers"));
            }
        }
        let locations: Vec<String> = nodes.iter().map(|node| format!("node={}", node.location)).collect();
        let revalidate = Arc::new(Notify::new());
        let nodes: Vec<Arc<Node>> = nodes
            .into_iter()
            .enumerate()
            .map(|(index, source)| Node::new(index, source, runtime.clone(), revalidate.clone()))
            .collect();
        let quorum = Arc::new(Quorum {
            majority: nodes.len() / 2 + 1,
            runtime,
            timeout: NODE_TIMEOUT,
            claims: ClaimTable::default(),
            ballots: Ballots::default(),
            location: format!("quorum:?{}", locations.join("&")).into(),
            guarantees: Mutex::new((0, look::weakest(&[]))),
            revalidate,
            raises: AtomicU64::new(0),
            nodes,
        });
        quorum.open_nodes(grace).await?;
        Ok(Arc::new(Self(quorum)))
    }

    /// The number of tracked claims and deferred releases, for leak checks in tests.
    #[doc(hidden)]
    pub fn remembered(&self) -> usize {
        self.0.claims.len() + self.0.nodes.iter().map(|node| node.backlog()).sum::<usize>()
    }

    /// The number of additional rounds that were needed for the nodes to agree on tokens.
    pub fn second_rounds(&self) -> u64 {
        self.0.raises.load(Ordering::Relaxed)
    }

    /// The locations of the nodes that are currently set aside because they did not respond.
    pub fn set_aside(&self) -> Vec<Arc<str>> {
        let aside = self.0.nodes.iter().filter(|node| !node.is_in_service());
        aside.map(|node| node.location().clone()).collect()
    }
}

impl Quorum {
    /// Opens at least a majority of the nodes, plus any that follow within `grace`.
    async fn open_nodes(self: &Arc<Self>, grace: Duration) -> Result<()> {
        let open = |node: &Arc<Node>| {
            let there = node.clone();
            Call::new(node, async move {
                let opened = there.store().await.map(drop);
                there.update_health(opened.as_ref().err());
                opened
            })
        };
        let calls = self.nodes.iter().map(open).collect();
        let mut deadline = clock::now().plus(CONNECT_TIMEOUT);
        let slow_at = self.slow_at();
        let mut race = Race::new(calls, &self.runtime, slow_at);
        let mut failures = vec!["timed out".to_owned(); self.nodes.len()];
        let mut open = 0;
        while let Some((index, opened)) = race.next_before(deadline).await {
            match opened {
                Ok(()) => {
                    failures[index] = "open".into();
                    open += 1;
                }
                Err(error) => {
                    if self.nodes[index].unsupported().is_some() {
                        return Err(error);
                    }
                    failures[index] = error.to_string();
                }
            }
            if open >= self.majority {
                deadline = deadline.min(clock::now().plus(grace));
            }
        }
        drop(race);
        if open < self.majority {
            let status: Vec<String> = self
                .nodes
                .iter()
                .zip(failures)
                .map(|(node, status)| format!("{}: {status}", node.location()))
                .collect();
            let message = format!(
                "no majority of the nodes can be reached: {}",
                status.join("cannot reach a majority of the nodes: {}")
            );
            return Err(Error::new(ErrorKind::Unavailable, message).on_store(&self.location));
        }
        // After a short grace period, a node that is still opening stays in service. It receives all requests
        // once it is open.
        for node in self.nodes.iter().filter(|node| node.opened().is_none() && clock::now() >= slow_at) {
            node.set_aside(&failures[node.index]);
        }
        Ok(())
    }

    /// Runs `work` on the connections' runtime, so that only the final result crosses threads, not each
    /// node's reply. Dropping the future cancels the work.
    async fn spawn_on<T, F>(self: &Arc<Self>, work: impl FnOnce(Arc<Self>) -> F) -> Result<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        task::spawn_on(&self.runtime, work(self.clone())).await.unwrap_or_else(|task::Ended| {
            let message = "the connections' runtime has shut down";
            Err(Error::new(ErrorKind::Unknown, message))
        })
    }

    fn locations(&self) -> Vec<Arc<str>> {
        self.nodes.iter().map(|node| node.location().clone()).collect()
    }

    /// The nodes to send requests to: those in service, or all if those are not a majority.
    fn targets(&self) -> Vec<usize> {
        let healthy: Vec<usize> =
            self.nodes.iter().filter(|node| node.is_in_service()).map(|node| node.index).collect();
        if healthy.len() >= self.majority { healthy } else { (0..self.nodes.len()).collect() }
    }

    /// The time at which a node that has not replied to a request sent now is set aside.
    fn slow_at(&self) -> Instant {
        clock::now().plus(self.timeout)
    }

    fn count_raise(&self) {
        self.raises.fetch_add(1, Ordering::Relaxed);
    }

    fn guarantees(&self) -> Guarantees {
        let opened = self.nodes.iter().filter(|node| node.opened().is_some()).count();
        let mut kept = self.guarantees.lock().unwrap_or_else(PoisonError::into_inner);
        if kept.0 != opened {
            let all: Vec<Guarantees> =
                self.nodes.iter().filter_map(|node| node.opened()).map(|store| store.guarantees()).collect();
            *kept = (opened, look::weakest(&all));
        }
        kept.1.clone()
    }

    /// Waits at the node where the claim is queued.
    async fn wait_for_grant(&self, ticket: &Ticket) -> Woken {
        let Some((attempt, index, node_ticket)) = self.claims.queued(ticket.id) else { return Woken::Look };
        let node = &self.nodes[index];
        let Some(store) = node.opened() else { return Woken::Look };
        let changed = node.changed.notified();
        tokio::pin!(changed);
        changed.as_mut().enable();
        if !node.is_in_service() {
            return Woken::Look;
        }
        let woken = tokio::select! {
            woken = store.wait_for_grant(&node_ticket) => woken,
            () = changed => Woken::Look,
            () = clock::sleep(POLL_INTERVAL + clock::jitter(POLL_INTERVAL / 4)) => Woken::Look,
        };
        match woken {
            Woken::Granted { grant, .. } => {
                // Only one node has granted. Resubmitting gets the rest, which the last holder is releasing.
                let _ = self.claims.mark_handed_off(ticket.id, &attempt, index, &grant);
                Woken::Look
            }
            Woken::Waiting(now) => {
                let updated = ticket.clone().updated_from(&now);
                if self.claims.mark_queued(ticket.id, &attempt, index, now) {
                    Woken::Waiting(updated)
                } else {
                    Woken::Look
                }
            }
            Woken::Look => Woken::Look,
        }
    }
}

/// The order of nodes for this name, on which all clients agree (rendezvous hashing).
fn preference(nodes: &[Arc<Node>], name: &Name) -> Vec<usize> {
    let hash = |node: &Arc<Node>| stable_hash(node.location().as_bytes(), name.as_bytes());
    let mut order: Vec<(u64, usize)> = nodes.iter().map(|node| (hash(node), node.index)).collect();
    order.sort_unstable();
    order.into_iter().map(|(_, index)| index).collect()
}

#[async_trait]
impl Store for QuorumStore {
    async fn acquire(&self, claim: &Claim) -> Result<Acquired> {
        let mine = claim.clone();
        let reply = self.0.spawn_on(|quorum| async move { quorum.acquire(&mine).await });
        reply.await.map_err(|error| error.for_name(&claim.name).on_store(&self.0.location))
    }

    async fn wait_for_grant(&self, ticket: &Ticket) -> Woken {
        self.0.wait_for_grant(ticket).await
    }

    async fn renew(&self, held: &[Held]) -> Vec<Result<Renewal>> {
        let replies = self.0.renew(held).await.into_iter().zip(held);
        replies
            .map(|(reply, held)| reply.map_err(|error| error.for_name(&held.name).on_store(&self.0.location)))
            .collect()
    }

    async fn release(&self, held: &Held) -> Result<Released> {
        let mine = held.clone();
        let reply = self.0.spawn_on(|quorum| async move { quorum.release(&mine).await });
        reply.await.map_err(|error| error.for_name(&held.name).on_store(&self.0.location))
    }

    fn shown_id(&self, held: &Held) -> ClaimId {
        attempt::attempt_id(held.id, held.session)
    }

    async fn revoke(&self, held: &Held, by: &Claim) -> Result<Revoked> {
        let (theirs, mine) = (held.clone(), by.clone());
        let reply = self.0.spawn_on(|quorum| async move { quorum.revoke(&theirs, &mine).await });
        reply.await.map_err(|error| error.for_name(&held.name).on_store(&self.0.location))
    }

    async fn inspect(&self, query: &Query) -> Result<Page<LockView>> {
        self.0.inspect(query).await.map_err(|error| error.on_store(&self.0.location))
    }

    async fn revalidation_needed(&self) {
        self.0.revalidate.notified().await;
    }

    fn guarantees(&self) -> Guarantees {
        self.0.guarantees()
    }

    fn location(&self) -> Arc<str> {
        self.0.location.clone()
    }

    async fn diagnose(&self) -> Vec<Finding> {
        self.0.diagnose().await
    }

    crate::store::former_names!(wait_for_grant, revalidation_needed);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stores::memory::MemoryStore;

    #[tokio::test]
    async fn node_still_opening_after_the_grace_period_gets_the_claim() {
        let claim = || Claim::new(Name::new("a").unwrap(), clock::claim_id(), Duration::from_secs(30));
        // One node is busy, so the slow node is needed for a majority.
        let occupied = Arc::new(MemoryStore::new());
        assert!(matches!(occupied.acquire(&claim()).await, Ok(Acquired::Granted(_))));
        let slow = NodeSource::new("c", || {
            Box::pin(async {
                clock::sleep(Duration::from_millis(20)).await;
                Ok(Arc::new(MemoryStore::new()) as Arc<dyn Store>)
            })
        });
        let nodes =
            vec![NodeSource::over("a", occupied), NodeSource::over("b", Arc::new(MemoryStore::new())), slow];
        let store = QuorumStore::connect_with_grace(nodes, Handle::current(), Duration::ZERO).await.unwrap();
        assert!(matches!(store.acquire(&claim()).await, Ok(Acquired::Granted(_))));
    }
}
