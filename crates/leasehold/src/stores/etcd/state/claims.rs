//! The local state of each submitted claim: its key, its leases and its life.

use std::sync::{Arc, Mutex, MutexGuard};
use std::task::Waker;
use std::time::Duration;

use super::attention::{Attention, Response};
use super::leases::{Etcd, Lease, foreign_lease, seconds};
use super::place::Place;
use crate::clock::collections::HashMap;
use crate::clock::host::{self, Branch};
use crate::clock::task::locked;
use crate::clock::{self, Instant};
use crate::stores::common::shared_lease::{Life, ReservedName, Seat, Tenancy, Term};
use crate::stores::etcd::format::keys::{self, Keyspace, Position};
use crate::stores::etcd::format::messages::KeyValue;
use crate::stores::etcd::format::suffix;
use crate::stores::etcd::queue::cache::{QueueCache, Queues};
use crate::stores::etcd::queue::proof::Proof;
use crate::types::{Claim, ClaimId, Mode, Name};

/// A claim tracked by this store.
#[derive(Debug)]
pub(crate) struct Entry {
    pub(crate) name: Name,
    pub(crate) id: ClaimId,
    pub(crate) mode: Mode,
    /// The value of the claim's key.
    pub(crate) value: Vec<u8>,
    progress: Mutex<Progress>,
}

/// The part of an [`Entry`] that changes.
#[derive(Debug)]
pub(crate) struct Progress {
    /// The claim's key, which is `None` until the claim has a lease, and again once the claim is forgotten.
    key: Option<Key>,
    pub(crate) place: Place,
    pub(crate) life: Life,
    /// The tasks that wait for the grant.
    waiters: Vec<Arc<Attention>>,
    pub(crate) queue: Option<Arc<QueueCache>>,
    pub(crate) wait_key: Option<WaitKey>,
}

/// The key that a claim has, or is about to create.
#[derive(Debug)]
struct Key {
    /// A member's slot, or the ID of an exclusive claim's first lease.
    suffix: i64,
    /// The reservation keeps other claims from naming their keys after this claim's first lease, even once
    /// this key has left that lease.
    reserved: Option<ReservedName<Etcd>>,
    tenancy: Tenancy<Etcd>,
    /// The key's latest modification revision that a reply has shown.
    modified: i64,
}

/// A key's lease and the term of that lease, as they were before a request that finds the key. A move never
/// shortens that term.
#[derive(Debug)]
pub(crate) struct Basis {
    pub(crate) lease: Arc<Lease>,
    pub(crate) term: Term,
}

/// The claim's [`Keyspace::wait`] key, which the release deletes.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct WaitKey {
    pub(crate) key: Vec<u8>,
    /// The create revision of the claim's key that the wait key refers to, or `None` if the write failed and
    /// must be repeated.
    pub(crate) created: Option<i64>,
    /// The lease of the wait key. After the claim's key has moved, the next deadlock check attaches the wait
    /// key to the new lease.
    pub(crate) lease: i64,
}

impl Progress {
    fn new(key: Option<Key>, place: Place, life: Life) -> Mutex<Self> {
        Mutex::new(Self { key, place, life, waiters: Vec::new(), queue: None, wait_key: None })
    }

    pub(crate) fn suffix(&self) -> Option<i64> {
        self.key.as_ref().map(|key| key.suffix)
    }

    pub(crate) fn position(&self) -> Option<Position> {
        Some(Position { created: self.place.created()?, suffix: self.suffix()? })
    }

    fn tenancy(&mut self) -> Option<&mut Tenancy<Etcd>> {
        self.key.as_mut().map(|key| &mut key.tenancy)
    }

    pub(crate) fn lease(&self) -> Option<&Arc<Lease>> {
        self.key.as_ref().map(|key| key.tenancy.lease())
    }

    fn leases(&self) -> impl Iterator<Item = &Arc<Lease>> {
        self.key.iter().flat_map(|key| key.tenancy.leases())
    }

    /// Shortens a promise, which counts from `from`, to the known term of each lease that the key may be on.
    pub(crate) fn limit(&self, promise: Duration, from: Instant) -> Duration {
        let terms = self.leases().map(|lease| lease.term()).filter(|term| !term.ttl.is_zero());
        terms.map(|term| term.rest(from)).fold(promise, Duration::min)
    }

    fn key_shown_by(&mut self, seen: &KeyValue) -> Option<&mut Key> {
        self.key.as_mut().filter(|_| self.place.created() == Some(seen.create_revision))
    }

