//! Reads and changes the keys of a lock that has a group or a queue.
//!
//! A store's operations on one lock take turns and share a snapshot, so they do not fail each other's
//! check-and-set, and one read serves all the operations that were waiting. Safety does not depend on the
//! turns.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::change::{Change, Edit};
use super::snapshot::Snapshot;
use crate::clock::task::{locked, spawn_boxed};
use crate::clock::{self, Instant};
use crate::stores::common::limiter::Limiter;
use crate::stores::consul::client::connection::{Client, MAX_TXN_OPS};
use crate::stores::consul::client::error::missing_entry;
use crate::stores::consul::format::keys::{contender_key, session_key};
use crate::stores::consul::format::messages::{Op, Txn, TxnError};
use crate::types::{Error, Result};

/// An operation without progress for this long loses its turn. Its caller may have stopped polling it.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);
/// A snapshot is dropped after this long without a reply. The cluster may have been rebuilt from a backup
/// meanwhile, with the same sessions, and with other holders at the same indexes. No condition of a
/// transaction detects such a rebuild.
const MAX_SILENCE: Duration = Duration::from_secs(5);
/// After this many conflicts, an operation avoids the race for the document if it can.
const CONTENDED_AFTER: u32 = 3;
const MAX_CONFLICTS: u32 = 64;
/// The additional random back-off for each conflict after the first.
const CONFLICT_BACKOFF: Duration = Duration::from_millis(1);

/// A lock's snapshot, lent to one operation at a time.
#[derive(Debug)]
pub(crate) struct SnapshotCache {
    pub(crate) key: String,
    state: Mutex<Lending>,
    /// The only permit of this semaphore is held while orphans are being deleted.
    cleanup: Arc<Semaphore>,
}

#[derive(Debug)]
struct Lending {
    snapshot: Option<Snapshot>,
    turns: Limiter,
    /// How often `turns` was replaced after a stall.
    generation: u64,
    last_reply: Instant,
}

impl SnapshotCache {
    pub(crate) fn new(key: String) -> Self {
        let state =
            Lending { snapshot: None, turns: Limiter::new(1), generation: 0, last_reply: clock::now() };
        Self { key, state: Mutex::new(state), cleanup: Arc::new(Semaphore::new(1)) }
    }

    pub(crate) fn is_empty(&self) -> bool {
        locked(&self.state).snapshot.as_ref().is_none_or(Snapshot::is_empty)
    }

    /// Waits for a turn.
    ///
    /// # Errors
    /// `Unavailable` if the operations ahead get no reply.
    pub(crate) async fn edit<'a>(&'a self, client: &'a Client, timeout: Duration) -> Result<Editor<'a>> {
        let started = clock::now();
        loop {
            let (turns, generation) = {
                let state = locked(&self.state);
                (state.turns.clone(), state.generation)
            };
            let permit = turns.permit(STALL_TIMEOUT).await;
            let mut state = locked(&self.state);
            if state.generation != generation {
                if clock::now().since(state.last_reply.max(started)) > timeout + STALL_TIMEOUT {
                    return Err(
                        Error::unavailable("requests for this lock are getting no reply").without_reply()
                    );
                }
            } else if let Some(permit) = permit {
                turns.record_reply();
                let is_recent = clock::now().since(state.last_reply) < MAX_SILENCE;
                let snapshot = state.snapshot.take().filter(|_| is_recent);
                let snapshot = snapshot.unwrap_or_else(|| Snapshot::new(&self.key, []));
                let cache = self;
                return Ok(Editor {
                    snapshot,
                    client,
                    timeout,
                    started,
                    cache,
                    generation,
                    conflicts: 0,
                    _turn: permit,
                });
            } else {
                (state.turns, state.generation) = (Limiter::new(1), generation + 1);
            }
        }
    }

    fn record_reply(&self) {
        let mut state = locked(&self.state);
        state.last_reply = clock::now();
        state.turns.record_reply();
    }
}

/// One operation's turn.
#[derive(Debug)]
pub(crate) struct Editor<'a> {
    pub(crate) snapshot: Snapshot,
    pub(crate) client: &'a Client,
    pub(crate) timeout: Duration,
    /// When the operation began to wait for its turn.
    pub(crate) started: Instant,
    cache: &'a SnapshotCache,
    generation: u64,
    conflicts: u32,
    _turn: OwnedSemaphorePermit,
}

