//! The local state of each submitted claim: its key and its lease.

use std::sync::{Arc, Mutex, MutexGuard};
use std::task::Waker;
use std::time::Duration;

use super::attention::{Attention, Response};
use super::keys::{self, Keyspace, Position};
use super::leases::{Lease, seconds};
use super::queue::{Ahead, QueueCache, Queues, Subscription};
use super::suffix;
use super::watches::Watch;
use crate::clock::collections::HashMap;
use crate::clock::host::{self, Branch};
use crate::clock::task::locked;
use crate::clock::{self, Instant};
use crate::stores::lease_pool::SharedLease as _;
use crate::types::{Binding, Claim, ClaimId, Held, Mode, Name};

/// A claim tracked by this store.
#[derive(Debug)]
pub(super) struct Entry {
    pub(super) name: Name,
    pub(super) id: ClaimId,
    pub(super) mode: Mode,
    /// What the claim reserves on a shared lease. An exclusive claim reserves the lock's name, because its key
    /// is named after the lease. A member reserves its own ID, so any number of them share a lease.
    pub(super) reservation: Name,
    /// The value of the claim's key.
    pub(super) value: Vec<u8>,
    state: Mutex<State>,
}

/// How long a claim lasts, even if other claims keep its lease alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Life {
    Until(Instant),
    /// Its key is being deleted. It must not be granted or renewed.
    Over,
}

#[derive(Clone, Debug)]
pub(super) struct State {
    /// The lease that the key is named after.
    pub(super) naming_lease: Option<Arc<Lease>>,
    /// For a member, the suffix that its key has in place of the ID of `naming_lease`.
    member_suffix: Option<i64>,
    /// The lease that the key is attached to. Differs from `naming_lease` once the key has moved.
    pub(super) lease: Option<Arc<Lease>>,
    /// The targets of unanswered moves. The key may be attached to any of them instead.
    pub(super) pending_moves: Vec<Arc<Lease>>,
    /// The key's create revision, once known.
    pub(super) created: Option<i64>,
    /// The create revision of the key that was seen holding the lock.
    pub(super) granted: Option<i64>,
    /// The keys known to be ahead, while an exclusive claim waits.
    pub(super) ahead: Option<Ahead>,
    /// The watch on the preceding key, and when to poll next. It survives cancellation of the wait.
    pub(super) watching: Option<(Arc<Watch>, Instant)>,
    /// Set while a member waits. It survives cancellation of the wait.
    pub(super) subscription: Option<Subscription>,
    /// Whether the claim joined behind more keys than [`Ahead`] tracks.
    pub(super) joined_long_queue: bool,
    pub(super) queue: Option<Arc<QueueCache>>,
    /// Whether the claim has written, or is about to write, the [`Keyspace::holder`] hint.
    pub(super) has_holder_hint: bool,
    /// The claim's [`Keyspace::wait`] key, and the create revision that it refers to.
    pub(super) announced: Option<(Vec<u8>, i64)>,
    pub(super) life: Life,
    /// The tasks that wait for the grant.
    waiters: Vec<Arc<Attention>>,
}

impl State {
    /// Prepares to create the key again, at the back of the queue.
    fn reset_position(&mut self) {
        (self.created, self.granted, self.ahead, self.watching) = (None, None, None, None);
        self.subscription = None;
    }

    /// Records the key's create revision. What was known about an earlier key does not apply to a new one.
    pub(super) fn place_at(&mut self, created: i64) {
        if self.created != Some(created) {
            self.reset_position();
            self.created = Some(created);
        }
    }

    fn extend(&mut self, until: Instant) {
        if let Life::Until(end) = &mut self.life {
            *end = until.max(*end);
        }
    }

    fn extend_by_one_lease(&mut self, now: Instant) {
        self.extend(now.plus(self.lease.as_ref().map_or(Duration::ZERO, |lease| lease.ttl())));
    }

    /// Whether the claim's life has ended by `then`, unless it is extended.
    fn ends_by(&self, then: Instant) -> bool {
        !matches!(self.life, Life::Until(end) if end > then)
    }

    fn is_waiting(&self) -> bool {
        !self.waiters.is_empty() && self.life != Life::Over
    }

    pub(super) fn suffix(&self) -> Option<i64> {
        self.naming_lease.as_ref().map(|lease| self.member_suffix.unwrap_or(lease.id))
    }

    pub(super) fn position(&self) -> Option<Position> {
        Some(Position { created: self.created?, suffix: self.suffix()? })
    }

    /// Whether the key was seen holding the lock. It does so until it is deleted.
    pub(super) fn is_holder(&self) -> bool {
        self.created.is_some() && self.granted == self.created
    }

    fn new(expires_at: Instant) -> Self {
        Self {
            naming_lease: None,
            member_suffix: None,
            lease: None,
            pending_moves: Vec::new(),
            created: None,
            granted: None,
            ahead: None,
            watching: None,
            subscription: None,
            joined_long_queue: false,
            queue: None,
            has_holder_hint: false,
            announced: None,
            life: Life::Until(expires_at),
            waiters: Vec::new(),
        }
    }
}

