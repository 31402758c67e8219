//! Leaving the queue, unless the claim holds the lock.
//!
//! The deletion is conditional on older keys that block the claim. Keys join only at the back, so once the claim holds
//! the lock, that condition is false for good, however late the request arrives.

use std::sync::Arc;

use super::EtcdStore;
use super::claims::Entry;
use super::holders::{count_holders, obstacles};
use super::keys::Position;
use super::messages::{Compare, RangeRequest, RequestOp, TxnRequest};
use super::queue::{Ahead, Queue};
use super::waiting::hand_off;
use crate::clock::task::locked;
use crate::clock::{self, Instant};
use crate::store::Woken;
use crate::types::{Error, Grant, Held, Result, Withdrawal};

/// How many older keys a member's transaction compares, and reads. etcd accepts 128 operations along a nested path.
const MAX_KEYS: usize = 48;
/// Up to so many older keys are read one by one, over several transactions, instead of with the whole queue.
const MAX_KNOWN: usize = 4 * MAX_KEYS;

/// Which older keys a transaction reads.
#[derive(Clone, Copy)]
enum Older<'a> {
    These(&'a [Position]),
    /// The server must search the whole queue for them.
    All,
}

/// What a transaction has found.
enum Outcome {
    Deleted,
    /// The key still exists, on this lease, behind these keys.
    Kept {
        lease: i64,
        older: Vec<Position>,
    },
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
        let Self { store, entry, own, .. } = *self;
        let Some(basis) = entry.basis() else { return Ok(None) };
        let started = clock::now();
        let outcome = if entry.mode.is_exclusive() {
            self.leave_as_exclusive().await?
        } else {
            self.leave_as_member().await?
        };
        match outcome {
            Outcome::Missing => Ok(None),
            Outcome::Deleted => {
                store.forget(entry);
                Ok(Some(Withdrawal::Left))
            }
            // Another process has moved the key, so the end of its lease is unknown.
            Outcome::Kept { lease, .. } if !entry.is_own_lease(&basis, lease) => Err(Error::spent_claim()),
            Outcome::Kept { lease, .. } => {
                let Woken::Granted { grant, .. } = hand_off(entry, own, lease, basis.term) else {
                    return Err(Error::spent_claim());
                };
                store.write_holder_hint(entry, own, lease);
                let ttl = entry.progress().limit(basis.term.rest(started), started);
                Ok(Some(Withdrawal::Granted(Grant { ttl, ..grant })))
            }
        }
    }

    /// Deletes the key if there is an older one. The server searches the queue only if all the known ones are gone.
    async fn leave_as_exclusive(&self) -> Result<Outcome> {
        let ahead = {
            let place = &self.entry.progress().place;
            place.granted().map_or_else(|| place.ahead().cloned(), |_| Some(Ahead::empty()))
        };
        let mut unless_first = Vec::new();
        if !ahead.as_ref().is_some_and(Ahead::is_complete) {
            let is_first =
                Compare::none_created_before(self.store.keyspace.span(&self.entry.name), self.own.created);
            unless_first.push(RequestOp::branch(vec![is_first], Vec::new(), self.deletion()));
        }
        let are_gone = self.are_gone(ahead.iter().flat_map(Ahead::known));
        self.send(vec![RequestOp::branch(are_gone, unless_first, self.deletion())], Older::These(&[])).await
    }

    /// Deletes the key unless it holds the lock.
    ///
    /// etcd cannot make a write depend on a count, so the key may be kept although it waits. The claim then tries again
    /// with what it has read. That ends, because each further attempt follows the deletion of an older key.
    async fn leave_as_member(&self) -> Result<Outcome> {
        self.entry.queue(&self.store.queues).record_timeout();
        let (mode, (mut older, mut is_complete)) = (self.entry.mode, self.known_keys());
        let mut is_confirmed = false;
        loop {
            let unless_gone =
                |deletion, set: Vec<_>| vec![RequestOp::branch(self.are_gone(set), Vec::new(), deletion)];
            let deletion = match obstacles(mode, &older, MAX_KEYS) {
                Some(sets) => sets.into_iter().fold(self.deletion(), unless_gone),
                // Too many holders to compare. Among so many, a permit that is passed on unused costs little.
                None if is_confirmed => self.deletion(),
                None => Vec::new(),
            };
            let (reads, unread) = if is_complete && older.len() <= MAX_KEYS {
                (Older::These(&older), Some(&[][..]))
            } else if deletion.is_empty() {
                (Older::All, Some(&[][..]))
            } else if is_complete {
                (Older::These(&older[..MAX_KEYS]), Some(&older[MAX_KEYS..]))
            } else {
                // First see whether the deletion succeeds.
                (Older::These(&[]), None)
            };
            let outcome = self.send(deletion, reads).await?;
            let Outcome::Kept { older: found, .. } = &outcome else { return Ok(outcome) };
            is_confirmed = unread.is_some_and(<[Position]>::is_empty);
            if is_confirmed && count_holders(found.iter().map(|key| key.mode()).chain([mode])) > found.len() {
                return Ok(outcome);
            }
            // If none of the keys that it has read is gone, reading them again would show nothing new.
            let unread = unread.filter(|_| is_confirmed || found.len() < MAX_KEYS);
            is_complete = unread.is_some();
            older = unread.map(|unread| [found.as_slice(), unread].concat()).unwrap_or_default();
        }
    }

    /// The oldest keys in this process's copy of the queue, and whether no other key can be ahead of the member.
    fn known_keys(&self) -> (Vec<Position>, bool) {
        let live = self.entry.queue(&self.store.queues).live();
        let live = locked(&live);
        let older: Vec<_> = live.before(self.own).take(MAX_KNOWN).collect();
        let is_complete = live.covers(self.own) && older.len() < MAX_KNOWN;
        (older, is_complete)
    }

    /// Updates that copy, which gets no events while the process's waiters are far from the head.
    fn share(&self, asked: Older<'_>, found: &[Position]) {
        let live = self.entry.queue(&self.store.queues).live();
        let mut live = locked(&live);
        let asked = match asked {
            Older::These(keys) => keys.to_vec(),
            Older::All => live.before(self.own).collect(),
        };
        live.apply_read(&asked, found);
    }

    /// Runs `deletion` if the key is still the claim's. Then reads that key, and the `older` ones.
    async fn send(&self, deletion: Vec<RequestOp>, older: Older<'_>) -> Result<Outcome> {
        let Self { store, entry, own, deadline } = *self;
        let key = self.key(own);
        let compare = vec![Compare::has_value(&key, &entry.value), Compare::created_at(&key, own.created)];
        let reads = match older {
            Older::These(keys) => keys.iter().map(|key| RangeRequest::one(&self.key(*key))).collect(),
            Older::All => {
                vec![RangeRequest::all(store.keyspace.span(&entry.name)).created_up_to(own.created)]
            }
        };
        let reads =
            [RangeRequest::one(&key)].into_iter().chain(reads.into_iter().map(RangeRequest::without_values));
        let success = deletion.into_iter().chain(reads.map(RequestOp::from)).collect();
        let reply =
            store.client.write(TxnRequest { compare, success, failure: Vec::new() }, deadline).await?;
        let revision = reply.revision();
        let mut ranges = reply.into_ranges();
        let Some(found) = ranges.next() else { return Ok(Outcome::Missing) };
        let kvs: Vec<_> = ranges.flat_map(|range| range.kvs).collect();
        let ahead = Queue::new(&store.keyspace, &entry.name, &kvs, revision).before(own.created).to_vec();
        self.share(older, &ahead);
        Ok(found
            .into_first()
            .map_or(Outcome::Deleted, |kept| Outcome::Kept { lease: kept.lease, older: ahead }))
    }

    fn deletion(&self) -> Vec<RequestOp> {
        let keys = [self.key(self.own)].into_iter().chain(self.store.hint_keys(self.entry));
        keys.map(|key| RequestOp::delete(&key)).collect()
    }

    fn are_gone(&self, keys: impl IntoIterator<Item = Position>) -> Vec<Compare> {
        keys.into_iter().map(|key| Compare::is_gone(&self.key(key), key.created)).collect()
    }

    fn key(&self, position: Position) -> Vec<u8> {
        self.store.keyspace.key_at(&self.entry.name, position)
    }
}