    /// Drops what the claim and its process have cached about the queue, which a restore may have made wrong.
    fn discard_queue(&mut self) {
        if let Some(cache) = self.queue.take() {
            cache.discard();
        }
        if let Some(created) = self.place.created() {
            self.place = Place::Created { created };
        }
    }

    fn extend_by_one_lease(&mut self, now: Instant) {
        self.life.extend(now.plus(self.lease().map_or(Duration::ZERO, |lease| lease.ttl())));
    }

    fn is_waiting(&self) -> bool {
        !self.waiters.is_empty() && self.life != Life::Over
    }
}

impl Entry {
    pub(crate) fn progress(&self) -> MutexGuard<'_, Progress> {
        locked(&self.progress)
    }

    /// What the claim reserves on a shared lease. Two exclusive claims on one lease would have the same key.
    pub(crate) fn reservation(&self) -> Option<&Name> {
        self.mode.is_exclusive().then_some(&self.name)
    }

    /// The claim's key, once it has one.
    pub(crate) fn key(&self, keyspace: &Keyspace) -> Option<Vec<u8>> {
        let suffix = self.progress().suffix()?;
        Some(keyspace.key(&self.name, suffix))
    }

    /// The claim's wait key, if it may have been written.
    pub(crate) fn wait_key(&self) -> Option<Vec<u8>> {
        self.progress().wait_key.as_ref().map(|wait| wait.key.clone())
    }

    /// The key's create revision, once known.
    pub(crate) fn created(&self) -> Option<i64> {
        self.progress().place.created()
    }

    pub(crate) fn lease(&self) -> Option<Arc<Lease>> {
        self.progress().lease().cloned()
    }

    /// The key's lease, and then the targets of its unanswered moves.
    pub(crate) fn leases(&self) -> Vec<Arc<Lease>> {
        self.progress().leases().cloned().collect()
    }

    /// Returns the key's current lease and term. Call this method before sending the request that finds the
    /// key.
    pub(crate) fn basis(&self) -> Option<Basis> {
        self.progress().lease().map(|lease| Basis { lease: lease.clone(), term: lease.term() })
    }

    /// Whether a key's value names this claim. A member's slot follows from its ID, so another process may have
    /// created the key for the same claim.
    pub(crate) fn is_named_by(&self, kv: &KeyValue) -> bool {
        if self.mode.is_exclusive() {
            keys::claim_in(&kv.value) == Some(self.id)
        } else {
            kv.value == self.value
        }
    }

    /// Whether `lease` is the one that the key had `before` a request, or one to which this store has moved the key
    /// since, or is moving it.
    pub(crate) fn is_own_lease(&self, before: i64, lease: i64) -> bool {
        before == lease || self.progress().leases().any(|it| it.id == lease && !it.is_foreign)
    }

    /// Whether a key that was read after `basis` was taken is the claim's own, on its own lease.
    pub(crate) fn owns(&self, basis: &Basis, kv: &KeyValue) -> bool {
        self.created() == Some(kv.create_revision)
            && self.is_named_by(kv)
            && self.is_own_lease(basis.lease.id, kv.lease)
    }

    /// Makes the claim a holder. `basis` must have been taken before the request that gave the proof.
    ///
    /// Returns `None` if the key belongs to another claim or is on a lease that the claim has left, or if the claim's life is over.
    pub(crate) fn accept(&self, proof: &Proof, basis: &Basis) -> Option<()> {
        if !self.owns(basis, proof.key()) {
            return None;
        }
        let mut progress = self.progress();
        // This store may revoke a lease that the key has left, although a restore has put the key back on it.
        if progress.leases().all(|lease| lease.id != proof.key().lease) {
            return None;
        }
        progress.life.extend(basis.term.end())?;
        progress.place.hold(proof);
        Some(())
    }

    pub(crate) fn queue(&self, queues: &Queues) -> Arc<QueueCache> {
        self.progress().queue.get_or_insert_with(|| queues.of(&self.name)).clone()
    }

    /// Drops the cached queue. Call this method when the server has contradicted the cache.
    pub(crate) fn discard_queue(&self) {
        self.progress().discard_queue();
    }

    /// Records that the claim's key has been deleted.
    pub(crate) fn lose_place(&self) {
        drop(self.start_over());
    }

    /// Prepares to create the key again, at the back of the queue.
    fn start_over(&self) -> MutexGuard<'_, Progress> {
        let mut progress = self.progress();
        progress.place = Place::Unknown;
        progress
    }

    /// Starts over with a new key on the seat's lease.
    pub(crate) fn use_new_key(&self, mut seat: Seat<Etcd>) {
        let suffix = suffix::for_member(self.mode, self.id).unwrap_or(seat.id);
        let reserved = seat.take_name();
        self.start_over().key = Some(Key { suffix, reserved, tenancy: Tenancy::new(seat), modified: 0 });
    }

    /// Starts over on another lease with the same key, which has been deleted or was never created.
    pub(crate) fn reuse_key(&self, seat: Seat<Etcd>) {
        if let Some(key) = &mut self.start_over().key {
            key.tenancy = Tenancy::new(seat);
            key.modified = 0;
        }
    }

    /// Starts over on another lease, because an exclusive claim's key belongs to another claim.
    pub(crate) fn use_other_lease(&self, seat: Seat<Etcd>) {
        let reserved = self.progress().key.as_mut().and_then(|key| key.reserved.take());
        if let Some(reserved) = reserved {
            reserved.abandon();
        }
        self.use_new_key(seat);
    }

    /// Starts over with a random slot, because a member's key belongs to another claim.
    pub(crate) fn use_other_slot(&self) {
        debug_assert!(!self.mode.is_exclusive(), "only a member has a slot");
        if let Some(key) = &mut self.start_over().key {
            key.suffix = suffix::for_member(self.mode, clock::claim_id()).unwrap_or(key.suffix);
        }
    }

    /// Records a key that no earlier reply has shown. Returns false if it is on a lease which the claim has abandoned
    /// since the request that created it.
    pub(crate) fn accept_new_key(&self, found: &KeyValue) -> bool {
        let mut progress = self.start_over();
        progress.discard_queue();
        if let Some(key) = &mut progress.key {
            if key.tenancy.lease().id != found.lease {
                return false;
            }
            key.modified = found.mod_revision;
        }
        progress.place = Place::Created { created: found.create_revision };
        true
    }

    /// Records a reply that shows the key, unless a newer reply has been recorded. Returns the leases that
    /// the key can no longer be on.
    pub(crate) fn observe(&self, seen: &KeyValue) -> Vec<Seat<Etcd>> {
        let mut progress = self.progress();
        let Some(key) = progress.key_shown_by(seen).filter(|key| key.modified < seen.mod_revision) else {
            return Vec::new();
        };
        key.modified = seen.mod_revision;
        // Every move so far is conditional on an earlier revision, so none of them can still take effect.
        if key.tenancy.lease().id == seen.lease {
            return key.tenancy.cancel_moves();
        }
        let (left, mut void) = key.tenancy.moved_to(&seen.lease, || Seat::new(foreign_lease(seen.lease)));
        void.push(left);
        void
    }

    /// Records a move that is conditional on the key being as `seen`. Returns false if it has changed since.
    pub(crate) fn begin_move(&self, seen: &KeyValue, target: Seat<Etcd>) -> bool {
        let mut progress = self.progress();
        let Some(key) = progress.key_shown_by(seen).filter(|key| key.modified == seen.mod_revision) else {
            return false;
        };
        if key.tenancy.leases().all(|lease| lease.id != target.id) {
            key.tenancy.begin_move(target);
        }
        true
    }

    pub(crate) fn cancel_move(&self, target: &Lease) {
        if let Some(tenancy) = self.progress().tenancy() {
            tenancy.cancel_move(target);
        }
    }

    /// Extends the claim to at least `until`. Returns its new end, or `None` if its life is over.
    pub(crate) fn extend(&self, until: Instant) -> Option<Instant> {
        self.progress().life.extend(until)
    }

    pub(crate) fn is_waiting(&self) -> bool {
        self.progress().is_waiting()
    }

    /// Ends the claim's life if it is overdue and the server will not expire it: its lease is shared, or is
    /// kept alive for a waiter that is no longer polled. Returns whether its life is over.
    pub(crate) fn expire_if_overdue(&self, now: Instant) -> bool {
        let mut progress = self.progress();
        let mut is_attended = false;
        for at in 0..progress.waiters.len() {
            let response = progress.waiters[at].check();
            if response == Response::Woken {
                progress.extend_by_one_lease(now);
            }
            is_attended |= response != Response::Overdue;
        }
        let is_kept_alive = progress.is_waiting() || progress.lease().is_some_and(|lease| lease.is_shared);
        if is_kept_alive && !is_attended && progress.life.ends_by(now) {
            host::reached(if progress.is_waiting() { Branch::EtcdUnpolledWaiter } else { Branch::EtcdReap });
            progress.life = Life::Over;
        }
        progress.life == Life::Over
    }

    /// Whether the lease, and with it the key, had expired at `then`.
    pub(crate) fn had_expired_at(&self, then: Instant) -> bool {
        let progress = self.progress();
        let has_expired = match progress.lease() {
            Some(lease) => lease.had_expired_at(then),
            None => progress.life.ends_by(then),
        };
        has_expired && !progress.is_waiting()
    }

    /// Keeps the claim alive while the guard exists and its task is polled. Returns `None` if its life is over.
    pub(crate) fn start_waiting(self: &Arc<Self>) -> Option<WaitGuard> {
        let (attention, mut progress) = (Arc::<Attention>::default(), self.progress());
        if progress.life == Life::Over {
            return None;
        }
        progress.waiters.push(attention.clone());
        drop(progress);
        Some(WaitGuard { entry: self.clone(), attention })
    }
}

