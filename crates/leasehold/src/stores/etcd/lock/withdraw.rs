//! Leaving the queue, unless the claim holds the lock.
//!
//! The deletion is conditional on older keys that block the claim. Keys join only at the back, so once the
//! claim holds the lock, that condition is false for good, however late the request arrives. A key that is
//! kept is granted only by a proof. A proof takes an expensive search of the queue, which the many waiters
//! that merely time out must avoid.

use std::sync::Arc;

use super::waiting::hand_off;
use crate::clock::task::locked;
use crate::clock::{self, Instant};
use crate::store::Woken;
use crate::stores::etcd::EtcdStore;
use crate::stores::etcd::format::keys::Position;
use crate::stores::etcd::format::messages::{Compare, RangeRequest, RequestOp, TxnRequest};
use crate::stores::etcd::queue::holders::obstacles;
use crate::stores::etcd::queue::proof::{Evidence, Proof};
use crate::stores::etcd::queue::snapshot::{Ahead, Queue};
use crate::stores::etcd::state::claims::{Basis, Entry};
use crate::types::{Error, Grant, Held, Mode, Result, Withdrawal};

/// How many older keys a member's transaction compares, and reads. etcd accepts 128 operations along a nested path.
const MAX_KEYS: usize = 48;
/// The limit on older keys that are read one by one, over several transactions, instead of with the whole
/// queue.
const MAX_KNOWN: usize = 4 * MAX_KEYS;

/// If a member is behind at most this many known keys and its key is kept, it probably holds the lock, so the
/// branch that keeps the key searches the queue. A member behind more keys usually has an outdated copy of
/// the queue, and still waits.
const FEW_KEYS: usize = MAX_KEYS / 2;

/// Which older keys a transaction reads.
#[derive(Clone, Copy)]
struct Reads<'a> {
    keys: &'a [Position],
    /// Whether every branch that keeps the claim's key searches the queue for its rivals.
    has_search: bool,
}