impl Entry {
    fn new(name: &Name, id: ClaimId, mode: Mode, value: Vec<u8>, state: State) -> Arc<Self> {
        let own = if mode.is_exclusive() { None } else { Name::new(id.to_string()).ok() };
        let reservation = own.unwrap_or_else(|| name.clone());
        let (name, state) = (name.clone(), Mutex::new(state));
        Arc::new(Self { name, id, mode, reservation, value, state })
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        locked(&self.state)
    }

    /// The claim's key, once it has one.
    pub(super) fn key(&self, keyspace: &Keyspace) -> Option<Vec<u8>> {
        let suffix = self.state().suffix()?;
        Some(keyspace.key(&self.name, suffix))
    }

    pub(super) fn queue(&self, queues: &Queues) -> Arc<QueueCache> {
        self.state().queue.get_or_insert_with(|| queues.of(&self.name)).clone()
    }

    pub(super) fn lease(&self) -> Option<Arc<Lease>> {
        self.state().lease.clone()
    }

    /// Starts over with a new key that is attached to `lease`.
    pub(super) fn use_new_key(&self, lease: &Arc<Lease>) {
        let mut state = self.state();
        let old = state.naming_lease.replace(lease.clone());
        state.lease = Some(lease.clone());
        state.member_suffix = suffix::for_member(self.mode, self.id);
        state.reset_position();
        drop(state);
        if let Some(old) = old {
            old.leave(&self.reservation);
        }
    }

    /// Starts over with a random slot, because a member's key belongs to another claim.
    pub(super) fn use_other_slot(&self) {
        let mut state = self.state();
        state.member_suffix = suffix::for_member(self.mode, clock::claim_id());
        state.reset_position();
    }

    /// Starts over on `lease` with the same key, which has been deleted or was never created.
    pub(super) fn reuse_key(&self, lease: &Arc<Lease>) {
        let mut state = self.state();
        state.reset_position();
        let mut abandoned = std::mem::take(&mut state.pending_moves);
        abandoned.extend(state.lease.replace(lease.clone()));
        let naming_lease = state.naming_lease.clone();
        drop(state);
        // The name stays reserved on the lease that the key is named after.
        for old in abandoned.iter().filter(|old| naming_lease.as_ref().is_none_or(|named| named.id != old.id))
        {
            old.leave(&self.reservation);
        }
    }

    /// Whether a key found on `lease` was created by an earlier, unanswered request with an abandoned lease.
    pub(super) fn is_stale(&self, lease: i64) -> bool {
        let state = self.state();
        state.created.is_none() && state.lease.as_ref().is_some_and(|own| own.id != lease)
    }

    /// Records that the key has moved from `old` to `to`. Returns the dedicated leases that are now unused.
    pub(super) fn record_move(&self, old: &Arc<Lease>, to: &Arc<Lease>) -> Vec<Arc<Lease>> {
        let mut state = self.state();
        if !state.lease.as_ref().is_some_and(|lease| Arc::ptr_eq(lease, old)) {
            // Another task has already recorded the move.
            return Vec::new();
        }
        // The key has been modified, so the other pending moves can no longer succeed.
        let (mut to, mut unused) = (to.clone(), std::mem::take(&mut state.pending_moves));
        if let Some(at) = unused.iter().position(|lease| lease.id == to.id) {
            to = unused.swap_remove(at);
        }
        state.lease = Some(to);
        let is_named = state.naming_lease.as_ref().is_some_and(|naming_lease| Arc::ptr_eq(naming_lease, old));
        drop(state);
        if is_named {
            old.detach(&self.reservation);
        } else {
            old.leave(&self.reservation);
        }
        for lease in &unused {
            lease.leave(&self.reservation);
        }
        unused.push(old.clone());
        unused.retain(|lease| !lease.is_shared);
        unused
    }

    /// Records that the key can no longer move to `lease`.
    pub(super) fn cancel_move(&self, lease: &Lease) {
        self.state().pending_moves.retain(|other| other.id != lease.id);
        lease.leave(&self.reservation);
    }

    pub(super) fn is_waiting(&self) -> bool {
        self.state().is_waiting()
    }

    /// Ends the claim's life if it is overdue and the server will not expire it: its lease is shared, or is
    /// kept alive for a waiter that is no longer polled. Returns whether its life is over.
    pub(super) fn expire_if_overdue(&self, now: Instant) -> bool {
        let mut state = self.state();
        let mut is_attended = false;
        for at in 0..state.waiters.len() {
            let response = state.waiters[at].check();
            if response == Response::Woken {
                state.extend_by_one_lease(now);
            }
            is_attended |= response != Response::Overdue;
        }
        let is_kept_alive = state.is_waiting() || state.lease.as_ref().is_some_and(|lease| lease.is_shared);
        if is_kept_alive && !is_attended && state.ends_by(now) {
            host::reached(if state.is_waiting() { Branch::EtcdUnpolledWaiter } else { Branch::EtcdReap });
            state.life = Life::Over;
        }
        state.life == Life::Over
    }

