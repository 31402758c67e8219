//! Deletes the keys that ended sessions and dead waiters have left behind, for names that nobody locks again.
//!
//! Each such key comes from a claim, so the processes that claim locks also sweep. They do not take turns,
//! because a process whose token covers only a few keys would use up the turns of the others.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;

use crate::clock;
use crate::clock::task::{locked, spawn_boxed};
use crate::stores::consul::client::connection::{Client, MAX_TXN_OPS};
use crate::stores::consul::client::error::is_permission_error;
use crate::stores::consul::format::keys::{KeyKind, Keyspace, orphan_kind};
use crate::stores::consul::format::line::lock_of;
use crate::stores::consul::format::messages::{Entry, Op, Txn};
use crate::stores::consul::group::change::{Change, Edit};
use crate::stores::consul::group::editor::SnapshotCache;
use crate::stores::consul::group::snapshot::Document;
use crate::types::{Claim, ErrorKind, Result};

/// The minimum time from a claim to the sweep that it schedules. With the default TTL, the locks of a dead
/// predecessor are free by then.
const PAUSE: Duration = Duration::from_secs(120);
/// One new store in this many sweeps at once, because a short command may exit before `PAUSE` has passed.
const STORES_PER_SWEEP: u8 = 32;
/// How long a new store that sweeps at once waits for the sweep to finish.
const MAX_WAIT: Duration = Duration::from_secs(1);
/// How long a claim waits for a sweep of its directory, if the sweep at startup could not list the prefix.
/// Only the first such claim of a store waits.
const MAX_CLAIM_WAIT: Duration = Duration::from_millis(250);
const MAX_DIRECTORIES: usize = 64;
/// A sweep ends after this many batches without a deletion, so that it does not read every held lock.
const MAX_IDLE_BATCHES: usize = 16;
const MAX_CONCURRENT_REQUESTS: usize = 8;

#[derive(Debug)]
pub(crate) struct Orphans {
    client: Client,
    keyspace: Keyspace,
    is_scheduled: AtomicBool,
    /// Whether the sweep of a new store has yet to list anything but tombstones.
    is_owed: AtomicBool,
    has_warned: AtomicBool,
    /// The parents of recently claimed names, as key prefixes. They are swept if the whole prefix cannot be listed.
    directories: Mutex<BTreeSet<String>>,
}

impl Orphans {
    pub(crate) fn new(client: &Client, keyspace: Keyspace) -> Arc<Self> {
        let client = client.with_limit(MAX_CONCURRENT_REQUESTS);
        let (is_scheduled, is_owed, has_warned, directories) = Default::default();
        Arc::new(Self { client, keyspace, is_scheduled, is_owed, has_warned, directories })
    }

    /// Sweeps at once in one of `STORES_PER_SWEEP` calls, chosen at random. Each new store calls this
    /// function, unless the store only inspects locks.
    pub(crate) async fn sweep_sometimes(self: &Arc<Self>) {
        if random_byte().is_multiple_of(STORES_PER_SWEEP) {
            self.is_owed.store(true, Ordering::Relaxed);
            let sweep = spawn_boxed(&self.client.runtime, self.clone().sweep());
            clock::timeout_at(clock::now().plus(MAX_WAIT), sweep).await;
        }
    }

    pub(crate) async fn before_claim(self: &Arc<Self>, claim: &Claim) {
        self.sweep_later();
        let Some(parent) = self.keyspace.parent(&claim.name) else { return };
        {
            let mut directories = locked(&self.directories);
            if directories.len() < MAX_DIRECTORIES {
                directories.insert(parent);
            }
        }
        if self.is_owed.swap(false, Ordering::Relaxed) {
            let sweep = spawn_boxed(&self.client.runtime, self.clone().sweep_directories());
            let wait = if claim.queue { MAX_CLAIM_WAIT.min(claim.time_left / 2) } else { MAX_CLAIM_WAIT };
            clock::timeout_at(clock::now().plus(wait), sweep).await;
        }
    }

    fn sweep_later(self: &Arc<Self>) {
        if self.is_scheduled.swap(true, Ordering::Relaxed) {
            return;
        }
        let orphans = Arc::downgrade(self);
        spawn_boxed(&self.client.runtime, async move {
            clock::sleep(PAUSE + clock::jitter(PAUSE)).await;
            let Some(orphans) = orphans.upgrade() else { return };
            orphans.is_scheduled.store(false, Ordering::Relaxed);
            orphans.sweep().await;
        });
    }

    async fn sweep(self: Arc<Self>) {
        // List the tombstones separately. An ACL token for a single lock may be denied the whole prefix, but
        // its claims leave tombstones too.
        if let Ok(keys) = self.list(&self.keyspace.tombstones()).await {
            self.sweep_keys(keys).await;
        }
        match self.list(&self.keyspace.key_prefix(b"")).await {
            Ok(keys) => {
                self.is_owed.store(false, Ordering::Relaxed);
                self.sweep_keys(keys).await;
            }
            Err(error) => {
                // A permission error needs no warning, because ACL tokens that cover only some keys are
                // supported.
                if !is_permission_error(&error.to_string()) && !self.has_warned.swap(true, Ordering::Relaxed)
                {
                    tracing::warn!(%error, "could not list the prefix: the keys of expired locks may pile up");
                }
                self.sweep_directories().await;
            }
        }
    }

