//! Builds the transactions that change a group or a queue. This module does no I/O.
//!
//! Two rules make it safe to build a transaction from an outdated snapshot:
//!
//! - A session gets its first member only together with a check-and-set of the document.
//! - A session's members change only together with a check-and-set of its session key.
//!
//! Under these rules, the readers of different processes conflict only when a process starts or stops
//! reading.
//!
//! Indexes repeat in a rebuilt cluster, but the IDs of sessions and claims do not. A change that is not built
//! from a fresh read therefore also requires one of the snapshot's sessions, or the key of one of its
//! members.

use std::collections::BTreeMap;

use super::snapshot::{Document, Snapshot, limit_of};
use crate::clock;
use crate::stores::consul::client::connection::MAX_TXN_OPS;
use crate::stores::consul::format::keys::{
    LOCK_FLAGS, SEMAPHORE_FLAGS, Value, WAITER, contender_key, mark_queue, session_key,
};
use crate::stores::consul::format::messages::{Entry, Op};
use crate::types::Mode;

/// The most permits that one claim can take. Replacing a member must fit in one transaction, and takes two
/// operations per permit plus at most 14 others.
pub(crate) const MAX_PERMITS_PER_CLAIM: usize = (MAX_TXN_OPS - 14) / 2;

/// A claim that becomes a holder.
#[derive(Debug)]
pub(crate) struct NewHolder<'a> {
    /// The lock's key or a member key.
    pub(crate) key: &'a str,
    pub(crate) mode: Mode,
    pub(crate) value: String,
    pub(crate) session: &'a str,
    pub(crate) extra_sessions: Vec<&'a str>,
    pub(crate) tombstone: String,
}

/// The changes that a transaction is to make. The transaction also prunes dead holders, and deletes a
/// document that is no longer needed.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Edit<'a> {
    pub(crate) add: Option<&'a NewHolder<'a>>,
    /// The key of a holder.
    pub(crate) remove: Option<&'a str>,
    /// The key of a waiter.
    pub(crate) dequeue: Option<&'a str>,
    /// A key that must still be on its session. See [`Snapshot::witness`].
    pub(crate) witness: Option<&'a Entry>,
    /// Whether to remove a member without touching the document, so that the removal need not win a race for it.
    /// The document then lists the member's sessions until its next change, which admits nobody too early.
    pub(crate) is_contended: bool,
}

#[derive(Debug, Default)]
struct Step {
    verb: &'static str,
    key: String,
    index: Option<u64>,
    session: Option<String>,
    value: Option<(String, u64)>,
}

/// A transaction that can also be applied to a snapshot.
#[derive(Debug, Default)]
pub(crate) struct Change(Vec<Step>);

impl Change {
    pub(crate) fn of(snapshot: &Snapshot, edit: Edit<'_>) -> Self {
        let mut change = Self::default();
        if let Some(entry) = edit.witness {
            change.require_held(&entry.key, entry.session());
        }
        let waiter = snapshot.queue().rfind(|waiter| Some(&*waiter.key) != edit.dequeue);
        let member = edit.remove.filter(|key| *key != snapshot.key).and_then(|key| snapshot.entry(key));
        let sessions = member.and_then(|entry| snapshot.listed_sessions(entry)).unwrap_or_default();
        let stays_locked = snapshot.locked().is_some() && edit.remove != Some(&*snapshot.key);
        // Only a new holder replaces an orphan, because it must lock the key, which Consul refuses during the
        // lock-delay.
        let stays_orphaned = snapshot.orphaned().is_some() && edit.add.is_none();
        if let Some(new) = edit.add.filter(|new| new.key == snapshot.key) {
            let marked = waiter.and_then(|_| mark_queue(new.value.as_bytes(), 0));
            change.delete(snapshot, new.key);
            change.lock(new.key, new.session, marked.unwrap_or_else(|| new.value.clone()), LOCK_FLAGS);
        } else if stays_locked || stays_orphaned || snapshot.foreign_data().is_some() {
            change.require_unchanged(snapshot, &snapshot.key);
        } else if !(edit.is_contended && member.is_some()) {
            change.update_document(snapshot, edit, &sessions, waiter.map(|waiter| &*waiter.key));
        }
        if let Some(member) = member {
            change.remove_member(snapshot, &member.key, &sessions);
        }
        if let Some(new) = edit.add {
            if new.key != snapshot.key {
                change.add_member(snapshot, new, edit.remove == Some(new.key));
            }
            change.push("check-not-exists", &new.tombstone);
        }
        if let Some(key) = edit.dequeue {
            change.push("delete", key);
        }
        if waiter.is_none() {
            // Read the waiter keys, to find waiters that have not marked the lock yet.
            change.push("get-tree", &format!("{}{WAITER}", snapshot.key));
        }
        change
    }