impl Editor<'_> {
    /// Whether the snapshot was read during this operation. A result that no write confirms must come from a
    /// fresh snapshot.
    pub(crate) fn is_fresh(&self) -> bool {
        self.snapshot.read_at.is_some_and(|read_at| read_at > self.started)
    }

    pub(crate) fn is_contended(&self) -> bool {
        self.conflicts >= CONTENDED_AFTER
    }

    /// Reads the lock unless the snapshot is fresh.
    pub(crate) async fn refresh(&mut self) -> Result<()> {
        if self.is_fresh() {
            return Ok(());
        }
        let mut snapshot = read_snapshot(self.client, &self.cache.key, self.timeout).await?;
        self.cache.record_reply();
        self.delete_orphans(&mut snapshot).await;
        self.find_lock_delays(&mut snapshot).await?;
        self.delete_vacant_keys(&mut snapshot).await?;
        self.snapshot = snapshot;
        Ok(())
    }

    /// Deletes the member, session and waiter keys of ended sessions. These orphans protect nothing, because
    /// the document keeps a lost member's share. They block nothing either, so after a failure they are left
    /// to the next read.
    async fn delete_orphans(&self, snapshot: &mut Snapshot) {
        let Ok(cleanup) = self.cache.cleanup.clone().try_acquire_owned() else { return };
        let orphans: Vec<_> = snapshot.orphans.values().cloned().collect();
        if orphans.len() > MAX_TXN_OPS {
            let client = self.client.clone();
            spawn_boxed(&self.client.runtime, async move {
                let _ = client.delete_unchanged(&orphans, client.timeout).await;
                drop(cleanup);
            });
        } else if matches!(self.client.delete_unchanged(&orphans, self.timeout).await, Ok(true)) {
            self.cache.record_reply();
            snapshot.orphans.clear();
        }
    }

    async fn find_lock_delays(&self, snapshot: &mut Snapshot) -> Result<()> {
        let mut dead = snapshot.unaccounted();
        dead.retain(|session| !snapshot.foreign.contains(session));
        let keys: Vec<_> = dead.iter().map(|session| session_key(&snapshot.key, session)).collect();
        let delayed = self.client.in_lock_delay(&keys, self.timeout).await?;
        dead.retain(|session| delayed.contains(&session_key(&snapshot.key, session)));
        snapshot.delayed.extend(dead);
        Ok(())
    }

    /// Deletes the session keys that have no members. A session can be pruned only once its key is gone,
    /// because until then its process may add members to the session.
    async fn delete_vacant_keys(&self, snapshot: &mut Snapshot) -> Result<()> {
        // During a lock-delay, the vacant keys are kept, because they may stand for the lost holder's other
        // permits.
        let is_delayed = !snapshot.delayed.is_empty();
        for (session, entry) in snapshot.vacant() {
            let ops = [Op::new("delete-cas", &entry.key).at(entry.modify_index)];
            if !is_delayed && matches!(self.client.write(&ops, self.timeout).await?, Txn::Done(_)) {
                snapshot.remove(&entry.key);
            } else {
                snapshot.delayed.insert(session);
            }
        }
        Ok(())
    }

    /// Applies the reply to a change. Returns the conflicts, which are empty if it was committed.
    pub(crate) fn record(&mut self, change: &Change, reply: Txn) -> Result<Vec<TxnError>> {
        self.cache.record_reply();
        match reply {
            Txn::Conflict(errors) => Ok(errors),
            Txn::Done(results) => {
                if change.apply(results, &mut self.snapshot).is_none() {
                    self.snapshot = Snapshot::new(&self.cache.key, []);
                    return Err(missing_entry());
                }
                Ok(Vec::new())
            }
        }
    }

    /// Sends a change, and returns its conflicts.
    pub(crate) async fn send(&mut self, change: &Change) -> Result<Vec<TxnError>> {
        let reply = self.client.write(&change.ops(), self.timeout).await?;
        self.record(change, reply)
    }

    /// Sends a change, and returns whether it was committed. After a conflict, the lock is read again.
    pub(crate) async fn commit(&mut self, change: &Change) -> Result<bool> {
        let is_committed = self.send(change).await?.is_empty();
        if !is_committed {
            self.after_conflict().await?;
        }
        Ok(is_committed)
    }

    /// Backs off and reads the lock again.
    ///
    /// # Errors
    /// `Unavailable` after too many conflicts, which bounds every retry loop.
    pub(crate) async fn after_conflict(&mut self) -> Result<()> {
        self.snapshot.read_at = None;
        if self.conflicts >= MAX_CONFLICTS {
            return Err(Error::unavailable("the lock's holders kept changing").about_one_lock());
        }
        if self.conflicts > 0 {
            clock::sleep(clock::jitter(CONFLICT_BACKOFF * self.conflicts)).await;
        }
        self.conflicts += 1;
        self.refresh().await
    }

    /// Reads the lock, and updates a document without waiters, or deletes it if nobody needs it. One try is enough,
    /// because whoever has changed the lock since the read does the same when leaving.
    pub(crate) async fn prune(&mut self) -> Result<()> {
        self.snapshot.read_at = None;
        self.refresh().await?;
        if self.snapshot.document.is_some() && self.snapshot.queue().next().is_none() {
            self.send(&Change::of(&self.snapshot, Edit::default())).await?;
        }
        Ok(())
    }

    /// Marks the lock's key if there are waiters. If the key keeps changing, this call gives up, and the
    /// waiters' watcher tries again.
    pub(crate) async fn mark_queue(&mut self) -> Result<()> {
        if Change::mark(&self.snapshot).is_some() {
            self.refresh().await?;
        }
        for _ in 0..CONTENDED_AFTER {
            let Some(change) = Change::mark(&self.snapshot) else { break };
            self.commit(&change).await?;
        }
        Ok(())
    }
}

impl Drop for Editor<'_> {
    fn drop(&mut self) {
        let mut state = locked(&self.cache.state);
        if state.generation == self.generation {
            state.snapshot = Some(std::mem::take(&mut self.snapshot));
        }
    }
}

/// Reads a lock's keys, and the contender keys of holders that are not Leasehold's. Writes nothing.
pub(crate) async fn read_snapshot(client: &Client, key: &str, timeout: Duration) -> Result<Snapshot> {
    let read_at = clock::now();
    let mut snapshot = Snapshot::new(key, client.tree(key, timeout).await?);
    snapshot.read_at = Some(read_at);
    for sessions in snapshot.unaccounted().chunks(MAX_TXN_OPS) {
        let keys: Vec<_> = sessions.iter().map(|session| contender_key(key, session)).collect();
        let entries = client.entries(&keys, timeout).await?;
        for (session, entry) in sessions.iter().zip(entries) {
            if entry?.is_some_and(|entry| entry.session() == Some(session.as_str())) {
                snapshot.foreign.insert(session.clone());
            }
        }
    }
    Ok(snapshot)
}
