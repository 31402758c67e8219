//! The local state of each submitted claim: its key and its lease.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::keys::{self, Keyspace};
use super::leases::{Lease, seconds};
use super::queue::{Ahead, Queues, Shared};
use super::watches::Watch;
use crate::clock::{self, Instant};
use crate::types::{Binding, Claim, ClaimId, Held, Name};

/// A claim tracked by this store.
#[derive(Debug)]
pub(super) struct Entry {
    pub(super) name: Name,
    pub(super) id: ClaimId,
    /// The value of the claim's key.
    pub(super) value: Vec<u8>,
    state: Mutex<State>,
    /// The number of tasks waiting for the grant.
    watchers: AtomicUsize,
}

#[derive(Clone, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub(super) struct State {
    /// The lease that the key is named after.
    pub(super) named: Option<Arc<Lease>>,
    /// The lease that the key is attached to. Differs from `named` once the key has moved.
    pub(super) lease: Option<Arc<Lease>>,
    /// The targets of unanswered moves. The key may be attached to any of them instead.
    pub(super) moves: Vec<Arc<Lease>>,
    /// The key's create revision, once known.
    pub(super) created: Option<i64>,
    /// The create revision of the key that was seen at the head of the queue.
    pub(super) granted: Option<i64>,
    /// The keys known to be ahead, while the claim waits.
    pub(super) ahead: Option<Ahead>,
    /// The watch on the preceding key, and when to poll next. It survives cancellation of the wait.
    pub(super) watching: Option<(Arc<Watch>, Instant)>,
    /// Whether the claim joined behind more keys than [`Ahead`] tracks.
    pub(super) was_far: bool,
    pub(super) queue: Option<Arc<Shared>>,
    /// Whether the claim has written, or is about to write, the [`Keyspace::holder`] hint.
    pub(super) is_published: bool,
    /// The claim's [`Keyspace::wait`] key, and the create revision that it refers to.
    pub(super) announced: Option<(Vec<u8>, i64)>,
    /// Whether a request went unanswered, so the key may exist or appear later.
    pub(super) is_unsure: bool,
    /// When the claim expires, even if other claims keep its lease alive.
    pub(super) until: Instant,
    /// The claim has expired and its key is being deleted. It must not be granted or renewed.
    pub(super) is_ended: bool,
}

impl Entry {
    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The claim's key, once it has one.
    pub(super) fn key(&self, keyspace: &Keyspace) -> Option<Vec<u8>> {
        let named = self.state().named.as_ref().map(|lease| lease.id);
        named.map(|lease| keyspace.key(&self.name, lease))
    }

    pub(super) fn queue(&self, queues: &Queues) -> Arc<Shared> {
        self.state().queue.get_or_insert_with(|| queues.of(&self.name)).clone()
    }

    pub(super) fn lease(&self) -> Option<Arc<Lease>> {
        self.state().lease.clone()
    }

    /// Starts over with a new key, named after `lease` and attached to it.
    pub(super) fn settle(&self, lease: &Arc<Lease>) {
        let mut state = self.state();
        let old = state.named.replace(lease.clone());
        state.lease = Some(lease.clone());
        state.begin_anew();
        drop(state);
        if let Some(old) = old {
            old.leave(&self.name);
        }
    }

    /// Starts over on `lease` with the same key, which has been deleted or was never created.
    pub(super) fn rests_anew(&self, lease: &Arc<Lease>) {
        let mut state = self.state();
        state.begin_anew();
        let mut left = std::mem::take(&mut state.moves);
        left.extend(state.lease.replace(lease.clone()));
        let named = state.named.clone();
        drop(state);
        // The name stays reserved on the lease that the key is named after.
        for old in left.iter().filter(|old| named.as_ref().is_none_or(|named| named.id != old.id)) {
            old.leave(&self.name);
        }
    }

    /// Whether a key found on `lease` was created by an earlier, unanswered request with an abandoned lease.
    pub(super) fn is_stale(&self, lease: i64) -> bool {
        let state = self.state();
        state.created.is_none() && state.lease.as_ref().is_some_and(|own| own.id != lease)
    }

    /// Records that the key has moved from `old` to `to`. Returns the dedicated leases that are now unused.
    pub(super) fn has_moved(&self, old: &Arc<Lease>, to: &Arc<Lease>) -> Vec<Arc<Lease>> {
        let mut state = self.state();
        if !state.lease.as_ref().is_some_and(|lease| Arc::ptr_eq(lease, old)) {
            // Another task has already recorded the move.
            return Vec::new();
        }
        // The key has been modified, so the other pending moves can no longer succeed.
        let (mut to, mut void) = (to.clone(), std::mem::take(&mut state.moves));
        if let Some(at) = void.iter().position(|lease| lease.id == to.id) {
            to = void.swap_remove(at);
        }
        state.lease = Some(to);
        let is_named = state.named.as_ref().is_some_and(|named| Arc::ptr_eq(named, old));
        drop(state);
        if is_named {
            old.moves_off(&self.name);
        } else {
            old.leave(&self.name);
        }
        for lease in &void {
            lease.leave(&self.name);
        }
        void.push(old.clone());
        void.retain(|lease| !lease.is_shared);
        void
    }

    /// Records that the key can no longer move to `lease`.
    pub(super) fn gives_up_move(&self, lease: &Lease) {
        self.state().moves.retain(|other| other.id != lease.id);
        lease.leave(&self.name);
    }

    pub(super) fn is_watched(&self) -> bool {
        self.watchers.load(Ordering::Acquire) > 0
    }

