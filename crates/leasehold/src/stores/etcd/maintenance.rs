//! Background tasks: keep-alives for waiters and unused shared leases, and expiry of abandoned claims.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};

use super::EtcdStore;
use super::claims::Entry;
use super::keys::token;
use super::leases::Lease;
use crate::clock::{self, Instant};
use crate::stores::shared_lease::{overdue_claim, reap, renew_each, repeat};
use crate::types::{Held, Result};

/// Bounds on the pause between keep-alive rounds. The lower one coalesces a burst of new waiters.
const MIN_PAUSE: Duration = Duration::from_millis(50);
const MAX_PAUSE: Duration = Duration::from_secs(1);
const REAP_INTERVAL: Duration = Duration::from_millis(500);
const MAX_CONCURRENT_REAPS: usize = 8;

impl EtcdStore {
    /// Reaping is a separate task, so it never delays a keep-alive.
    pub(super) fn start_maintenance(self: &Arc<Self>) {
        repeat(self, &self.client.runtime, self.new_waiter.clone(), MIN_PAUSE, Self::keep_leases_alive);
        repeat(self, &self.client.runtime, Arc::default(), REAP_INTERVAL, Self::reap_claims);
    }

    /// Keeps alive the leases that no holder renews.
    async fn keep_leases_alive(self: Arc<Self>) -> Instant {
        let now = clock::now();
        let waiting = self.claims.filter(Entry::is_waiting);
        let leases: Vec<_> =
            waiting.iter().filter_map(|entry| entry.lease()).chain(self.leases.sweep(now)).collect();
        let due = leases.iter().filter(|lease| lease.due() <= now).cloned().collect();
        renew_each(due, |lease| self.keep_alive(lease)).await;
        leases.iter().map(|lease| lease.due()).fold(clock::now().plus(MAX_PAUSE), Instant::min)
    }

    async fn keep_alive(&self, lease: Arc<Lease>) -> Result<bool> {
        let exists = self.leases.keep_alive(&lease, self.client.deadline(Some(lease.ttl()))).await?;
        if !exists {
            tracing::warn!(lease = lease.id, store = %self.client.location, "an etcd lease expired early");
            lease.end();
            self.client.request_revalidation();
        }
        Ok(exists)
    }

    /// Releases overdue claims, and forgets those that expired long ago.
    async fn reap_claims(self: Arc<Self>) -> Instant {
        let now = clock::now();
        let overdue = stream::iter(self.claims.filter(|entry| entry.expire_if_overdue(now)));
        overdue.for_each_concurrent(MAX_CONCURRENT_REAPS, |entry| self.reap_claim(entry)).await;
        for entry in self.claims.filter(|entry| entry.had_expired_at(now.minus(self.retention))) {
            // Do not revoke the leases: another process may have renewed them.
            self.claims.forget(&entry);
        }
        self.second_looks.take_due(|claim| self.delete_leftover(claim)).await;
        now
    }

    async fn reap_claim(&self, entry: Arc<Entry>) {
        let held = overdue_claim(&entry.name, entry.id, entry.mode, entry.created().map(token));
        let held = Held { waiting: true, ..held };
        reap(&self.ledger, &held, |held| async move { self.release_claim(&held).await }).await;
    }
}
