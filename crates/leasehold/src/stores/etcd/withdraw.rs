//! Leaving the queue, unless the claim holds the lock.
//!
//! The deletion is conditional on older keys that block the claim. Keys join only at the back, so once the claim holds
//! the lock, that condition is false for good, however late the request arrives. Every branch that keeps the key
//! searches the queue instead, which gives either the proof or the keys for another attempt.

use std::sync::Arc;

use super::EtcdStore;
use super::claims::Entry;
use super::holders::obstacles;
use super::keys::Position;
use super::messages::{Compare, RangeRequest, RequestOp, TxnRequest};
use super::proof::{Evidence, Proof};
use super::queue::{Ahead, Queue};
use super::waiting::hand_off;
use crate::clock::task::locked;
use crate::clock::{self, Instant};
use crate::store::Woken;
use crate::types::{Error, Grant, Held, Mode, Result, Withdrawal};

/// How many older keys a member's transaction compares, and reads. etcd accepts 128 operations along a nested path.
const MAX_KEYS: usize = 48;
/// A member that knows so many older keys does not read any of them.
const MAX_KNOWN: usize = 4 * MAX_KEYS;

/// What a transaction has found.
enum Outcome {
    Deleted,
    Holds(Proof),
    /// The key was kept because the claim's view was out of date. It still waits behind the keys of this queue.
    Waits(Arc<Queue>),
    /// The key has expired, or was deleted or revoked.
    Missing,
}

/// One call of `withdraw`.
struct Departure<'a> {
    store: &'a EtcdStore,
    entry: &'a Arc<Entry>,
    own: Position,
    deadline: Instant,
}

impl EtcdStore {
    pub(super) async fn withdraw_claim(&self, held: &Held) -> Result<Withdrawal> {
        let entry = self.claims.get(&held.name, held.id);
        let own = entry.as_ref().and_then(|entry| entry.progress().position());
        if let Some((entry, own)) = entry.as_ref().zip(own) {
            let departure = Departure { store: self, entry, own, deadline: self.client.deadline(None) };
            if let Some(withdrawal) = departure.run().await? {
                return Ok(withdrawal);
            }
        }
        self.release_claim(held).await.map(|_| Withdrawal::Left)
    }
}