    /// Adds a waiter. The transaction depends on no other claim, so it cannot lose a race.
    pub(crate) fn enqueue(key: &str, session: &str, value: String, tombstone: &str) -> Self {
        let mut change = Self::default();
        change.lock(key, session, value, LOCK_FLAGS);
        change.push("check-not-exists", tombstone);
        change
    }

    /// Marks the lock's key as having waiters, which fails every write that assumes an empty queue. Returns
    /// `None` if no mark is needed, or if another program wrote the key.
    pub(crate) fn mark(snapshot: &Snapshot) -> Option<Self> {
        if snapshot.is_marked() || snapshot.queue().next().is_none() || snapshot.foreign_data().is_some() {
            return None;
        }
        let mut change = Self::default();
        change.require_unchanged(snapshot, &snapshot.key);
        if let Some(orphan) = snapshot.orphaned() {
            change.push("set", &orphan.key).value = Some((mark_queue(&orphan.value, 0)?, LOCK_FLAGS));
            return Some(change);
        }
        let Some(entry) = snapshot.locked() else { return Some(Self::of(snapshot, Edit::default())) };
        let value = mark_queue(&entry.value, Value::of(entry)?.token(entry).get())?;
        change.lock(&entry.key, entry.session()?, value, LOCK_FLAGS);
        Some(change)
    }

    /// Adds the steps that rewrite, check or delete the document. `leaving` lists the sessions of the removed
    /// member, and `waiter` is the key of any remaining waiter.
    fn update_document(
        &mut self,
        snapshot: &Snapshot,
        edit: Edit<'_>,
        leaving: &[String],
        waiter: Option<&str>,
    ) {
        let (key, old) = (&snapshot.key, snapshot.document.as_ref());
        let staying = snapshot.occupied().filter(|id| !leaving.contains(id) || snapshot.uses(id) > 1);
        let mut holders: BTreeMap<String, bool> = staying.map(|id| (id.clone(), true)).collect();
        if let Some(new) = edit.add {
            holders
                .extend(new.extra_sessions.iter().chain([&new.session]).map(|id| ((*id).to_owned(), true)));
        } else if self.require_any_holder(snapshot, &holders) {
            // That holder will delete the document.
        } else if let Some(entry) = waiter.and_then(|key| snapshot.entry(key)) {
            self.require_held(&entry.key, entry.session());
        } else if holders.is_empty() {
            return self.delete(snapshot, key);
        }
        let limit = match (edit.add, old) {
            (Some(new), _) => limit_of(new.mode),
            (None, Some(old)) => old.limit,
            (None, None) => snapshot.queue().next().map_or(0, |first| limit_of(first.value.mode)),
        };
        let has_queue = waiter.is_some();
        let is_same = old.is_some_and(|old| old.holders == holders && old.has_queue == has_queue);
        if is_same && edit.add.is_none_or(|new| snapshot.uses(new.session) > 0) {
            return self.require_unchanged(snapshot, key);
        }
        let value = serde_json::json!(Document { limit, holders, has_queue, nonce: nonce() }).to_string();
        let write = if let Some(new) = edit.add.filter(|_| snapshot.occupied().next().is_none()) {
            // Recreate the key, because a new create index invalidates leftover member keys. The `lock` step
            // makes the transaction fail during a lock-delay.
            self.delete(snapshot, key);
            self.lock(key, new.session, String::new(), SEMAPHORE_FLAGS);
            let unlock = self.push("unlock", key);
            unlock.session = Some(new.session.to_owned());
            unlock
        } else {
            self.require_unchanged(snapshot, key);
            if old.is_none() {
                // Delete the key first, because `set` would keep the key's session.
                self.push("delete", key);
            }
            self.push("set", key)
        };
        write.value = Some((value, SEMAPHORE_FLAGS));
    }

