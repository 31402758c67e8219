//! A store wrapper whose methods a test can override individually.

use std::fmt::Debug;
use std::fs::File;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use leasehold::admin::{Finding, LockView, Page, Query};
use leasehold::store::{
    Acquired, Claim, ClaimId, Guarantees, Held, Name, Reachability, Renewal, Replication, Revoked, Store,
    Ticket, Withdrawal, Woken,
};
use leasehold::{FencingToken, Released, Result};

/// Overrides for a store's methods. Each defaults to calling [`inner`](Self::inner).
#[async_trait::async_trait]
pub(crate) trait Hooks: Debug + Send + Sync + 'static {
    fn inner(&self) -> &dyn Store;

    async fn acquire(&self, claim: &Claim) -> Result<Acquired> {
        self.inner().acquire(claim).await
    }
    async fn announce(&self, ticket: &Ticket, owner: &str) -> Result<()> {
        self.inner().announce(ticket, owner).await
    }
    fn renewal_group(&self, name: &Name) -> u64 {
        self.inner().renewal_group(name)
    }
    async fn renew(&self, held: &[Held]) -> Vec<Result<Renewal>> {
        self.inner().renew(held).await
    }
    async fn release(&self, held: &Held) -> Result<Released> {
        self.inner().release(held).await
    }
    async fn withdraw(&self, held: &Held) -> Result<Withdrawal> {
        self.inner().withdraw(held).await
    }
    async fn inspect(&self, query: &Query) -> Result<Page<LockView>> {
        self.inner().inspect(query).await
    }
    async fn revalidation_needed(&self) {
        self.inner().revalidation_needed().await;
    }
}

/// Implements [`Store`] through [`Hooks`].
#[derive(Debug, Default)]
pub(crate) struct Hooked<H>(pub(crate) H);

impl<H> Deref for Hooked<H> {
    type Target = H;

    fn deref(&self) -> &H {
        &self.0
    }
}

#[async_trait::async_trait]
#[deny(clippy::missing_trait_methods)]
impl<H: Hooks> Store for Hooked<H> {
    async fn acquire(&self, claim: &Claim) -> Result<Acquired> {
        self.0.acquire(claim).await
    }
    async fn wait_for_grant(&self, ticket: &Ticket) -> Woken {
        self.0.inner().wait_for_grant(ticket).await
    }
    async fn announce(&self, ticket: &Ticket, owner: &str) -> Result<()> {
        self.0.announce(ticket, owner).await
    }
    fn renewal_group(&self, name: &Name) -> u64 {
        self.0.renewal_group(name)
    }
    async fn renew(&self, held: &[Held]) -> Vec<Result<Renewal>> {
        self.0.renew(held).await
    }
    async fn replicate(&self, held: &Held, wish: &Replication) -> Result<u32> {
        self.0.inner().replicate(held, wish).await
    }
    async fn release(&self, held: &Held) -> Result<Released> {
        self.0.release(held).await
    }
    async fn revoke(&self, held: &Held, by: &Claim) -> Result<Revoked> {
        self.0.inner().revoke(held, by).await
    }
    fn shown_id(&self, held: &Held) -> ClaimId {
        self.0.inner().shown_id(held)
    }
    async fn inspect(&self, query: &Query) -> Result<Page<LockView>> {
        self.0.inspect(query).await
    }
    async fn revalidation_needed(&self) {
        self.0.revalidation_needed().await;
    }
    fn guarantees(&self) -> Guarantees {
        self.0.inner().guarantees()
    }
    fn location(&self) -> Arc<str> {
        self.0.inner().location()
    }
    async fn diagnose(&self) -> Vec<Finding> {
        self.0.inner().diagnose().await
    }
    fn liveness_file(&self) -> Option<Arc<File>> {
        self.0.inner().liveness_file()
    }
    async fn withdraw(&self, held: &Held) -> Result<Withdrawal> {
        self.0.withdraw(held).await
    }
    fn reachability(&self, name: &Name) -> Reachability {
        self.0.inner().reachability(name)
    }
    async fn reconnect(&self, name: &Name) -> Result<()> {
        self.0.inner().reconnect(name).await
    }
    fn needs_prompt_polls(&self, name: &Name) -> bool {
        self.0.inner().needs_prompt_polls(name)
    }
    /// A hook may delay one request and not the next.
    fn keeps_order(&self, _name: &Name, _record_bytes: usize) -> bool {
        false
    }
    async fn token_for_handle(&self, held: &Held) -> Result<Option<FencingToken>> {
        self.0.inner().token_for_handle(held).await
    }
    async fn release_lost(&self, held: &Held) {
        self.0.inner().release_lost(held).await;
    }
    async fn flush_releases(&self) {
        self.0.inner().flush_releases().await;
    }
    fn outage_group(&self, name: &Name) -> u64 {
        self.renewal_group(name)
    }
    async fn explain_removal(&self, name: &Name, ttl: Duration) -> Option<String> {
        self.0.inner().explain_removal(name, ttl).await
    }
    fn opened(&self) -> Option<Arc<dyn Store>> {
        self.0.inner().opened()
    }
    fn is_connected(&self) -> bool {
        self.0.inner().is_connected()
    }
}