    /// Marks the claim expired if it is overdue on a shared lease, where the server will not expire it. No
    /// renewal succeeds afterwards. Returns whether the claim is expired.
    pub(super) fn has_passed(&self, now: Instant) -> bool {
        let mut state = self.state();
        if !self.is_watched()
            && state.until <= now
            && state.lease.as_ref().is_some_and(|lease| lease.is_shared)
        {
            state.is_ended = true;
        }
        state.is_ended
    }

    /// Whether the lease, and with it the key, had expired at `then`.
    pub(super) fn has_lapsed(&self, then: Instant) -> bool {
        let state = self.state();
        let is_over = match &state.lease {
            Some(lease) => lease.was_over(then),
            None => state.until <= then,
        };
        is_over && !self.is_watched()
    }

    /// The argument for releasing this claim.
    pub(super) fn as_held(&self) -> Held {
        let state = self.state();
        Held {
            name: self.name.clone(),
            id: self.id,
            token: state.created.map(keys::token),
            extend: None,
            binding: Binding::Process,
            session: 0,
            suspect: state.is_unsure,
            waiting: true,
        }
    }

    /// Extends the claim to at least `until`. Returns false if it has already expired.
    pub(super) fn is_heard(&self, until: Instant) -> bool {
        let mut state = self.state();
        state.until = state.until.max(until);
        !state.is_ended
    }

    /// Keeps the claim alive until the guard is dropped. Returns `None` if it has expired.
    pub(super) fn watched(self: &Arc<Self>) -> Option<Watched> {
        let state = self.state();
        if state.is_ended {
            return None;
        }
        self.watchers.fetch_add(1, Ordering::AcqRel);
        drop(state);
        Some(Watched(self.clone()))
    }
}

/// Held by a task while it waits for the claim's grant.
#[derive(Debug)]
pub(super) struct Watched(Arc<Entry>);

impl Drop for Watched {
    fn drop(&mut self) {
        let mut state = self.0.state();
        let ttl = state.lease.as_ref().map_or(Duration::ZERO, |lease| lease.ttl());
        state.until = state.until.max(clock::now().plus(ttl));
        self.0.watchers.fetch_sub(1, Ordering::AcqRel);
    }
}

#[derive(Debug, Default)]
pub(super) struct Claims(Mutex<HashMap<ClaimId, Arc<Entry>>>);

impl Claims {
    fn table(&self) -> MutexGuard<'_, HashMap<ClaimId, Arc<Entry>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn note(&self, claim: &Claim) -> Arc<Entry> {
        let new = || {
            let value = keys::value(claim.id, clock::wall().as_micros(), seconds(claim.ttl), &claim.record);
            Entry::new(&claim.name, claim.id, value, State::new(clock::now().plus(claim.ttl)))
        };
        self.table().entry(claim.id).or_insert_with(new).clone()
    }

    /// Starts tracking a claim whose key was found on the server.
    pub(super) fn adopt(
        &self,
        name: &Name,
        id: ClaimId,
        value: Vec<u8>,
        lease: &Arc<Lease>,
        created: i64,
    ) -> Arc<Entry> {
        let mut state = State::new(Instant::FAR);
        (state.lease, state.created) = (Some(lease.clone()), Some(created));
        let entry = Entry::new(name, id, value, state);
        self.table().entry(id).or_insert(entry).clone()
    }

    pub(super) fn get(&self, id: ClaimId) -> Option<Arc<Entry>> {
        self.table().get(&id).cloned()
    }

    /// Forgets a claim whose key is gone. Returns the dedicated leases that are now unused.
    pub(super) fn forget(&self, entry: &Arc<Entry>) -> Vec<Arc<Lease>> {
        {
            let mut table = self.table();
            if table.get(&entry.id).is_some_and(|known| Arc::ptr_eq(known, entry)) {
                table.remove(&entry.id);
            }
        }
        let mut state = entry.state();
        let named = state.named.take();
        let mut leases = std::mem::take(&mut state.moves);
        leases.extend(state.lease.take());
        let _ended = state.watching.take();
        drop(state);
        for lease in named.iter().chain(&leases) {
            lease.leave(&entry.name);
        }
        leases.retain(|lease| !lease.is_shared);
        leases
    }

    pub(super) fn filter(&self, mut wanted: impl FnMut(&Entry) -> bool) -> Vec<Arc<Entry>> {
        self.table().values().filter(|entry| wanted(entry)).cloned().collect()
    }

    pub(super) fn count(&self) -> usize {
        self.table().len()
    }
}

impl Entry {
    fn new(name: &Name, id: ClaimId, value: Vec<u8>, state: State) -> Arc<Self> {
        let (name, state) = (name.clone(), Mutex::new(state));
        Arc::new(Self { name, id, value, state, watchers: AtomicUsize::new(0) })
    }
}

impl State {
    /// Prepares to create the key again, at the back of the queue.
    fn begin_anew(&mut self) {
        (self.created, self.granted, self.ahead, self.watching) = (None, None, None, None);
    }

    /// Whether the key was seen at the head of the queue. It stays there until it is deleted.
    pub(super) fn is_first(&self) -> bool {
        self.created.is_some() && self.granted == self.created
    }

    fn new(until: Instant) -> Self {
        Self {
            named: None,
            lease: None,
            moves: Vec::new(),
            created: None,
            granted: None,
            ahead: None,
            watching: None,
            was_far: false,
            queue: None,
            is_published: false,
            announced: None,
            is_unsure: false,
            until,
            is_ended: false,
        }
    }
}
