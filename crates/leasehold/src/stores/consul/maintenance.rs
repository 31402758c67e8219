//! Expires abandoned claims and waiters on shared sessions, which Consul cannot expire individually.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::Notify;

use super::ConsulStore;
use super::claims::Overdue;
use super::keys::Value;
use super::release::Scope;
use crate::clock;
use crate::clock::host::{self, Branch};
use crate::clock::task::spawn_boxed;
use crate::types::{Held, Result};

const REAP_INTERVAL: Duration = Duration::from_secs(1);
/// When to check again on an overdue claim that may still be waiting.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);

impl ConsulStore {
    pub(super) fn start_maintenance(self: &Arc<Self>) {
        spawn_boxed(self.client.runtime(), reap(Arc::downgrade(self), self.claims.new_shared_claim.clone()));
        spawn_boxed(
            self.client.runtime(),
            reap_groups(Arc::downgrade(self), self.groups.needs_maintenance.clone()),
        );
    }

    /// Releases the overdue claims. Returns whether any claim is on a shared session.
    async fn reap_once(&self) -> bool {
        let (overdue, any_shared) = self.claims.overdue(clock::now());
        let releases = overdue.iter().map(|overdue| async move {
            if let Err(error) = self.reap_claim(overdue).await {
                let Held { name, id, .. } = &overdue.held;
                tracing::debug!(lock = %name, claim = %id, %error, "could not reap a claim");
            }
        });
        join_all(releases).await;
        any_shared
    }

    /// Retires and releases a claim, unless it holds nothing and may still be waiting.
    async fn reap_claim(&self, Overdue { held, is_final }: &Overdue) -> Result<()> {
        if !is_final {
            let key = self.keyspace.holder_key(&held.name, held.id, held.mode);
            let entry = self.release_client.entry(&key, self.client.timeout).await?;
            if entry.as_ref().and_then(Value::of).is_none_or(|value| value.id != held.id) {
                self.claims.postpone(held, clock::now().plus(RECHECK_INTERVAL));
                return Ok(());
            }
        }
        let Some(state) = self.claims.expire(held) else { return Ok(()) };
        host::reached(Branch::ConsulReapedClaim);
        let call = self.claims.ledger.release(held);
        let reply = self.release_any(&call.held, Some(&state), Scope::KnownSessions).await;
        call.answered(reply).map(drop)
    }
}

/// Runs until the store is dropped.
async fn reap_groups(store: Weak<ConsulStore>, needs_maintenance: Arc<Notify>) {
    loop {
        let Some(store) = store.upgrade() else { return };
        join_all(store.groups.take_lost().into_iter().map(|held| store.reap_member(held))).await;
        let groups = store.groups.sweep();
        for reply in join_all(groups.iter().map(|group| store.reap_waiters(group))).await {
            if let Err(error) = reply {
                tracing::debug!(%error, "could not reap a waiter");
            }
        }
        let is_idle = groups.is_empty();
        drop((groups, store));
        if is_idle {
            needs_maintenance.notified().await;
        }
        clock::sleep(REAP_INTERVAL).await;
    }
}

/// Runs until the store is dropped.
async fn reap(store: Weak<ConsulStore>, new_shared_claim: Arc<Notify>) {
    loop {
        let Some(store) = store.upgrade() else { return };
        let any_shared = store.reap_once().await;
        drop(store);
        if any_shared {
            clock::sleep(REAP_INTERVAL).await;
        } else {
            new_shared_claim.notified().await;
        }
    }
}