    /// Whether the lease, and with it the key, had expired at `then`.
    pub(super) fn had_expired_at(&self, then: Instant) -> bool {
        let state = self.state();
        let has_expired = match &state.lease {
            Some(lease) => lease.had_expired_at(then),
            None => state.ends_by(then),
        };
        has_expired && !state.is_waiting()
    }

    /// How much longer the claim lasts on a lease that stays alive.
    pub(super) fn remaining(&self, now: Instant) -> Duration {
        match self.state().life {
            Life::Until(end) => end.since(now),
            Life::Over => Duration::ZERO,
        }
    }

    /// The argument for releasing this claim. The ledger knows whether it is suspect.
    pub(super) fn as_held(&self) -> Held {
        let state = self.state();
        Held {
            mode: self.mode,
            name: self.name.clone(),
            id: self.id,
            token: state.created.map(keys::token),
            extend: None,
            binding: Binding::Process,
            session: 0,
            suspect: false,
            waiting: true,
        }
    }

    /// Extends the claim to at least `until`. Returns false if its life is already over.
    pub(super) fn extend(&self, until: Instant) -> bool {
        let mut state = self.state();
        state.extend(until);
        state.life != Life::Over
    }

    /// Keeps the claim alive while the guard exists and its task is polled. Returns `None` if its life is over.
    pub(super) fn start_waiting(self: &Arc<Self>) -> Option<WaitGuard> {
        let (attention, mut state) = (Arc::<Attention>::default(), self.state());
        if state.life == Life::Over {
            return None;
        }
        state.waiters.push(attention.clone());
        drop(state);
        Some(WaitGuard { entry: self.clone(), attention })
    }
}

/// Held by a task while it waits for the claim's grant.
#[derive(Debug)]
pub(super) struct WaitGuard {
    entry: Arc<Entry>,
    attention: Arc<Attention>,
}

impl WaitGuard {
    /// Records a poll by `task`. Returns the waker to wait with, or `None` if the poll comes too late.
    pub(super) fn polled(&self, task: &Waker) -> Option<Waker> {
        let is_too_late = self.attention.polled(task) && self.entry.state().life == Life::Over;
        (!is_too_late).then(|| self.attention.clone().into())
    }
}

impl Drop for WaitGuard {
    fn drop(&mut self) {
        let mut state = self.entry.state();
        state.extend_by_one_lease(clock::now());
        state.waiters.retain(|other| !Arc::ptr_eq(other, &self.attention));
    }
}

#[derive(Debug, Default)]
pub(super) struct Claims(Mutex<HashMap<ClaimId, Arc<Entry>>>);

impl Claims {
    pub(super) fn get_or_insert(&self, claim: &Claim) -> Arc<Entry> {
        let new = || {
            let value = keys::value(claim.id, clock::wall().as_micros(), seconds(claim.ttl), &claim.record);
            Entry::new(&claim.name, claim.id, claim.mode, value, State::new(clock::now().plus(claim.ttl)))
        };
        locked(&self.0).entry(claim.id).or_insert_with(new).clone()
    }

    /// Starts tracking a claim whose key was found on the server.
    pub(super) fn adopt(
        &self,
        name: &Name,
        id: ClaimId,
        mode: Mode,
        value: Vec<u8>,
        lease: &Arc<Lease>,
        created: i64,
    ) -> Arc<Entry> {
        let mut state = State::new(Instant::FAR);
        (state.lease, state.created) = (Some(lease.clone()), Some(created));
        let entry = Entry::new(name, id, mode, value, state);
        locked(&self.0).entry(id).or_insert(entry).clone()
    }

    pub(super) fn get(&self, name: &Name, id: ClaimId) -> Option<Arc<Entry>> {
        locked(&self.0).get(&id).filter(|entry| entry.name == *name).cloned()
    }

    pub(super) fn contains(&self, entry: &Arc<Entry>) -> bool {
        locked(&self.0).get(&entry.id).is_some_and(|known| Arc::ptr_eq(known, entry))
    }

    /// Forgets a claim whose key is gone. Returns the dedicated leases that are now unused.
    pub(super) fn forget(&self, entry: &Arc<Entry>) -> Vec<Arc<Lease>> {
        {
            let mut table = locked(&self.0);
            if table.get(&entry.id).is_some_and(|known| Arc::ptr_eq(known, entry)) {
                table.remove(&entry.id);
            }
        }
        let mut state = entry.state();
        let naming_lease = state.naming_lease.take();
        let mut leases = std::mem::take(&mut state.pending_moves);
        leases.extend(state.lease.take());
        let _watches = (state.watching.take(), state.subscription.take());
        drop(state);
        for lease in naming_lease.iter().chain(&leases) {
            lease.leave(&entry.reservation);
        }
        leases.retain(|lease| !lease.is_shared);
        leases
    }

    pub(super) fn filter(&self, mut wanted: impl FnMut(&Entry) -> bool) -> Vec<Arc<Entry>> {
        locked(&self.0).values().filter(|entry| wanted(entry)).cloned().collect()
    }

    pub(super) fn count(&self) -> usize {
        locked(&self.0).len()
    }
}
