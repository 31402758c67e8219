//! Writes and deletes this process's places in the [line](crate::stores::consul::format::line).
//!
//! No request here has a condition, so a nearer client cannot defeat it. Nor does any lock depend on one: a missing
//! place costs its waiter a turn, and a leftover delays the next waiter once. So errors reach no caller.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::{Semaphore, oneshot};

use crate::clock::collections::{HashMap, HashSet};
use crate::clock::task::{locked, spawn_boxed};
use crate::clock::{self, Instant};
use crate::stores::consul::client::connection::{Client, MAX_CONCURRENT_RELEASES, MAX_TXN_OPS};
use crate::stores::consul::client::error::lacks_permission;
use crate::stores::consul::format::keys::GrantMark;
use crate::stores::consul::format::line::{Line, Rank, flag_key, place_key};
use crate::stores::consul::format::messages::{Entry, Op, Txn};
use crate::types::{ClaimId, Error, Result};

/// For how long a store does without the line after its ACL token was denied a part of it.
const REFUSAL_LASTS: Duration = Duration::from_secs(600);
/// When a place is deleted again, if the deletion failed or a write of it may still arrive.
const DELETE_AGAIN_AFTER: Duration = Duration::from_secs(10);
const MAX_REPEATED_DELETIONS: usize = 6;
/// The most keys of the line that one transaction deletes, which leaves room for a claim's operations.
const MAX_DELETIONS: usize = MAX_TXN_OPS - 8;

#[derive(Debug)]
pub(crate) struct Places {
    client: Client,
    /// The places that may exist, by their claims.
    own: Mutex<HashMap<ClaimId, Arc<OwnPlace>>>,
    names: Arc<Mutex<Names>>,
    refused_until: Mutex<Option<Instant>>,
}

/// The names of a store's places. It reuses them, because Consul remembers a deleted key for 15 minutes, and each read
/// of a lock's keys scans those too.
#[derive(Debug, Default)]
struct Names {
    /// As many as the store has had places for one lock at a time.
    ids: Vec<ClaimId>,
    /// The keys that the store may still write or delete.
    in_use: HashSet<String>,
}

impl Names {
    fn reserve(&mut self, lock_key: &str) -> String {
        let unused =
            self.ids.iter().map(|id| place_key(lock_key, *id)).find(|key| !self.in_use.contains(key));
        let key = unused.unwrap_or_else(|| {
            let id = clock::claim_id();
            self.ids.push(id);
            place_key(lock_key, id)
        });
        self.in_use.insert(key.clone());
        key
    }
}

#[derive(Debug)]
struct OwnPlace {
    lock_key: String,
    /// Reserved in `names` until the place is dropped.
    key: String,
    names: Arc<Mutex<Names>>,
    /// Locked during each request, so that a deletion follows the write.
    writes: Arc<tokio::sync::Mutex<Writes>>,
    is_leaving: AtomicBool,
    /// Closed after the first deletion.
    left: Semaphore,
}

#[derive(Debug, Default)]
struct Writes {
    /// The index of the latest one that was answered.
    index: u64,
    has_unanswered: bool,
}

/// The places ahead of a cancelled waiter, which it deletes along with its own.
#[derive(Debug)]
pub(crate) enum Overdue {
    None,
    Places(Vec<String>),
    /// The waiter was too far back to watch the lock. The places are overdue if `first` is still the first, although
    /// the lock has had another grant since `grant`.
    IfPassed {
        places: Vec<String>,
        first: ClaimId,
        grant: GrantMark,
    },
}

/// The deletion of some keys of a line, which can be part of a claim's transaction.
#[derive(Debug)]
pub(crate) struct Removal {
    lock_key: String,
    flag: String,
    keys: Vec<String>,
}

impl Removal {
    pub(crate) fn new(lock_key: &str, keys: Vec<String>) -> Self {
        Self { lock_key: lock_key.to_owned(), flag: flag_key(lock_key), keys }
    }

    /// The operations end with a read of the line, which shows what remains to be deleted.
    pub(crate) fn ops(&self) -> Vec<Op<'_>> {
        let deletions = self.keys.iter().take(MAX_DELETIONS).map(|key| Op::new("delete", key));
        deletions.chain([Op::new("get-tree", &self.flag)]).collect()
    }

    /// The deletion of the keys that did not fit, and of a flag that two waiters have left to each other.
    pub(crate) fn rest(&self, results: &[Entry]) -> Option<Self> {
        let keys = Line::of(&self.lock_key, results).remains_of(&self.keys);
        (!keys.is_empty()).then(|| Self::new(&self.lock_key, keys))
    }
}

impl Places {
    pub(crate) fn new(client: &Client) -> Arc<Self> {
        let client = client.with_limit(MAX_CONCURRENT_RELEASES);
        Arc::new(Self {
            client,
            own: Mutex::default(),
            names: Arc::default(),
            refused_until: Mutex::default(),
        })
    }

    pub(crate) fn len(&self) -> usize {
        locked(&self.own).len()
    }

    pub(crate) fn are_allowed(&self) -> bool {
        locked(&self.refused_until).is_none_or(|until| clock::now() >= until)
    }

    /// Records that the ACL token was denied a key of a line.
    pub(crate) fn refused(&self, error: &Error) {
        tracing::debug!(%error, "waiting for mutexes without the advisory queue");
        *locked(&self.refused_until) = Some(clock::now().plus(REFUSAL_LASTS));
    }

