//! The waiters of this process, for the stores that hand a lock to the next one: Redis, PostgreSQL and SQLite.
//!
//! The [`Table`] knows the [`Phase`] of each waiter, and whether its caller still wants it. A store adds how it
//! keeps them queued, and which messages prove a grant. [`SharedTable`] lets callers wait on it.

mod hand_off;
mod table;
mod waiter;

use std::ops::{Deref, DerefMut};
use std::sync::{Arc, Mutex, MutexGuard};

use tokio::sync::Notify;

use crate::clock::task::{locked, shielded};
use crate::clock::{self, Instant};
use crate::store::Woken;
use crate::types::{ClaimId, Ticket};
pub(crate) use hand_off::next_hand_off;
pub(crate) use table::Table;
pub(crate) use waiter::{News, Phase, Waiter};

/// A table, and whatever a store must change together with it.
pub(crate) trait HasTable {
    /// The store's data for each claim.
    type Claim;
    /// The store's data for each lock.
    type Lock: Default;

    fn table(&mut self) -> &mut Table<Self::Claim, Self::Lock>;

    /// [`Table::take`], with the store's own rules.
    fn take_news(&mut self, id: ClaimId, _now: Instant) -> Option<Woken> {
        self.table().take(id)
    }
}

impl<C, L: Default> HasTable for Table<C, L> {
    type Claim = C;
    type Lock = L;

    fn table(&mut self) -> &mut Self {
        self
    }
}

/// A table that a store's background work shares with its callers.
#[derive(Debug, Default)]
pub(crate) struct SharedTable<T>(Mutex<T>);

impl<T: HasTable> SharedTable<T> {
    pub(crate) fn lock(&self) -> Locked<'_, T> {
        Locked { shared: self, guard: locked(&self.0), to_wake: WakeOnDrop(Vec::new()) }
    }

    /// Waits for news of a claim. An unknown claim must be resent, as must one whose id has since been queued for
    /// another lock.
    pub(crate) async fn wait_for_grant(&self, ticket: &Ticket) -> Woken {
        let call = {
            let mut locked = self.lock();
            let is_known = locked.table().find(&ticket.name, ticket.id).is_some();
            is_known.then(|| locked.begin_call(ticket.id)).flatten()
        };
        let Some(call) = call else { return Woken::Look };
        loop {
            if let Some(woken) = call.take_news() {
                return woken;
            }
            shielded(call.wake.notified()).await;
        }
    }
}

/// Wakers are user code, so they run after the table is unlocked: the fields are dropped in this order.
pub(crate) struct Locked<'a, T: HasTable> {
    shared: &'a SharedTable<T>,
    guard: MutexGuard<'a, T>,
    to_wake: WakeOnDrop,
}

impl<'a, T: HasTable> Locked<'a, T> {
    /// Unlocks the table, and keeps a known claim wanted for as long as the result lives.
    pub(crate) fn begin_call(mut self, id: ClaimId) -> Option<Call<'a, T>> {
        let wake = self.table().get_mut(id)?.begin_call();
        Some(Call { shared: self.shared, id, wake })
    }
}

impl<T: HasTable> Deref for Locked<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.guard
    }
}

impl<T: HasTable> DerefMut for Locked<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.guard
    }
}

impl<T: HasTable> Drop for Locked<'_, T> {
    fn drop(&mut self) {
        self.to_wake.0 = std::mem::take(&mut self.guard.table().to_wake);
    }
}

struct WakeOnDrop(Vec<Arc<Notify>>);

impl Drop for WakeOnDrop {
    fn drop(&mut self) {
        self.0.iter().for_each(|wake| wake.notify_one());
    }
}

/// A call that submits or awaits a claim.
pub(crate) struct Call<'a, T: HasTable> {
    shared: &'a SharedTable<T>,
    id: ClaimId,
    wake: Arc<Notify>,
}

impl<T: HasTable> Call<'_, T> {
    /// Its waiter, unless that was removed. The id may have a new one by now.
    fn waiter<'t>(&self, locked: &'t mut T) -> Option<&'t mut Waiter<T::Claim>> {
        locked.table().get_mut(self.id).filter(|waiter| waiter.has_call(&self.wake))
    }

    fn take_news(&self) -> Option<Woken> {
        let mut locked = self.shared.lock();
        if self.waiter(&mut locked).is_none() {
            return Some(Woken::Look);
        }
        locked.take_news(self.id, clock::now())
    }
}

impl<T: HasTable> Drop for Call<'_, T> {
    fn drop(&mut self) {
        if let Some(waiter) = self.waiter(&mut self.shared.lock()) {
            waiter.end_call(clock::now());
        }
    }
}

#[cfg(test)]
mod tests;
