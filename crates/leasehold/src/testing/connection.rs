//! A simulated process's connection to the store. It can be cut, and stalls while the process is paused.

use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use tokio::sync::watch;

use crate::clock::SimulatedClock;
use crate::store::{Store, Woken};
use crate::stores::memory::MemoryStore;
use crate::types::{
    Acquired, Claim, ClaimId, Error, ErrorKind, FencingToken, Finding, Guarantees, Held, LockView, Name,
    Page, Query, Reachability, Released, Renewal, Replication, Result, Revoked, Ticket, Withdrawal,
};

#[derive(Debug)]
pub(super) struct Connection {
    pub(super) store: Arc<MemoryStore>,
    pub(super) clock: Arc<SimulatedClock>,
    pub(super) is_down: Arc<AtomicBool>,
    pub(super) is_cut_off: Arc<AtomicBool>,
    /// Closed when the world has ended.
    pub(super) world: watch::Receiver<()>,
}

impl Connection {
    fn is_cut(&self) -> bool {
        self.is_down.load(Ordering::SeqCst) || self.is_cut_off.load(Ordering::SeqCst)
    }

    /// Waits until the process is running, and fails if the connection is cut.
    async fn ready(&self) -> Result<()> {
        self.clock.until_running_or_stuck().await;
        if self.is_cut() {
            return Err(self.outage());
        }
        Ok(())
    }

    fn outage(&self) -> Error {
        Error::new(ErrorKind::Unavailable, "the store is unreachable (simulated)").on_store(&self.location())
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl Store for Connection {
    async fn acquire(&self, claim: &Claim) -> Result<Acquired> {
        self.ready().await?;
        self.store.acquire(claim).await
    }

    async fn wait_for_grant(&self, ticket: &Ticket) -> Woken {
        self.clock.until_running().await;
        let woken = self.store.wait_for_grant(ticket).await;
        // A paused process reads the message when it resumes.
        self.clock.until_running().await;
        if self.is_cut() { Woken::Look } else { woken }
    }

    fn reachability(&self, _name: &Name) -> Reachability {
        if self.is_cut() { Reachability::Down(self.outage()) } else { Reachability::Connected }
    }

    async fn renew(&self, held: &[Held]) -> Vec<Result<Renewal>> {
        match self.ready().await {
            Ok(()) => self.store.renew(held).await,
            Err(error) => held.iter().map(|held| Err(error.clone().for_name(&held.name))).collect(),
        }
    }

    async fn release(&self, held: &Held) -> Result<Released> {
        self.ready().await?;
        self.store.release(held).await
    }

    async fn withdraw(&self, held: &Held) -> Result<Withdrawal> {
        self.ready().await?;
        self.store.withdraw(held).await
    }

    async fn revoke(&self, held: &Held, by: &Claim) -> Result<Revoked> {
        self.ready().await?;
        self.store.revoke(held, by).await
    }

    async fn inspect(&self, query: &Query) -> Result<Page<LockView>> {
        self.ready().await?;
        self.store.inspect(query).await
    }

    /// Resolves when the world ends, which clears all faults, so that pending releases are retried.
    async fn revalidation_needed(&self) {
        let _ended = self.world.clone().changed().await;
    }

    fn guarantees(&self) -> Guarantees {
        self.store.guarantees()
    }

    fn location(&self) -> Arc<str> {
        self.store.location()
    }

    async fn diagnose(&self) -> Vec<Finding> {
        self.store.diagnose().await
    }

    // The memory store answers the rest without a request, so a cut connection does not affect them.

    async fn announce(&self, ticket: &Ticket, owner: &str) -> Result<()> {
        self.store.announce(ticket, owner).await
    }

    async fn reconnect(&self, name: &Name) -> Result<()> {
        self.store.reconnect(name).await
    }

    fn renewal_group(&self, name: &Name) -> u64 {
        self.store.renewal_group(name)
    }

    fn needs_prompt_polls(&self, name: &Name) -> bool {
        self.store.needs_prompt_polls(name)
    }

    fn keeps_order(&self, name: &Name, record_bytes: usize) -> bool {
        self.store.keeps_order(name, record_bytes)
    }

    async fn replicate(&self, held: &Held, replication: &Replication) -> Result<u32> {
        self.store.replicate(held, replication).await
    }

    async fn token_for_handle(&self, held: &Held) -> Result<Option<FencingToken>> {
        self.store.token_for_handle(held).await
    }

    fn shown_id(&self, held: &Held) -> ClaimId {
        self.store.shown_id(held)
    }

    async fn release_lost(&self, held: &Held) {
        self.store.release_lost(held).await;
    }

    async fn flush_releases(&self) {
        self.store.flush_releases().await;
    }

    fn outage_group(&self, name: &Name) -> u64 {
        self.store.outage_group(name)
    }

    async fn explain_removal(&self, name: &Name, ttl: Duration) -> Option<String> {
        self.store.explain_removal(name, ttl).await
    }

    fn opened(&self) -> Option<Arc<dyn Store>> {
        self.store.opened()
    }

    fn is_connected(&self) -> bool {
        self.store.is_connected()
    }

    fn liveness_file(&self) -> Option<Arc<File>> {
        self.store.liveness_file()
    }
}
