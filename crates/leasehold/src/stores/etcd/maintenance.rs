//! Background tasks: keep-alives for waiters and unused shared leases, and expiry of abandoned claims.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};

use super::EtcdStore;
use super::leases::Lease;
use crate::clock::{self, Instant};

/// Bounds on the pause between keep-alive rounds.
const LEAST_PAUSE: Duration = Duration::from_millis(50);
const MOST_PAUSE: Duration = Duration::from_secs(1);
const REAPED_EVERY: Duration = Duration::from_millis(500);
const ENDED_AT_ONCE: usize = 8;
/// How long a claim is tracked after its lease expires, in case it is still released.
const REMEMBERED: Duration = Duration::from_secs(60);

impl EtcdStore {
    pub(super) fn start_maintenance(self: &Arc<Self>) {
        self.link.runtime.spawn(tend(Arc::downgrade(self)));
        self.link.runtime.spawn(reap(Arc::downgrade(self)));
    }

    async fn beat(&self, lease: &Arc<Lease>) {
        let deadline = self.link.deadline(Some(lease.ttl()));
        if let Ok(false) = self.leases.keep_alive(lease, deadline).await {
            tracing::warn!(lease = lease.id, store = %self.link.location, "etcd ended a lease before its time");
            lease.end();
            self.link.disturb();
        }
    }
}

/// Keeps alive the leases that no holder renews, until the store is dropped.
async fn tend(store: Weak<EtcdStore>) {
    loop {
        let Some((tending, next)) = round(&store).await else { return };
        let _ = clock::timeout_at(next, tending.notified()).await;
        // Coalesces a burst of new waiters into one round.
        clock::sleep(LEAST_PAUSE).await;
    }
}

async fn round(store: &Weak<EtcdStore>) -> Option<(Arc<tokio::sync::Notify>, Instant)> {
    let store = store.upgrade()?;
    let now = clock::now();
    let mut leases: HashMap<i64, Arc<Lease>> = HashMap::new();
    let watched = store.claims.filter(super::claims::Entry::is_watched);
    let warm = store.leases.warm(now);
    let kept = watched.iter().filter_map(|entry| entry.lease()).chain(warm);
    leases.extend(kept.map(|lease| (lease.id, lease)));
    let (due, later): (Vec<_>, Vec<_>) = leases.into_values().partition(|lease| lease.due() <= now);
    let beats = join_all(due.iter().map(|lease| store.beat(lease)));
    beats.await;
    let next = later.iter().chain(&due).map(|lease| lease.due()).min().unwrap_or(Instant::FAR);
    Some((store.tending.clone(), next.min(clock::now().plus(MOST_PAUSE))))
}

/// Releases overdue claims until the store is dropped. A separate task, so it never delays a keep-alive.
async fn reap(store: Weak<EtcdStore>) {
    while let Some(store) = store.upgrade() {
        let now = clock::now();
        let passed = store.claims.filter(|entry| entry.has_passed(now));
        let ends = stream::iter(passed).for_each_concurrent(ENDED_AT_ONCE, |entry| {
            let store = &store;
            async move {
                if let Err(error) = store.give_back(&entry.as_held()).await {
                    tracing::debug!(lock = %entry.name, claim = %entry.id, %error, "could not end a claim");
                }
            }
        });
        ends.await;
        for entry in store.claims.filter(|entry| entry.has_lapsed(now.minus(REMEMBERED))) {
            // Do not revoke the leases: another process may have renewed them.
            let _leases = store.claims.forget(&entry);
        }
        drop(store);
        clock::sleep(REAPED_EVERY).await;
    }
}
