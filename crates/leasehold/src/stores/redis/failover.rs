//! Repeats recent releases on a new master.
//!
//! Replication is asynchronous, so it may have missed them and would keep those locks until they expire.

use std::sync::{Arc, Weak};
use std::time::Duration;

use redis::Value;

use tokio::runtime::Handle;

use super::format::LockValue;
use super::store::RedisStore;
use crate::clock;
use crate::clock::task::spawn_boxed;
use crate::types::{ClaimId, Name, Result};

/// Locks read per pipeline.
const BATCH: usize = 100;
/// How long to keep retrying on a new master.
const RETRY_FOR: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Starts the task that checks each new master for recently released claims.
pub(super) fn spawn_cleanup(store: &Arc<RedisStore>) {
    let mut masters = store.connector.address_changes();
    masters.mark_unchanged();
    let (weak, runtime) = (Arc::downgrade(store), &store.context.runtime);
    spawn_boxed(runtime, async move {
        while masters.changed().await.is_ok() {
            let Some(store) = Weak::upgrade(&weak) else { return };
            spawn_boxed(&Handle::current(), clean_up(store));
        }
    });
}

/// Releases every lock that the master still attributes to a released claim.
async fn clean_up(store: Arc<RedisStore>) {
    let until = clock::now().plus(RETRY_FOR);
    for names in store.recent_releases.names().chunks(BATCH) {
        while let Err(error) = store.release_leftovers(names).await {
            tracing::debug!(%error, "could not check the new master for recently released locks");
            if !error.is_transient() || clock::now() >= until {
                break;
            }
            clock::sleep(RETRY_DELAY).await;
        }
    }
}

impl RedisStore {
    async fn release_leftovers(&self, names: &[Name]) -> Result<()> {
        let deadline = self.deadline(None);
        let connection = self.connector.connection(deadline).await?;
        let mut reads = redis::Pipeline::with_capacity(names.len());
        for name in names {
            reads.cmd("GET").arg(self.keyspace.keys(name)?.lock());
        }
        let replies = connection.send_all(&reads, deadline).await?;
        for (name, reply) in names.iter().zip(replies) {
            let Value::BulkString(value) = reply else { continue };
            match LockValue::parse(&value) {
                LockValue::Claim { id, .. } => self.release_if_leftover(name, id),
                LockValue::Group => {
                    for id in self.members(name, false).await?.iter().filter_map(|member| member.id) {
                        self.release_if_leftover(name, id);
                    }
                }
                LockValue::Newer(_) | LockValue::Foreign(_) => {}
            }
        }
        Ok(())
    }

    /// Schedules a release if `id`, seen holding the lock, was already released by this store.
    pub(super) fn release_if_leftover(&self, name: &Name, id: ClaimId) {
        self.recent_releases.if_released(id, || self.waiting.orphaned(name, id));
    }
}
