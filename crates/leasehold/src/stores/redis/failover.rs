//! Repeats recent releases on a new master.
//!
//! Replication is asynchronous, so it may have missed them and would keep those locks until they expire.

use std::sync::{Arc, Weak};
use std::time::Duration;

use redis::Value;

use super::format::LockValue;
use super::store::RedisStore;
use crate::clock;
use crate::clock::host::{self, Branch};
use crate::clock::task::spawn_boxed;
use crate::types::{ClaimId, Name, Result};

/// Locks read per pipeline.
const BATCH: usize = 100;
/// Backoff while the master is unreachable, or still has a released lock.
const MIN_PAUSE: Duration = Duration::from_millis(100);
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// Starts the task that checks each new master for recently released claims.
pub(super) fn spawn_cleanup(store: &Arc<RedisStore>) {
    let (mut terms, weak) = (store.connector.terms(), Arc::downgrade(store));
    spawn_boxed(&store.context.runtime, async move {
        while terms.changed().await.is_ok() {
            let mut pause = MIN_PAUSE;
            // This ends at the latest when the releases are forgotten. A new term cuts a pause short.
            while needs_another_round(&weak).await {
                let _ = clock::timeout_at(clock::now().plus(pause), terms.changed()).await;
                pause = (pause * 2).min(MAX_PAUSE);
            }
        }
    });
}

/// Releases every lock that the master still attributes to a released claim. Returns false once it has none.
async fn needs_another_round(store: &Weak<RedisStore>) -> bool {
    let Some(store) = store.upgrade() else { return false };
    let mut has_leftovers = false;
    for names in store.recent_releases.names().chunks(BATCH) {
        match store.release_leftovers(names).await {
            Ok(has_some) => has_leftovers |= has_some,
            Err(error) => {
                tracing::debug!(%error, "could not check the new master for recently released locks");
                if error.is_transient() {
                    return true;
                }
            }
        }
    }
    has_leftovers
}

impl RedisStore {
    /// Whether a failover can bring back a lock that was released.
    pub(super) fn can_fail_over(&self) -> bool {
        self.context.sentinels().is_some() || self.context.shared.is_cluster
    }

    /// Returns whether there were any.
    async fn release_leftovers(&self, names: &[Name]) -> Result<bool> {
        let deadline = self.deadline(None);
        let connection = self.connector.connection(deadline).await?;
        let mut reads = redis::Pipeline::with_capacity(names.len());
        for name in names {
            reads.cmd("GET").arg(self.keyspace.keys(name)?.lock());
        }
        let replies = connection.send_all(&reads, deadline).await?;
        let mut has_leftovers = false;
        for (name, reply) in names.iter().zip(replies) {
            let Value::BulkString(value) = reply else { continue };
            match LockValue::parse(&value) {
                LockValue::Claim { id, .. } => has_leftovers |= self.release_if_leftover(name, id),
                LockValue::Group => {
                    for id in self.members(name, false).await?.iter().filter_map(|member| member.id) {
                        has_leftovers |= self.release_if_leftover(name, id);
                    }
                }
                LockValue::Newer(_) | LockValue::Foreign(_) => {}
            }
        }
        Ok(has_leftovers)
    }

    /// Schedules a release if `id`, seen holding the lock, was already released by this store. Returns whether
    /// it was.
    pub(super) fn release_if_leftover(&self, name: &Name, id: ClaimId) -> bool {
        self.recent_releases.if_released(id, || {
            host::reached(Branch::LostRelease);
            self.waiting.orphaned(name, id);
        })
    }
}
