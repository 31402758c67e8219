//! Locks held on a majority of independent stores (Redlock), with a single fencing token.
//!
//! `README.md` beside this file explains why it is safe, and `protocol.md` describes the protocol.

mod client;
mod inspect;
mod lock;
mod renewal;
mod state;

use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use async_trait::async_trait;
use tokio::runtime::Handle;

use crate::clock::task::{join_all, spawn_on};
use crate::store::connect::flight::runtime_shut_down;
use crate::store::{Store, Woken, explain_on_node, no_replicas};
use crate::types::{
    Acquired, Claim, ClaimId, Error, FencingToken, Finding, Guarantees, Held, LockView, Name, Page, Query,
    Reachability, Released, Renewal, Replication, Result, Revoked, Ticket, Withdrawal,
};
use state::Quorum;
use state::attempt;

pub use client::node::{NodeSource, Opening};
pub use state::{MIN_NODES, NEEDED_NODE_TIMEOUT, NODE_TIMEOUT};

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
        let quorum = Quorum::new(nodes, runtime);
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

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl Store for QuorumStore {
    async fn acquire(&self, claim: &Claim) -> Result<Acquired> {
        let (call, mine) = (self.0.ledger.acquire(claim).await?, claim.clone());
        let reply = self.0.spawn_on(claim.id, |quorum| async move { quorum.acquire_in_turn(&mine).await });
        call.answered(reply.await).map_err(|error| error.for_name(&claim.name).on_store(&self.0.location))
    }

    async fn wait_for_grant(&self, ticket: &Ticket) -> Woken {
        self.0.wait_for_grant(ticket).await
    }

    fn reachability(&self, name: &Name) -> Reachability {
        self.0.reachability(name)
    }

    async fn reconnect(&self, name: &Name) -> Result<()> {
        let (quorum, name) = (self.0.clone(), name.clone());
        let connecting = spawn_on(&self.0.runtime, async move { quorum.reconnect(&name).await });
        connecting.await.map_err(|_| runtime_shut_down())?
    }

    async fn renew(&self, held: &[Held]) -> Vec<Result<Renewal>> {
        let replies = self.0.renew(held).await.into_iter().zip(held);
        replies
            .map(|(reply, held)| reply.map_err(|error| error.for_name(&held.name).on_store(&self.0.location)))
            .collect()
    }

    async fn release(&self, held: &Held) -> Result<Released> {
        let call = self.0.ledger.release(held);
        let mine = call.held.clone();
        let reply = self.0.spawn_on(held.id, |quorum| async move { quorum.release(&mine).await });
        call.answered(reply.await).map_err(|error| error.for_name(&held.name).on_store(&self.0.location))
    }

    async fn withdraw(&self, held: &Held) -> Result<Withdrawal> {
        self.0.ledger.check_not_granted(held.id)?;
        let Some(call) = self.0.ledger.withdraw(held) else {
            return self.release(held).await.map(|_| Withdrawal::Left);
        };
        let mine = held.clone();
        let reply = self.0.spawn_on(held.id, |quorum| async move {
            let withdrawal = quorum.withdraw(&mine).await?;
            if withdrawal == Withdrawal::Left {
                quorum.check_connections(&mine.name).await;
            }
            Ok(withdrawal)
        });
        call.answered(reply.await).map_err(|error| error.for_name(&held.name).on_store(&self.0.location))
    }

    async fn token_for_handle(&self, held: &Held) -> Result<Option<FencingToken>> {
        let mine = held.clone();
        let reply = self.0.spawn_on(held.id, |quorum| async move { quorum.token_for_handle(&mine).await });
        reply.await.map_err(|error| error.for_name(&held.name).on_store(&self.0.location))
    }

    fn shown_id(&self, held: &Held) -> ClaimId {
        attempt::attempt_id(held.id, held.session)
    }

    async fn revoke(&self, held: &Held, by: &Claim) -> Result<Revoked> {
        let (theirs, mine) = (held.clone(), by.clone());
        let reply = self.0.spawn_on(by.id, |quorum| async move { quorum.revoke(&theirs, &mine).await });
        reply.await.map_err(|error| error.for_name(&held.name).on_store(&self.0.location))
    }

    async fn inspect(&self, query: &Query) -> Result<Page<LockView>> {
        self.0.inspect(query).await.map_err(|error| error.on_store(&self.0.location))
    }

    async fn flush_releases(&self) {
        self.0.flush_releases().await;
    }

    async fn revalidation_needed(&self) {
        self.0.revalidate.notified().await;
    }

    fn needs_prompt_polls(&self, name: &Name) -> bool {
        self.0.nodes.iter().filter_map(|node| node.opened()).any(|store| store.needs_prompt_polls(name))
    }

    fn guarantees(&self) -> Guarantees {
        self.0.guarantees()
    }

    fn outage_group(&self, _name: &Name) -> u64 {
        0
    }

    async fn explain_removal(&self, name: &Name, ttl: Duration) -> Option<String> {
        let stores = self.0.nodes.iter().filter(|node| node.is_in_service()).filter_map(|node| node.opened());
        let questions = stores.map(|store| explain_on_node(&**store, name, ttl)).collect();
        join_all(questions).await.into_iter().flatten().next()
    }

    fn location(&self) -> Arc<str> {
        self.0.location.clone()
    }

    async fn diagnose(&self) -> Vec<Finding> {
        self.0.diagnose().await
    }

    /// A quorum detects no deadlocks.
    async fn announce(&self, _ticket: &Ticket, _owner: &str) -> Result<()> {
        Ok(())
    }

    /// Every renewal goes to all nodes.
    fn renewal_group(&self, _name: &Name) -> u64 {
        0
    }

    fn keeps_order(&self, _name: &Name, _record_bytes: usize) -> bool {
        false
    }

    async fn replicate(&self, _held: &Held, _replication: &Replication) -> Result<u32> {
        Err(no_replicas().on_store(&self.0.location))
    }

    /// The nodes keep what they have of a lost lock until it is released or expires.
    async fn release_lost(&self, _held: &Held) {}

    fn opened(&self) -> Option<Arc<dyn Store>> {
        None
    }

    fn is_connected(&self) -> bool {
        true
    }

    /// No single file stands for all nodes.
    fn liveness_file(&self) -> Option<Arc<File>> {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock;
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
