//! Expires abandoned claims on shared sessions, which Consul cannot expire individually.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::Notify;

use super::ConsulStore;
use super::claims::Passed;
use crate::clock;

const REAPED_EVERY: Duration = Duration::from_secs(1);
/// When to check again on an overdue claim that may still be waiting.
const LOOK_AGAIN: Duration = Duration::from_secs(10);

impl ConsulStore {
    pub(super) fn start_maintenance(self: &Arc<Self>) {
        self.api.runtime().spawn(reap(Arc::downgrade(self), self.claims.shares.clone()));
    }

    /// Releases the overdue claims. Returns whether any claim is on a shared session.
    async fn reap_once(&self) -> bool {
        let (passed, is_any) = self.claims.passed(clock::now());
        let ends = passed.iter().map(|Passed { held, hold, is_over }| async move {
            let (key, within) = (self.keyspace.key(&held.name), self.api.within(None));
            let answer = if *is_over {
                self.take_back(&key, held, (Some(hold), true), within).await.map(drop)
            } else {
                self.take_key(&key, held, (Some(hold), true), within).await.map(drop)
            };
            match answer {
                Ok(()) if !is_over => self.claims.goes_on(held, clock::now().plus(LOOK_AGAIN)),
                Ok(()) => {}
                Err(error) => {
                    tracing::debug!(lock = %held.name, claim = %held.id, %error, "could not end a claim");
                    if !is_over {
                        self.claims.goes_on(held, clock::now());
                    }
                }
            }
        });
        join_all(ends).await;
        is_any
    }
}

/// Runs until the store is dropped.
async fn reap(store: Weak<ConsulStore>, shares: Arc<Notify>) {
    loop {
        let Some(store) = store.upgrade() else { return };
        let is_any = store.reap_once().await;
        drop(store);
        if is_any {
            clock::sleep(REAPED_EVERY).await;
        } else {
            shares.notified().await;
        }
    }
}