/// What a transaction has found.
enum Outcome {
    Deleted,
    Holds(Proof),
    /// The key still exists, but has no proof. The queue has the keys that were read.
    Kept(Arc<Queue>),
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
    pub(crate) async fn withdraw_claim(&self, held: &Held) -> Result<Withdrawal> {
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
    /// Withdraws the claim, or grants it if it holds the lock. Returns `None` if the claim has lost its key,
    /// and needs a release to clean up whatever else it has.
    async fn run(&self) -> Result<Option<Withdrawal>> {
        let Self { store, entry, .. } = *self;
        let Some(basis) = entry.basis() else { return Ok(None) };
        let started = clock::now();
        let outcome = if entry.mode.is_exclusive() {
            self.leave_as_exclusive().await?
        } else {
            self.leave_as_member(&basis).await?
        };
        let proof = match outcome {
            Outcome::Holds(proof) => proof,
            Outcome::Deleted => {
                store.forget(entry);
                return Ok(Some(Withdrawal::Left));
            }
            Outcome::Kept(_) | Outcome::Missing => return Ok(None),
        };
        let Some(Woken::Granted { grant, .. }) = hand_off(entry, &proof, &basis) else {
            return Err(Error::spent_claim());
        };
        let ttl = entry.progress().limit(basis.term.rest(started), started);
        Ok(Some(Withdrawal::Granted(Grant { ttl, ..grant })))
    }

    /// Deletes the claim's key if an older key exists. The server searches the queue only if all the known
    /// older keys are gone.
    async fn leave_as_exclusive(&self) -> Result<Outcome> {
        let Self { store, entry, own, .. } = *self;
        let mut ahead = entry.progress().place.ahead();
        loop {
            let unless_first = if ahead.as_ref().is_some_and(Ahead::is_complete) {
                self.search()
            } else {
                // This condition is itself the search: if it holds, the claim has no rival to read.
                let is_first = Compare::none_created_before(store.keyspace.span(&entry.name), own.created);
                vec![RequestOp::branch(vec![is_first], Vec::new(), self.deletion())]
            };
            let known: Vec<_> = ahead.iter().flat_map(Ahead::known).collect();
            let deletion = RequestOp::branch(self.are_gone(&known), unless_first, self.deletion());
            let outcome = self.send(vec![deletion], Reads { keys: &[], has_search: true }).await?;
            let Outcome::Kept(queue) = &outcome else { return Ok(outcome) };
            // A restore has brought back older keys.
            ahead = Some(queue.ahead_of(own.created));
        }
    }

    /// Deletes the key unless it holds the lock.
    ///
    /// etcd cannot make a write depend on a count, so the key may be kept although the claim still waits. The
    /// claim then tries again with the keys that it has read. The loop ends, because each further attempt
    /// follows the deletion of an older key.
    async fn leave_as_member(&self, basis: &Basis) -> Result<Outcome> {
        let Self { store, entry, own, .. } = *self;
        entry.queue(&store.queues).record_timeout();
        let (mut older, mut is_complete) = self.known_keys();
        let mut is_confirmed = false;
        loop {
            let is_near = is_complete && older.len() <= FEW_KEYS;
            let if_kept = || if is_near { self.search() } else { Vec::new() };
            let unless_gone =
                |deletion, set: Vec<_>| vec![RequestOp::branch(self.are_gone(&set), if_kept(), deletion)];
            let deletion = match obstacles(entry.mode, &older, MAX_KEYS) {
                Some(sets) => sets.into_iter().fold(self.deletion(), unless_gone),
                // There are too many holders to compare, so delete the key regardless of them. Among so many
                // holders, a permit that is passed on unused costs little.
                None if is_confirmed => self.deletion(),
                None => Vec::new(),
            };
            let (request, reads, unread) = if deletion.is_empty() {
                // The search is nested, so that the read of the claim's own key comes first in the reply.
                let search = RequestOp::branch(Vec::new(), self.search(), Vec::new());
                (vec![search], Reads { keys: &[], has_search: true }, Some(&[][..]))
            } else if is_complete {
                let (keys, unread) = older.split_at(older.len().min(MAX_KEYS));
                (deletion, Reads { keys, has_search: is_near }, Some(unread))
            } else {
                // First see whether the deletion succeeds.
                (deletion, Reads { keys: &[], has_search: false }, None)
            };
            let outcome = self.send(request, reads).await?;
            let Outcome::Kept(queue) = &outcome else { return Ok(outcome) };
            is_confirmed = unread.is_some_and(<[Position]>::is_empty);
            if is_confirmed && queue.holds(own) {
                if let Some(proof) = store.prove(entry, own, basis).await? {
                    return Ok(Outcome::Holds(proof));
                }
                // The next attempt finds either the keys that a restore has brought back, or that the claim's
                // own key is gone.
                (older, is_confirmed) = (Vec::new(), false);
                continue;
            }
            // If none of the keys that the transaction has read is gone, reading them again would show
            // nothing new.
            let found = queue.before(own.created);
            let unread = unread.filter(|_| is_confirmed || found.len() < MAX_KEYS);
            is_complete = unread.is_some();
            older = unread.map_or_default(|unread| [found, unread].concat());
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

    /// Applies a transaction's reads to this process's copy of the queue, which gets no events while the
    /// process's waiters are far from the head.
    fn share(&self, asked: &[Position], has_searched: bool, found: &[Position]) {
        let live = self.entry.queue(&self.store.queues).live();
        let mut live = locked(&live);
        let is_rival = |key: &Position| (self.entry.mode, key.mode()) != (Mode::Shared, Mode::Shared);
        let mut asked = asked.to_vec();
        if has_searched {
            asked.extend(live.before(self.own).filter(is_rival));
        }
        live.apply_read(&asked, found);
    }

    /// Runs `deletion` if the key is still the claim's. Then reads that key, and the older ones.
    async fn send(&self, deletion: Vec<RequestOp>, reads: Reads<'_>) -> Result<Outcome> {
        let Self { store, entry, own, deadline } = *self;
        let key = self.key();
        let compare = vec![Compare::has_value(&key, &entry.value), Compare::created_at(&key, own.created)];
        let mut success = deletion;
        success.push(RangeRequest::one(&key).into());
        success.extend(store.key_reads(&entry.name, reads.keys));
        let reply =
            store.client.write(TxnRequest { compare, success, failure: Vec::new() }, deadline).await?;
        if !reply.succeeded {
            return Ok(Outcome::Missing);
        }
        let (revision, keys) = (reply.revision(), reply.into_keys());
        let (proof, queue) = if reads.has_search {
            let evidence = Evidence::new(&store.keyspace, &entry.name, keys, revision);
            (evidence.prove(own), evidence.queue)
        } else {
            (None, Arc::new(Queue::new(&store.keyspace, &entry.name, &keys, revision)))
        };
        let is_kept = queue.contains(own);
        self.share(reads.keys, reads.has_search && is_kept, queue.positions());
        Ok(match proof {
            Some(proof) => Outcome::Holds(proof),
            None if is_kept => Outcome::Kept(queue),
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
