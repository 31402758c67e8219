//! A store that keeps no locks, so that any state a test observes is the library's.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use async_trait::async_trait;
use leasehold::admin::{Finding, LockView, Page, Query};
use leasehold::store::{Acquired, Claim, Grant, Guarantees, Held, Renewal, Store, Ticket, Woken};
use leasehold::{Error, ErrorKind, FencingToken, Released, Result};

/// Grants every claim. The field is the last token.
#[derive(Debug, Default)]
pub(crate) struct Granting(pub(crate) AtomicU64);

#[async_trait]
#[allow(clippy::missing_trait_methods, reason = "it wraps no store")]
impl Store for Granting {
    async fn acquire(&self, claim: &Claim) -> Result<Acquired> {
        let token = FencingToken::new(self.0.fetch_add(1, Ordering::Relaxed) + 1);
        Ok(Acquired::Granted(Grant { token, ttl: claim.ttl, session: 0 }))
    }
    async fn wait_for_grant(&self, _: &Ticket) -> Woken {
        std::future::pending().await
    }
    async fn renew(&self, held: &[Held]) -> Vec<Result<Renewal>> {
        held.iter().map(|held| Ok(Renewal::Renewed(held.extend.unwrap_or_default()))).collect()
    }
    async fn release(&self, _: &Held) -> Result<Released> {
        Ok(Released::NotHeld)
    }
    async fn inspect(&self, _: &Query) -> Result<Page<LockView>> {
        Err(Error::new(ErrorKind::Unsupported, "nothing is stored"))
    }
    fn guarantees(&self) -> Guarantees {
        Guarantees::strict("granting")
    }
    fn location(&self) -> Arc<str> {
        Arc::from("granting:")
    }
    async fn diagnose(&self) -> Vec<Finding> {
        Vec::new()
    }
    fn liveness_file(&self) -> Option<Arc<fs::File>> {
        None
    }
}