impl Departure<'_> {
    /// Returns `None` if the claim has lost its key, and needs a release for what else it may have.
    async fn run(&self) -> Result<Option<Withdrawal>> {
        let Self { store, entry, .. } = *self;
        let Some(basis) = entry.basis() else { return Ok(None) };
        let (started, mut searched) = (clock::now(), None);
        // This ends, because each further attempt follows the deletion of an older key.
        let proof = loop {
            let outcome = if entry.mode.is_exclusive() {
                self.leave_as_exclusive(searched.as_deref()).await?
            } else {
                self.leave_as_member(searched.as_deref()).await?
            };
            match outcome {
                Outcome::Missing => return Ok(None),
                Outcome::Deleted => {
                    store.forget(entry);
                    return Ok(Some(Withdrawal::Left));
                }
                Outcome::Waits(queue) => searched = Some(queue),
                Outcome::Holds(proof) => break proof,
            }
        };
        let Some(Woken::Granted { grant, .. }) = hand_off(entry, &proof, &basis) else {
            return Err(Error::spent_claim());
        };
        let ttl = entry.progress().limit(basis.term.rest(started), started);
        Ok(Some(Withdrawal::Granted(Grant { ttl, ..grant })))
    }

    /// Deletes the key if there is an older one. The server searches the queue only if all the known ones are gone.
    async fn leave_as_exclusive(&self, searched: Option<&Queue>) -> Result<Outcome> {
        let Self { store, entry, own, .. } = *self;
        let ahead =
            searched.map(|queue| queue.ahead_of(own.created)).or_else(|| entry.progress().place.ahead());
        let unless_first = if ahead.as_ref().is_some_and(Ahead::is_complete) {
            self.search()
        } else {
            // This condition is itself the search: if it holds, the claim has no rival to read.
            let is_first = Compare::none_created_before(store.keyspace.span(&entry.name), own.created);
            vec![RequestOp::branch(vec![is_first], Vec::new(), self.deletion())]
        };
        let known: Vec<_> = ahead.iter().flat_map(Ahead::known).collect();
        let are_gone = self.are_gone(&known);
        self.send(vec![RequestOp::branch(are_gone, unless_first, self.deletion())], &[]).await
    }

    /// Deletes the key if the older keys that the member knows still block it. etcd cannot make a write depend on a count.
    async fn leave_as_member(&self, searched: Option<&Queue>) -> Result<Outcome> {
        let cache = self.entry.queue(&self.store.queues);
        cache.record_timeout();
        let (older, checked) = match searched {
            Some(queue) => (queue.before(self.own.created).to_vec(), 0),
            None => self.known_keys(),
        };
        let unless_gone =
            |deletion, set: Vec<_>| vec![RequestOp::branch(self.are_gone(&set), self.search(), deletion)];
        let deletion = match obstacles(self.entry.mode, &older, MAX_KEYS) {
            Some(sets) => sets.into_iter().fold(self.deletion(), unless_gone),
            // Too many holders to compare. Among so many, a permit that is passed on unused costs little.
            None if searched.is_some() => self.deletion(),
            // Nested like the other searches, so that the read of the claim's own key comes first in the reply.
            None => vec![RequestOp::branch(Vec::new(), self.search(), Vec::new())],
        };
        self.send(deletion, &older[..checked]).await
    }

    /// The oldest keys in this process's copy of the queue, and how many of them to read again.
    fn known_keys(&self) -> (Vec<Position>, usize) {
        let live = self.entry.queue(&self.store.queues).live();
        let live = locked(&live);
        let older: Vec<_> = live.before(self.own).take(MAX_KNOWN).collect();
        let is_complete = live.covers(self.own) && older.len() < MAX_KNOWN;
        let checked = if is_complete { older.len().min(MAX_KEYS) } else { 0 };
        (older, checked)
    }

    /// Updates that copy, which gets no events while the process's waiters are far from the head.
    fn share(&self, checked: &[Position], has_searched: bool, found: &Queue) {
        let live = self.entry.queue(&self.store.queues).live();
        let mut live = locked(&live);
        let mut asked = checked.to_vec();
        if has_searched {
            let is_rival = |key: &Position| (self.entry.mode, key.mode()) != (Mode::Shared, Mode::Shared);
            asked.extend(live.before(self.own).filter(is_rival));
        }
        live.apply_read(&asked, found.positions());
    }

    /// Runs `deletion` if the key is still the claim's. Then reads that key, and the `checked` ones.
    async fn send(&self, deletion: Vec<RequestOp>, checked: &[Position]) -> Result<Outcome> {
        let Self { store, entry, own, deadline } = *self;
        let key = self.key();
        let compare = vec![Compare::has_value(&key, &entry.value), Compare::created_at(&key, own.created)];
        let mut success = deletion;
        success.push(RangeRequest::one(&key).into());
        success.extend(store.key_reads(&entry.name, checked));
        let reply =
            store.client.write(TxnRequest { compare, success, failure: Vec::new() }, deadline).await?;
        if !reply.succeeded {
            return Ok(Outcome::Missing);
        }
        let revision = reply.revision();
        let evidence = Evidence::new(&store.keyspace, &entry.name, reply.into_keys(), revision);
        let is_kept = evidence.queue.contains(own);
        self.share(checked, is_kept, &evidence.queue);
        Ok(match evidence.prove(own) {
            Some(proof) => Outcome::Holds(proof),
            None if is_kept => Outcome::Waits(evidence.queue),
            None => Outcome::Deleted,
        })
    }

    fn search(&self) -> Vec<RequestOp> {
        self.store.rival_reads(&self.entry.name, self.entry.mode, self.own.created)
    }

    fn deletion(&self) -> Vec<RequestOp> {
        [self.key()].into_iter().chain(self.entry.wait_key()).map(|key| RequestOp::delete(&key)).collect()
    }

    fn are_gone(&self, keys: &[Position]) -> Vec<Compare> {
        self.store.keyspace.are_gone(&self.entry.name, keys)
    }

    fn key(&self) -> Vec<u8> {
        self.store.keyspace.key_at(&self.entry.name, self.own)
    }
}
