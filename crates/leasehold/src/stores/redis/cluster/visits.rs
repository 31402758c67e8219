//! Repeats a release if the lock's slot returns to another node that its claim was sent to.
//!
//! A replaced master serves its slots until it notices, and an outdated redirect or map can lead back to it. It
//! then answers a release without knowing what its successor has granted. The repeat waits for the map, because
//! the other node may be the replaced one, which would hand the lock to a second holder. Like any request, it
//! can still follow an outdated map there.

use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use super::nodes::Nodes;
use crate::clock::collections::HashMap;
use crate::clock::task::{locked, spawn_boxed};
use crate::clock::{self, Instant};
use crate::store::ledger::Ledger;
use crate::store::swept::Swept;
use crate::stores::redis::config::address::Endpoint;
use crate::stores::redis::lock::release::send_release;
use crate::stores::redis::store::RedisStore;
use crate::types::{ClaimId, ErrorKind, Held, Released};

/// Four times the default `cluster-node-timeout`, after which a replaced master stops answering.
const RETENTION: Duration = Duration::from_secs(60);
/// Backoff between looks at the map. It is refreshed for all claims together, after the longer pause.
const MIN_PAUSE: Duration = Duration::from_millis(100);
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// The nodes that may have something of each recent claim.
#[derive(Debug, Default)]
pub(super) struct Visits(Mutex<Entries>);

#[derive(Debug, Default)]
struct Entries {
    by_claim: Swept<HashMap<ClaimId, Entry>>,
    refreshed_at: Option<Instant>,
}

#[derive(Debug)]
struct Entry {
    nodes: Vec<Endpoint>,
    until: Instant,
    /// Whether a release has been answered since the claim was last sent.
    is_released: bool,
}

fn endpoint(node: &RedisStore) -> Option<Endpoint> {
    Endpoint::of(&node.client.context.config.address)
}

impl Visits {
    fn entries(&self) -> MutexGuard<'_, Entries> {
        locked(&self.0)
    }

    /// Records that a claim is about to be sent to `node`. Returns false if the node may already have it.
    pub(super) fn add(&self, id: ClaimId, node: &RedisStore) -> bool {
        let (now, entries) = (clock::now(), &mut self.entries().by_claim);
        entries.sweep(|all| all.retain(|_, entry| entry.until > now));
        let entry = entries.entry(id).or_insert(Entry { nodes: Vec::new(), until: now, is_released: false });
        entry.until = now.plus(RETENTION);
        if std::mem::take(&mut entry.is_released) {
            // An id that is used again starts afresh, or its repeats would never end.
            entry.nodes.clear();
        }
        let new = endpoint(node).filter(|it| !entry.nodes.contains(it));
        new.map(|it| entry.nodes.push(it)).is_some()
    }

    /// Records that `node` has nothing of the claim. Returns whether it was among the claim's nodes.
    pub(super) fn remove(&self, id: ClaimId, node: &RedisStore) -> bool {
        let (node, entries) = (endpoint(node), &mut self.entries().by_claim);
        let Some(entry) = entries.get_mut(&id) else { return false };
        let Some(at) = entry.nodes.iter().position(|it| Some(it) == node.as_ref()) else { return false };
        entry.nodes.remove(at);
        if entry.nodes.is_empty() {
            entries.remove(&id);
        }
        true
    }

    /// Records a node's answer to a release.
    pub(super) fn answered(&self, id: ClaimId, node: &RedisStore, released: Released) {
        if !self.remove(id, node) && released == Released::Released {
            // The lock has come there by a migration or by replication, so the earlier nodes no longer count.
            self.entries().by_claim.remove(&id);
        }
    }

    /// Follows up on an answered release in the background, if other nodes may still have the claim. Call it
    /// while the ledger keeps the claim from being submitted again.
    pub(super) fn released(self: &Arc<Self>, nodes: &Arc<Nodes>, slot: u16, held: &Held) {
        let mark = |entry: &mut Entry| !std::mem::replace(&mut entry.is_released, true);
        if self.entries().by_claim.get_mut(&held.id).is_some_and(mark) {
            // It may have been queued there, whatever it became here.
            let held = Held { waiting: true, ..held.clone() };
            spawn_boxed(&nodes.runtime, self.clone().follow_up(Arc::downgrade(nodes), slot, held));
        }
    }

    /// The nodes that still need the release of a claim.
    fn owed(&self, id: ClaimId) -> Vec<Endpoint> {
        let entries = self.entries();
        let entry = entries.by_claim.get(&id).filter(|it| it.is_released && it.until > clock::now());
        entry.map_or_default(|entry| entry.nodes.clone())
    }

    async fn follow_up(self: Arc<Self>, nodes: Weak<Nodes>, slot: u16, held: Held) {
        let mut pause = MIN_PAUSE;
        loop {
            clock::sleep(pause / 2 + clock::jitter(pause / 2)).await;
            pause = (pause * 2).min(MAX_PAUSE);
            let owed = self.owed(held.id);
            let Some(nodes) = nodes.upgrade().filter(|_| !owed.is_empty()) else { return };
            if self.is_refresh_due() {
                nodes.shared.map_stale.notify_one();
            }
            if let Some(owner) = nodes.owner(slot).ok().filter(|owner| owed.contains(&owner.endpoint)) {
                self.repeat(&nodes.shared.ledger, &owner.store, &held).await;
            }
        }
    }

    async fn repeat(&self, ledger: &Ledger, node: &RedisStore, held: &Held) {
        if !ledger.reap(held.id, false) {
            return;
        }
        let mut may_arrive_late = false;
        // The claim may have been sent again just before the ledger closed to it.
        if !self.owed(held.id).is_empty() {
            match send_release(&node.client, held, true, false).await {
                Ok(_) => _ = self.remove(held.id, node),
                Err(error) => may_arrive_late = error.kind() == ErrorKind::Unknown,
            }
        }
        ledger.reaped(held.id, !may_arrive_late);
    }

    fn is_refresh_due(&self) -> bool {
        let (now, refreshed_at) = (clock::now(), &mut self.entries().refreshed_at);
        let is_due = refreshed_at.is_none_or(|at| now.since(at) >= MAX_PAUSE);
        if is_due {
            *refreshed_at = Some(now);
        }
        is_due
    }
}