    /// Requires one of the holders to be alive, so that a holder remains to delete the document later.
    /// Returns false if no live holder is known.
    fn require_any_holder(&mut self, snapshot: &Snapshot, holders: &BTreeMap<String, bool>) -> bool {
        for session in holders.keys() {
            let key = session_key(&snapshot.key, session);
            if snapshot.foreign.contains(session) {
                self.require_held(&contender_key(&snapshot.key, session), Some(session));
                return true;
            } else if snapshot.entry(&key).and_then(Entry::session) == Some(session.as_str()) {
                self.require_held(&key, Some(session));
                return true;
            }
        }
        false
    }

    fn remove_member(&mut self, snapshot: &Snapshot, key: &str, sessions: &[String]) {
        self.delete(snapshot, key);
        // Only the first session can have other members.
        if let Some(first) = sessions.first() {
            self.require_unchanged(snapshot, &session_key(&snapshot.key, first));
        }
        for session in sessions {
            let key = session_key(&snapshot.key, session);
            if snapshot.uses(session) > 1 {
                self.lock(&key, session, nonce(), SEMAPHORE_FLAGS);
            } else {
                self.push("delete", &key);
            }
        }
    }

    fn add_member(&mut self, snapshot: &Snapshot, new: &NewHolder<'_>, is_deleted: bool) {
        if !is_deleted {
            self.delete(snapshot, new.key);
        }
        self.require_unchanged(snapshot, &session_key(&snapshot.key, new.session));
        for session in new.extra_sessions.iter().chain([&new.session]) {
            self.lock(&session_key(&snapshot.key, session), session, nonce(), SEMAPHORE_FLAGS);
        }
        self.lock(new.key, new.session, new.value.clone(), LOCK_FLAGS);
    }

    fn push(&mut self, verb: &'static str, key: &str) -> &mut Step {
        let at = self.0.len();
        self.0.push(Step { verb, key: key.to_owned(), ..Step::default() });
        &mut self.0[at]
    }

    fn require_unchanged(&mut self, snapshot: &Snapshot, key: &str) {
        let index = snapshot.stored(key).map(|entry| entry.modify_index);
        self.push(if index.is_some() { "check-index" } else { "check-not-exists" }, key).index = index;
    }

    fn require_held(&mut self, key: &str, session: Option<&str>) {
        self.push("check-session", key).session = session.map(str::to_owned);
    }

    /// Deletes a key if it exists, provided that it is unchanged.
    fn delete(&mut self, snapshot: &Snapshot, key: &str) {
        self.require_unchanged(snapshot, key);
        if snapshot.stored(key).is_some() {
            self.push("delete", key);
        }
    }

    fn lock(&mut self, key: &str, session: &str, value: String, flags: u64) {
        let step = self.push("lock", key);
        (step.session, step.value) = (Some(session.to_owned()), Some((value, flags)));
    }

    pub(crate) fn ops(&self) -> Vec<Op<'_>> {
        let ops = self.0.iter().map(|step| {
            let mut op = Op::new(step.verb, &step.key);
            if let Some(index) = step.index {
                op = op.at(index);
            }
            if let Some(session) = &step.session {
                op = op.session(session);
            }
            if let Some((value, flags)) = &step.value {
                op = op.with(value, *flags);
            }
            op
        });
        ops.collect()
    }

    pub(crate) fn key_at(&self, op_index: usize) -> Option<&str> {
        self.0.get(op_index).map(|step| &*step.key)
    }

    /// Applies the committed transaction. Returns `None` if `results` do not match it.
    pub(crate) fn apply(&self, results: Vec<Entry>, snapshot: &mut Snapshot) -> Option<()> {
        let mut results = results.into_iter();
        for step in &self.0 {
            match step.verb {
                "check-not-exists" => {}
                "delete" => snapshot.remove(&step.key),
                "get-tree" => results.by_ref().for_each(|entry| snapshot.insert(entry, true)),
                _ => {
                    let mut entry = results.next().filter(|entry| entry.key == step.key)?;
                    // The result of a write omits the value.
                    if let Some((value, _)) = &step.value {
                        entry.value = value.clone().into_bytes();
                        snapshot.insert(entry, false);
                    }
                }
            }
        }
        Some(())
    }
}

fn nonce() -> String {
    clock::claim_id().to_string()
}
