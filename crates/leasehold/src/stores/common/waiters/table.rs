//! The waiters of one store, by claim and by lock. No I/O: the time is an argument.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;

use super::waiter::{News, Phase, Waiter};
use crate::clock::Instant;
use crate::clock::collections::{HashMap, HashSet};
use crate::store::Woken;
use crate::types::{Claim, ClaimId, Name};

/// A store keeps its own data `C` with each claim, and `L` with each lock.
///
/// A lock is in the table exactly as long as it has a waiter that is not abandoned.
#[derive(Debug)]
pub(crate) struct Table<C, L> {
    waiters: HashMap<ClaimId, Waiter<C>>,
    locks: HashMap<Name, Lock<L>>,
    /// The calls that have news, to be woken once the table is unlocked.
    pub(super) to_wake: Vec<Arc<Notify>>,
}

/// A lock with waiters.
#[derive(Debug, Default)]
pub(crate) struct Lock<L> {
    claims: HashSet<ClaimId>,
    pub(crate) data: L,
}

impl<L> Lock<L> {
    /// Its waiters that are not abandoned.
    pub(crate) fn claims(&self) -> &HashSet<ClaimId> {
        &self.claims
    }
}

impl<C, L> Default for Table<C, L> {
    fn default() -> Self {
        Self { waiters: HashMap::default(), locks: HashMap::default(), to_wake: Vec::new() }
    }
}

impl<C, L: Default> Table<C, L> {
    /// Starts a wait as [`Phase::Submitted`], whatever came before. The claim stays wanted for `patience`
    /// after `now`, and after each call that awaits it.
    pub(crate) fn register(
        &mut self,
        claim: &Claim,
        now: Instant,
        patience: Duration,
        data: C,
    ) -> (&mut Waiter<C>, &mut Lock<L>) {
        if self.get(claim.id).is_some_and(|earlier| earlier.ticket.name != claim.name) {
            self.remove(claim.id);
        }
        let waiter = Waiter::new(claim, now, patience, data, self.waiters.remove(&claim.id));
        let lock = self.locks.entry(claim.name.clone()).or_default();
        lock.claims.insert(claim.id);
        (self.waiters.entry(claim.id).or_insert(waiter), lock)
    }

    pub(crate) fn get(&self, id: ClaimId) -> Option<&Waiter<C>> {
        self.waiters.get(&id)
    }

    /// The waiter with this id, if it waits for this lock.
    pub(crate) fn find(&self, name: &Name, id: ClaimId) -> Option<&Waiter<C>> {
        self.get(id).filter(|waiter| waiter.ticket.name == *name)
    }

    /// Includes the abandoned ones.
    pub(crate) fn waiters(&self) -> impl ExactSizeIterator<Item = &Waiter<C>> {
        self.waiters.values()
    }

    /// The claims that wait for a lock and are not abandoned.
    pub(crate) fn claims_for(&self, name: &Name) -> Vec<ClaimId> {
        self.locks.get(name).into_iter().flat_map(|lock| &lock.claims).copied().collect()
    }

    /// Their number.
    pub(crate) fn count_for(&self, name: &Name) -> usize {
        self.locks.get(name).map_or(0, |lock| lock.claims.len())
    }

    pub(crate) fn lock_mut(&mut self, name: &Name) -> Option<&mut L> {
        self.locks.get_mut(name).map(|lock| &mut lock.data)
    }

    pub(crate) fn locks(&self) -> impl ExactSizeIterator<Item = (&Name, &L)> {
        self.locks.iter().map(|(name, lock)| (name, &lock.data))
    }

    pub(crate) fn locks_mut(&mut self) -> impl Iterator<Item = &mut L> {
        self.locks.values_mut().map(|lock| &mut lock.data)
    }

    /// Changes a waiter, if there is one, and wakes its caller if it has news afterwards.
    pub(crate) fn update(&mut self, id: ClaimId, change: impl FnOnce(&mut Waiter<C>)) {
        if let Some(waiter) = self.waiters.get_mut(&id) {
            change(waiter);
            self.to_wake.extend(waiter.call_with_news());
        }
    }

    pub(crate) fn update_all(&mut self, mut change: impl FnMut(&mut Waiter<C>)) {
        for waiter in self.waiters.values_mut() {
            change(waiter);
            self.to_wake.extend(waiter.call_with_news());
        }
    }

    pub(crate) fn tell(&mut self, id: ClaimId, news: News) {
        self.update(id, |waiter| waiter.learn(news));
    }

    /// Takes a waiter's news for its caller. A grant ends the wait.
    pub(crate) fn take(&mut self, id: ClaimId) -> Option<Woken> {
        let woken = self.waiters.get_mut(&id).map_or(Some(Woken::Look), Waiter::take);
        if let Some(Woken::Granted { .. }) = woken {
            self.remove(id);
        }
        woken
    }

    /// Abandons a claim that is no longer wanted, and then returns its former phase. It gets no grant until it
    /// is registered again, so the store can release it although its caller may return.
    pub(crate) fn abandon_if_unwanted(&mut self, id: ClaimId, now: Instant) -> Option<Phase> {
        let waiter = self.waiters.get_mut(&id).filter(|waiter| !waiter.is_wanted(now))?;
        let former = waiter.phase();
        if !waiter.is_abandoned() {
            waiter.abandon();
            let name = waiter.ticket.name.clone();
            self.leave_lock(&name, id);
        }
        Some(former)
    }

    /// Ends a wait. A call that awaits the claim tells its caller to resend it.
    pub(crate) fn remove(&mut self, id: ClaimId) -> Option<Waiter<C>> {
        let waiter = self.waiters.remove(&id)?;
        if !waiter.is_abandoned() {
            self.leave_lock(&waiter.ticket.name, id);
        }
        self.to_wake.extend(waiter.call());
        Some(waiter)
    }

    /// Removes every waiter that `is_gone`, and returns how many there were.
    pub(crate) fn remove_if(&mut self, is_gone: impl Fn(&Waiter<C>) -> bool) -> usize {
        let gone: Vec<_> = self.waiters().filter(|it| is_gone(it)).map(|it| it.ticket.id).collect();
        for id in &gone {
            self.remove(*id);
        }
        gone.len()
    }

    fn leave_lock(&mut self, name: &Name, id: ClaimId) {
        let lock = self.locks.get_mut(name);
        let (was_listed, is_last) =
            lock.map_or((false, false), |lock| (lock.claims.remove(&id), lock.claims.is_empty()));
        debug_assert!(was_listed, "a waiter is listed with its lock until it is abandoned");
        if is_last {
            self.locks.remove(name);
        }
    }

    /// The waiter, for a call that begins or ends. Nobody is woken.
    pub(super) fn get_mut(&mut self, id: ClaimId) -> Option<&mut Waiter<C>> {
        self.waiters.get_mut(&id)
    }
}