    /// Sweeps the widest directory that can be listed above each recently claimed name.
    async fn sweep_directories(self: Arc<Self>) {
        let mut parents = std::mem::take(&mut *locked(&self.directories));
        let (root, mut refused) = (self.keyspace.key_prefix(b"").len(), BTreeSet::new());
        while let Some(parent) = parents.pop_first() {
            for (at, _) in parent.match_indices('/') {
                let directory = &parent[..=at];
                if at < root || refused.contains(directory) {
                    continue;
                }
                if let Ok(keys) = self.list(directory).await {
                    parents.retain(|other| !other.starts_with(directory));
                    self.sweep_keys(keys).await;
                    break;
                }
                refused.insert(directory.to_owned());
            }
        }
    }

    /// Lists the keys under `prefix` with an isolated client, because a large listing can time out although
    /// the agent is healthy.
    async fn list(&self, prefix: &str) -> Result<Vec<String>> {
        self.client.isolated()?.keys(prefix).await
    }

    async fn sweep_keys(&self, mut keys: Vec<String>) {
        keys.retain(|key| KeyKind::of(key).is_some() || lock_of(key).is_some());
        // Start at a random key, so that sweeps that are cut short do not all miss the same keys.
        let start = keys.len() * usize::from(random_byte()) / 256;
        keys.rotate_left(start);
        let (in_lines, keys): (Vec<_>, Vec<_>) = keys.into_iter().partition(|key| lock_of(key).is_some());
        self.sweep_orphans(&keys).await;
        self.sweep_lines(&in_lines).await;
    }

    /// Deletes the places and flags of locks that have no key. A live waiter writes its place again.
    async fn sweep_lines(&self, keys: &[String]) {
        let lines = keys.chunk_by(|a, b| lock_of(a) == lock_of(b));
        let mut idle_batches = 0;
        for keys in lines.flat_map(|line| line.chunks(MAX_TXN_OPS - 1)) {
            let is_free = lock_of(&keys[0]).map(|lock| Op::new("check-not-exists", lock));
            let ops: Vec<_> =
                is_free.into_iter().chain(keys.iter().map(|key| Op::new("delete", key))).collect();
            match self.client.write(&ops, self.client.timeout).await {
                Ok(Txn::Done(_)) => {}
                Err(error) if error.kind() != ErrorKind::Rejected => break,
                Ok(Txn::Conflict(_)) | Err(_) => idle_batches += 1,
            }
            if idle_batches == MAX_IDLE_BATCHES {
                break;
            }
        }
    }

    async fn sweep_orphans(&self, keys: &[String]) {
        let mut idle_batches = 0;
        for keys in keys.chunks(MAX_TXN_OPS) {
            match self.sweep_batch(keys).await {
                Ok(true) => {}
                Err(error) if error.kind() != ErrorKind::Rejected => {
                    tracing::debug!(%error, "the keys of ended sessions were not deleted");
                    break;
                }
                Ok(false) | Err(_) => idle_batches += 1,
            }
            if idle_batches == MAX_IDLE_BATCHES {
                break;
            }
        }
    }

    /// Deletes the orphans and abandoned documents among `keys`. Returns whether any key was deleted.
    async fn sweep_batch(&self, keys: &[String]) -> Result<bool> {
        let (client, timeout) = (&self.client, self.client.timeout);
        let entries = client.entries(keys, timeout).await?;
        let entries: Vec<Entry> = entries.into_iter().filter_map(|entry| entry.ok()?).collect();
        let locks = entries.iter().filter(|entry| orphan_kind(entry) == Some(KeyKind::Lock));
        let locks: Vec<_> = locks.map(|entry| entry.key.clone()).collect();
        // A lock-delay that begins after the read changes the key's index, which fails the deletion.
        let delayed = client.in_lock_delay(&locks, timeout).await?;
        let mut orphans: Vec<_> = entries.iter().filter(|it| orphan_kind(it).is_some()).cloned().collect();
        orphans.retain(|entry| !delayed.contains(&entry.key));
        let mut has_deleted = client.delete_unchanged(&orphans, timeout).await?;

        let is_used = |key: &str| entries.iter().any(|it| it.session().is_some() && it.key.starts_with(key));
        // The nonce identifies Leasehold's documents, because `consul lock -n` writes none.
        let is_ours = |entry: &Entry| Document::of(entry).is_some_and(|it| !it.nonce.is_empty());
        let documents = entries.iter().filter(|entry| is_ours(entry) && !is_used(&entry.key));
        let deletions: Vec<_> = documents.map(|entry| self.delete_if_abandoned(&entry.key)).collect();
        for is_deleted in join_all(deletions).await {
            has_deleted |= is_deleted?;
        }
        Ok(has_deleted)
    }

    async fn delete_if_abandoned(&self, document: &str) -> Result<bool> {
        let cache = SnapshotCache::new(document.to_owned());
        let mut editor = cache.edit(&self.client, self.client.timeout).await?;
        editor.refresh().await?;
        if !editor.snapshot.is_abandoned() {
            return Ok(false);
        }
        let change = Change::of(&editor.snapshot, Edit::default());
        Ok(editor.send(&change).await?.is_empty())
    }
}

fn random_byte() -> u8 {
    clock::claim_id().as_bytes()[0]
}