/// Held by a task while it waits for the claim's grant.
#[derive(Debug)]
pub(crate) struct WaitGuard {
    entry: Arc<Entry>,
    attention: Arc<Attention>,
}

impl WaitGuard {
    /// Records a poll by `task`. Returns the waker to wait with, or `None` if the poll comes too late.
    pub(crate) fn polled(&self, task: &Waker) -> Option<Waker> {
        let is_too_late = self.attention.polled(task) && self.entry.progress().life == Life::Over;
        (!is_too_late).then(|| self.attention.clone().into())
    }
}

impl Drop for WaitGuard {
    fn drop(&mut self) {
        let mut progress = self.entry.progress();
        progress.extend_by_one_lease(clock::now());
        progress.waiters.retain(|other| !Arc::ptr_eq(other, &self.attention));
    }
}

#[derive(Debug, Default)]
pub(crate) struct Claims(Mutex<HashMap<ClaimId, Arc<Entry>>>);

impl Claims {
    pub(crate) fn get_or_insert(&self, claim: &Claim) -> Arc<Entry> {
        let new = || {
            let value = keys::value(claim.id, clock::wall().as_micros(), seconds(claim.ttl), &claim.record);
            let progress = Progress::new(None, Place::Unknown, Life::Until(clock::now().plus(claim.ttl)));
            Arc::new(Entry { name: claim.name.clone(), id: claim.id, mode: claim.mode, value, progress })
        };
        locked(&self.0).entry(claim.id).or_insert_with(new).clone()
    }

