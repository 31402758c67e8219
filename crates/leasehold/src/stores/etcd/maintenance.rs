//! Background tasks: keep-alives for waiters and unused shared leases, and expiry of abandoned claims.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use tokio::sync::Notify;

use super::EtcdStore;
use super::claims::Entry;
use super::leases::Lease;
use crate::clock::collections::HashMap;
use crate::clock::task::spawn_boxed;
use crate::clock::{self, Instant};
use crate::types::{Released, Result};

/// Bounds on the pause between keep-alive rounds.
const MIN_PAUSE: Duration = Duration::from_millis(50);
const MAX_PAUSE: Duration = Duration::from_secs(1);
const REAP_INTERVAL: Duration = Duration::from_millis(500);
const MAX_CONCURRENT_REAPS: usize = 8;

impl EtcdStore {
    pub(super) fn start_maintenance(self: &Arc<Self>) {
        spawn_boxed(&self.client.runtime, keep_leases_alive(Arc::downgrade(self)));
        spawn_boxed(&self.client.runtime, reap(Arc::downgrade(self)));
    }

    /// Releases a claim whose caller may still know it, and so must take a new ID.
    async fn reap_claim(&self, entry: &Entry) -> Result<Released> {
        self.ledger.retire(entry.id);
        let call = self.ledger.release(&entry.as_held());
        let reply = self.release_claim(&call.held).await;
        call.answered(reply)
    }

    async fn send_keep_alive(&self, lease: &Arc<Lease>) {
        let deadline = self.client.deadline(Some(lease.ttl()));
        if let Ok(false) = self.leases.keep_alive(lease, deadline).await {
            tracing::warn!(lease = lease.id, store = %self.client.location, "an etcd lease expired early");
            lease.mark_expired();
            self.client.request_revalidation();
        }
    }
}

/// Keeps alive the leases that no holder renews, until the store is dropped.
async fn keep_leases_alive(store: Weak<EtcdStore>) {
    loop {
        let Some((new_waiter, next)) = keep_alive_round(&store).await else { return };
        let _ = clock::timeout_at(next, new_waiter.notified()).await;
        // Coalesces a burst of new waiters into one round.
        clock::sleep(MIN_PAUSE).await;
    }
}

async fn keep_alive_round(store: &Weak<EtcdStore>) -> Option<(Arc<Notify>, Instant)> {
    let store = store.upgrade()?;
    let now = clock::now();
    let mut leases: HashMap<i64, Arc<Lease>> = HashMap::default();
    let waiting = store.claims.filter(Entry::is_waiting);
    let warm = store.leases.sweep(now);
    let kept = waiting.iter().filter_map(|entry| entry.lease()).chain(warm);
    leases.extend(kept.map(|lease| (lease.id, lease)));
    let (due, later): (Vec<_>, Vec<_>) = leases.into_values().partition(|lease| lease.due() <= now);
    join_all(due.iter().map(|lease| store.send_keep_alive(lease))).await;
    let next = later.iter().chain(&due).map(|lease| lease.due()).min().unwrap_or(Instant::FAR);
    Some((store.new_waiter.clone(), next.min(clock::now().plus(MAX_PAUSE))))
}

/// Releases overdue claims until the store is dropped. A separate task, so it never delays a keep-alive.
async fn reap(store: Weak<EtcdStore>) {
    while let Some(store) = store.upgrade() {
        let now = clock::now();
        let overdue = store.claims.filter(|entry| entry.expire_if_overdue(now));
        let releases = stream::iter(overdue).for_each_concurrent(MAX_CONCURRENT_REAPS, |entry| {
            let store = &store;
            async move {
                if let Err(error) = store.reap_claim(&entry).await {
                    tracing::debug!(lock = %entry.name, claim = %entry.id, %error, "could not reap a claim");
                }
            }
        });
        releases.await;
        for entry in store.claims.filter(|entry| entry.had_expired_at(now.minus(store.retention))) {
            // Do not revoke the leases: another process may have renewed them.
            let _leases = store.claims.forget(&entry);
        }
        drop(store);
        clock::sleep(REAP_INTERVAL).await;
    }
}
