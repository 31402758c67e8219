//! Background tasks: keep-alives for waiters and unused shared leases, and expiry of abandoned claims.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};

use crate::clock::{self, Instant};
use crate::stores::common::shared_lease::{overdue_claim, reap, repeat};
use crate::stores::etcd::EtcdStore;
use crate::stores::etcd::format::keys::token;
use crate::stores::etcd::renewal::extend::Need;
use crate::stores::etcd::state::claims::Entry;
use crate::stores::etcd::state::leases::Lease;
use crate::types::{Binding, Held, Result};

/// Bounds on the pause between keep-alive rounds. The lower one coalesces a burst of new waiters.
const MIN_PAUSE: Duration = Duration::from_millis(50);
const MAX_PAUSE: Duration = Duration::from_secs(1);
const REAP_INTERVAL: Duration = Duration::from_millis(500);
const MAX_CONCURRENT_REAPS: usize = 8;

impl EtcdStore {
    /// Starts the keep-alive task and the reaper. The reaper is a separate task, so that it never delays a
    /// keep-alive.
    pub(crate) fn start_maintenance(self: &Arc<Self>) {
        repeat(self, &self.client.runtime, self.new_waiter.clone(), MIN_PAUSE, Self::keep_leases_alive);
        repeat(self, &self.client.runtime, Arc::default(), REAP_INTERVAL, Self::reap_claims);
    }

    /// Keeps alive the leases that no holder renews, and moves waiters off the retired ones.
    async fn keep_leases_alive(self: Arc<Self>) -> Instant {
        let now = clock::now();
        let waiting = self.claims.filter(Entry::is_waiting);
        let mut leases = self.leases.sweep(now);
        leases.extend(waiting.iter().flat_map(|entry| entry.leases()));
        leases.retain(|lease| !self.leases.is_retired(lease));
        let mut outcome = Ok(());
        if leases.iter().any(|lease| lease.due() <= now) {
            // Each round costs a Raft write, so it includes the leases that are half due.
            let is_half_due = |lease: &&Arc<Lease>| lease.due().since(now) <= lease.age(now);
            outcome = self.refresh(leases.iter().filter(is_half_due).cloned().collect()).await;
        }
        let pause = match outcome.and(self.move_waiters(waiting).await) {
            Ok(()) => MAX_PAUSE,
            Err(error) if error.is_transient() => Duration::ZERO,
            // Back off after an error that is not transient, such as a full database.
            Err(_) => return clock::now().plus(MAX_PAUSE),
        };
        leases.iter().map(|lease| lease.due()).fold(clock::now().plus(pause), Instant::min)
    }

    /// Moves the waiters' keys off retired leases. A key that is gone is ignored here, because its waiter
    /// detects the loss by its own reads.
    async fn move_waiters(&self, mut waiting: Vec<Arc<Entry>>) -> Result<()> {
        waiting.retain(|entry| entry.is_waiting() && self.has_retired_lease(entry));
        let item = |entry: Arc<Entry>| {
            let need = Need::Time(entry.lease()?.ttl(), Binding::Process);
            self.item(entry, need)
        };
        let items: Vec<_> = waiting.into_iter().filter_map(item).collect();
        let outcomes = self.extend_keys(&Vec::from_iter(&items)).await;
        outcomes.into_iter().try_for_each(|outcome| outcome.map(drop))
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