    /// Starts to write a place and the flag, which a read at the index `seen` did not show. Returns a receiver of the
    /// lock's keys after the write, or `None` if an earlier write is under way or newer than that read.
    pub(crate) fn write(
        self: &Arc<Self>,
        lock_key: &str,
        rank: Rank,
        seen: u64,
    ) -> Option<oneshot::Receiver<Vec<Entry>>> {
        let new = || Arc::new(OwnPlace::new(lock_key, &self.names));
        let place =
            self.are_allowed().then(|| locked(&self.own).entry(rank.id).or_insert_with(new).clone())?;
        let mut writes = place.writes.clone().try_lock_owned().ok()?;
        if writes.index > seen || place.is_leaving.load(Ordering::Relaxed) {
            return None;
        }
        let (places, (sender, receiver)) = (self.clone(), oneshot::channel());
        spawn_boxed(&self.client.runtime, async move {
            let flag = flag_key(&place.lock_key);
            let ops =
                [rank.write_to(&place.key), Op::new("set", &flag), Op::new("get-tree", &place.lock_key)];
            match places.send(&ops).await {
                Ok(mut entries) => {
                    let written = entries.drain(..entries.len().min(2));
                    writes.index = written.map(|entry| entry.modify_index).max().unwrap_or_default();
                    drop(writes);
                    drop(sender.send(entries));
                }
                Err(error) => writes.has_unanswered |= error.is_transient(),
            }
        });
        Some(receiver)
    }

    /// The key of a claim's place, if deleting it once leaves nothing behind.
    pub(crate) fn settled_key(&self, claim: ClaimId) -> Option<String> {
        let place = locked(&self.own).get(&claim).cloned()?;
        let is_settled = place.writes.try_lock().is_ok_and(|writes| !writes.has_unanswered);
        is_settled.then(|| place.key.clone())
    }

    /// Forgets the claim's place if the committed `removal` has deleted it.
    pub(crate) fn removed_by(&self, claim: ClaimId, removal: &Removal) {
        if self.settled_key(claim).is_some_and(|key| removal.keys.first() == Some(&key)) {
            locked(&self.own).remove(&claim);
        }
    }

    /// Starts to delete the claim's place, if it has one.
    pub(crate) fn leave(self: &Arc<Self>, claim: ClaimId) {
        self.leave_with(claim, Overdue::None);
    }

    /// Like [`leave`](Self::leave), but also deletes the overdue places of others.
    pub(crate) fn leave_with(self: &Arc<Self>, claim: ClaimId, overdue: Overdue) {
        let Some(place) = locked(&self.own).get(&claim).cloned() else { return };
        if place.is_leaving.swap(true, Ordering::Relaxed) {
            return;
        }
        let places = self.clone();
        spawn_boxed(&self.client.runtime, async move {
            let removal = |others| Removal::new(&place.lock_key, [vec![place.key.clone()], others].concat());
            let has_unanswered = place.writes.lock().await.has_unanswered;
            let others = places.confirm(overdue, &place).await;
            let mut is_gone = places.remove(removal(others)).await && !has_unanswered;
            locked(&places.own).remove(&claim);
            place.left.close();
            for _ in 0..MAX_REPEATED_DELETIONS {
                if is_gone {
                    break;
                }
                clock::sleep(DELETE_AGAIN_AFTER).await;
                is_gone = places.remove(removal(Vec::new())).await;
            }
        });
    }

    /// Returns the places that are overdue. A request to find that out also deletes the `own` place.
    async fn confirm(&self, overdue: Overdue, own: &OwnPlace) -> Vec<String> {
        match overdue {
            Overdue::None => Vec::new(),
            Overdue::Places(places) => places,
            Overdue::IfPassed { places, first, grant } => {
                let ops = [Op::new("delete", &own.key), Op::new("get-tree", &own.lock_key)];
                let Ok(entries) = self.send(&ops).await else { return Vec::new() };
                let has_new_grant =
                    entries.iter().any(|it| it.key == own.lock_key && GrantMark::of(it).follows(grant));
                let is_still_first = Line::of(&own.lock_key, &entries).first() == Some(first);
                if has_new_grant && is_still_first { places } else { Vec::new() }
            }
        }
    }

    /// Like [`leave`](Self::leave), but waits for the first deletion, because the process may be about to exit.
    pub(crate) async fn left(self: &Arc<Self>, claim: ClaimId) {
        self.leave(claim);
        let Some(place) = locked(&self.own).get(&claim).cloned() else { return };
        drop(place.left.acquire().await);
    }

    /// Deletes keys of a line. Returns false if that is worth repeating.
    pub(crate) async fn remove(&self, mut removal: Removal) -> bool {
        // The last round is for a flag that the others have shown to be unused.
        for _ in 0..=removal.keys.len().div_ceil(MAX_DELETIONS) {
            match self.send(&removal.ops()).await.map(|results| removal.rest(&results)) {
                Ok(Some(rest)) => removal = rest,
                Ok(None) => break,
                Err(error) => return !error.is_transient(),
            }
        }
        true
    }

    async fn send(&self, ops: &[Op<'_>]) -> Result<Vec<Entry>> {
        match self.client.write(ops, self.client.timeout).await {
            Ok(Txn::Done(entries)) => Ok(entries),
            Ok(Txn::Conflict(_)) => Err(Error::rejected("Consul refused to change the advisory queue")),
            Err(error) => {
                if lacks_permission(&error) {
                    self.refused(&error);
                } else {
                    tracing::debug!(%error, "could not change an advisory queue in Consul");
                }
                Err(error)
            }
        }
    }
}

impl OwnPlace {
    fn new(lock_key: &str, names: &Arc<Mutex<Names>>) -> Self {
        Self {
            lock_key: lock_key.to_owned(),
            key: locked(names).reserve(lock_key),
            names: names.clone(),
            writes: Arc::default(),
            is_leaving: AtomicBool::new(false),
            left: Semaphore::new(0),
        }
    }
}

impl Drop for OwnPlace {
    fn drop(&mut self) {
        locked(&self.names).in_use.remove(&self.key);
    }
}