    /// Starts tracking a claim whose key was created by another store or taken over by a revocation.
    pub(crate) fn adopt(&self, name: &Name, id: ClaimId, found: KeyValue, lease: Arc<Lease>) -> Arc<Entry> {
        let (tenancy, modified) = (Tenancy::new(Seat::new(lease)), found.mod_revision);
        let key = keys::suffix_of(&found.key).map(|suffix| Key { suffix, reserved: None, tenancy, modified });
        let progress = Progress::new(key, Place::Created { created: found.create_revision }, Life::UNLIMITED);
        let entry =
            Entry { name: name.clone(), id, mode: keys::mode_of(&found.key), value: found.value, progress };
        locked(&self.0).entry(id).or_insert_with(|| Arc::new(entry)).clone()
    }

    pub(crate) fn get(&self, name: &Name, id: ClaimId) -> Option<Arc<Entry>> {
        locked(&self.0).get(&id).filter(|entry| entry.name == *name).cloned()
    }

    pub(crate) fn contains(&self, entry: &Arc<Entry>) -> bool {
        locked(&self.0).get(&entry.id).is_some_and(|known| Arc::ptr_eq(known, entry))
    }

    /// Forgets a claim whose key is gone. Returns its leases, if it has any.
    pub(crate) fn forget(&self, entry: &Arc<Entry>) -> Option<Tenancy<Etcd>> {
        {
            let mut table = locked(&self.0);
            if table.get(&entry.id).is_some_and(|known| Arc::ptr_eq(known, entry)) {
                table.remove(&entry.id);
            }
        }
        let mut progress = entry.progress();
        progress.place.forget_blockers();
        progress.key.take().map(|key| key.tenancy)
    }

    pub(crate) fn filter(&self, mut wanted: impl FnMut(&Entry) -> bool) -> Vec<Arc<Entry>> {
        locked(&self.0).values().filter(|entry| wanted(entry)).cloned().collect()
    }

    pub(crate) fn count(&self) -> usize {
        locked(&self.0).len()
    }
}
