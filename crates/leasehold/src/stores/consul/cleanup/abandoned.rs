//! Expires abandoned claims and waiters on shared sessions, which Consul cannot expire individually.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;

use crate::clock::host::{self, Branch};
use crate::clock::{self, Instant};
use crate::stores::common::shared_lease::{reap, repeat};
use crate::stores::consul::ConsulStore;
use crate::stores::consul::format::keys::Value;
use crate::stores::consul::lock::release::Scope;
use crate::stores::consul::state::claims::Overdue;
use crate::types::{Held, Result};

const REAP_INTERVAL: Duration = Duration::from_secs(1);
/// When to check again on an overdue claim that may still be waiting.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);

impl ConsulStore {
    pub(crate) fn start_maintenance(self: &Arc<Self>) {
        let runtime = &self.client.runtime;
        repeat(self, runtime, self.claims.new_shared_claim.clone(), REAP_INTERVAL, Self::reap_claims);
        repeat(self, runtime, self.groups.needs_maintenance.clone(), REAP_INTERVAL, Self::reap_groups);
    }

    async fn reap_claims(self: Arc<Self>) -> Instant {
        let now = clock::now();
        let (overdue, any_shared) = self.claims.overdue(now);
        join_all(overdue.iter().map(|overdue| self.reap_claim(overdue))).await;
        self.second_looks.take_due(|leftover| self.remove_leftover(leftover)).await;
        if any_shared || !self.second_looks.is_empty() { now } else { Instant::FAR }
    }

    /// Releases a claim, unless it holds nothing and may still be waiting.
    async fn reap_claim(&self, Overdue { held, is_final }: &Overdue) {
        match if *is_final { Ok(true) } else { self.has_key(held).await } {
            Ok(true) => {
                let Some(view) = self.claims.expire(held) else { return };
                host::reached(Branch::ConsulReapedClaim);
                let release = |held: Held| async move {
                    self.release_any(&held, Some(&view), Scope::KnownSessions).await
                };
                reap(&self.claims.ledger, held, release).await;
            }
            Ok(false) => self.claims.postpone(held, clock::now().plus(RECHECK_INTERVAL)),
            Err(error) => {
                tracing::debug!(lock = %held.name, claim = %held.id, %error, "could not reap a claim");
            }
        }
    }

    pub(crate) async fn has_key(&self, held: &Held) -> Result<bool> {
        let key = self.keyspace.holder_key(&held.name, held.id, held.mode);
        let entry = self.release_client.entry(&key, self.client.timeout).await?;
        Ok(entry.as_ref().and_then(Value::of).is_some_and(|value| value.id == held.id))
    }

    async fn reap_groups(self: Arc<Self>) -> Instant {
        join_all(self.groups.take_lost().into_iter().map(|held| self.reap_member(held))).await;
        let groups = self.groups.sweep();
        for reply in join_all(groups.iter().map(|group| self.reap_waiters(group))).await {
            if let Err(error) = reply {
                tracing::debug!(%error, "could not reap a waiter");
            }
        }
        if groups.is_empty() { Instant::FAR } else { clock::now() }
    }
}
