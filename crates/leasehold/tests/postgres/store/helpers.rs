//! Helpers shared by the store's tests.

use std::sync::Arc;
use std::time::Duration;

use leasehold::store::{Acquired, Claim, Held, Name, Store, Ticket, Woken};
use leasehold::stores::postgres::{PostgresConfig, PostgresStore};
use leasehold::{Result, clock};
use leasehold_chaos::postgres::PostgresServer;
use tokio::runtime::Handle;

pub(super) const TTL: Duration = Duration::from_secs(60);

pub(super) async fn try_connect(url: &str) -> Result<Arc<PostgresStore>> {
    let separator = if url.contains('?') { '&' } else { '?' };
    let config = PostgresConfig::from_url(&format!("{url}{separator}timeout=30s"))?;
    PostgresStore::connect(config, Handle::current()).await
}

pub(super) async fn connect(url: &str) -> Arc<PostgresStore> {
    try_connect(url).await.unwrap()
}

pub(super) fn claim(name: impl AsRef<[u8]>) -> Claim {
    Claim::new(Name::new(name).unwrap(), clock::claim_id(), TTL)
}

pub(super) fn waiter(name: &str) -> Claim {
    claim(name).with_queue(true)
}

pub(super) async fn bounded<T>(work: impl Future<Output = T>) -> T {
    clock::timeout_at(clock::now().plus(TTL.mul_f32(0.9)), work).await.expect("timed out")
}

/// Waits for the grant, and resends the claim only when the store asks for it.
pub(super) async fn admitted(store: &PostgresStore, claim: &Claim) -> Held {
    loop {
        match bounded(store.wait_for_grant(&Ticket::new(claim))).await {
            Woken::Granted { grant, .. } => return Held::new(claim, &grant),
            Woken::Waiting(_) => {}
            _ => {
                if let Acquired::Granted(grant) = store.acquire(claim).await.unwrap() {
                    return Held::new(claim, &grant);
                }
            }
        }
    }
}

/// Afterwards no waiter or holder expires, however slow the test is.
pub(super) fn stop_the_clock(server: &PostgresServer) {
    server.sql(
        "CREATE OR REPLACE FUNCTION leasehold.clock() RETURNS bigint LANGUAGE sql AS 'SELECT 1e15::bigint'",
    );
}
