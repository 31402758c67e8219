//! The guards of a `KeyedLocks`, and the thread that removes expired ones.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::thread;
use std::time::Duration;

use pollster::block_on;
use tokio::sync::Notify;

use crate::api::guard::Guard;
use crate::clock::collections::HashMap;
use crate::clock::task::{catch_panic, locked};
use crate::clock::{Clock, Instant};
use crate::store::lease::Status;
use crate::types::{FencingToken, Name};

/// Stable, because users filter their logs by it.
pub(super) const LOG_TARGET: &str = "leasehold::keyed";

/// The shortest time between two expiry checks of a key.
const MIN_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// The guards, by key.
#[derive(Debug)]
pub(super) struct Table {
    clock: Clock,
    keys: Mutex<Keys>,
    /// Wakes the sweeper.
    wake: Arc<Notify>,
}

#[derive(Debug, Default)]
pub(super) struct Keys {
    pub(super) held: HashMap<Name, Entry>,
    /// When to check each key: at the last known expiry of its lease.
    expiries: BTreeMap<Expiry, Name>,
    sequence: u64,
    pub(super) has_sweeper: bool,
}

/// A time, and a sequence number that makes it unique.
type Expiry = (Instant, u64);

#[derive(Debug)]
pub(super) struct Entry {
    pub(super) guard: Guard,
    expiry: Expiry,
}

impl Keys {
    fn schedule(&mut self, at: Instant, name: &Name) -> Expiry {
        self.sequence += 1;
        let expiry = (at, self.sequence);
        self.expiries.insert(expiry, name.clone());
        expiry
    }

    fn remove(&mut self, name: &Name) -> Option<Entry> {
        let entry = self.held.remove(name)?;
        self.expiries.remove(&entry.expiry);
        self.shrink();
        Some(entry)
    }

    /// Frees memory once the table is three quarters empty, so that it does not stay at its peak size.
    fn shrink(&mut self) {
        if self.held.len() < self.held.capacity() / 4 {
            self.held.shrink_to(self.held.len() * 2);
        }
    }

    /// Removes the keys that expired by `now`, and reschedules those that were extended.
    fn sweep(&mut self, now: Instant) -> Vec<Entry> {
        let mut expired = Vec::new();
        while let Some(first) = self.expiries.first_entry().filter(|first| first.key().0 <= now) {
            let name = first.remove();
            let Some(entry) = self.held.get(&name) else { continue };
            if entry.guard.status() == Status::Lost {
                expired.extend(self.held.remove(&name));
                continue;
            }
            let expiry = self.schedule(entry.guard.valid_until().max(now.plus(MIN_CHECK_INTERVAL)), &name);
            if let Some(entry) = self.held.get_mut(&name) {
                entry.expiry = expiry;
            }
        }
        self.shrink();
        expired
    }
}

impl Table {
    pub(super) fn new(clock: Clock) -> Self {
        Self { clock, keys: Mutex::default(), wake: Arc::default() }
    }

    pub(super) fn keys(&self) -> MutexGuard<'_, Keys> {
        locked(&self.keys)
    }

    pub(super) fn len(&self) -> usize {
        let mut keys = self.keys();
        // The sweeper thread may lag behind.
        let expired = keys.sweep(self.clock.now());
        let held = keys.held.len();
        drop(keys);
        log_expired(expired);
        held
    }

    /// Returns false and drops `guard` if the table has a newer hold of the key.
    #[must_use]
    pub(super) fn insert(self: &Arc<Self>, name: Name, guard: Guard) -> bool {
        let (token, until) = (guard.fencing_token(), guard.valid_until());
        let mut keys = self.keys();
        if keys.held.get(&name).is_some_and(|entry| entry.guard.fencing_token() > token) {
            // This hold expired before it got here, and another task now has the key.
            return false;
        }
        // An existing entry has expired, or this lock would not have been granted. Drop it outside the mutex.
        let before = keys.remove(&name);
        let is_first = keys.expiries.first_key_value().is_none_or(|(expiry, _)| until < expiry.0);
        let expiry = keys.schedule(until, &name);
        keys.held.insert(name, Entry { guard, expiry });
        if !keys.has_sweeper {
            // If the thread cannot start, expired keys stay until the next insertion.
            keys.has_sweeper = sweep_in_background(self).is_ok();
        } else if is_first {
            self.wake.notify_one();
        }
        drop(keys);
        drop(before);
        true
    }

    /// Removes the guard for `name`, provided that it matches `token` if one is given.
    pub(super) fn take(&self, name: &Name, token: Option<FencingToken>) -> Option<Guard> {
        let mut keys = self.keys();
        let matches = |entry: &&Entry| token.is_none_or(|token| token == entry.guard.fencing_token());
        keys.held.get(name).filter(matches)?;
        keys.remove(name).map(|entry| entry.guard)
    }

    /// Leaves the key to expire, if it is still held with `token`.
    pub(super) fn stop_renewing(&self, name: &Name, token: FencingToken) {
        let keys = self.keys();
        if let Some(Entry { guard, .. }) = keys.held.get(name).filter(|it| it.guard.fencing_token() == token)
        {
            let lease = &mut guard.held_lock().state().lease;
            lease.begin_hold(self.clock.now(), Some(lease.ttl()));
        }
    }
}

impl Drop for Table {
    fn drop(&mut self) {
        self.wake.notify_one();
    }
}

/// Starts a thread that removes expired keys, and exits when the table is empty.
fn sweep_in_background(table: &Arc<Table>) -> std::io::Result<()> {
    let (clock, wake) = (table.clock.clone(), table.wake.clone());
    let table = Arc::downgrade(table);
    let sweep = move || {
        while let Some(next) = sweep_once(&table) {
            // On the heap, because `wake` points into this future, and a forked process reuses this stack.
            let _ = block_on(clock.timeout_at(next, Box::pin(wake.notified())));
        }
    };
    thread::Builder::new().name("leasehold-keyed".into()).spawn(sweep).map(drop)
}

/// Returns when to sweep again, or `None` if the table is empty or gone.
fn sweep_once(table: &Weak<Table>) -> Option<Instant> {
    let table = table.upgrade()?;
    let mut keys = table.keys();
    let expired = keys.sweep(table.clock.now());
    let next = keys.expiries.first_key_value().map(|(expiry, _)| expiry.0);
    keys.has_sweeper = next.is_some();
    drop(keys);
    log_expired(expired);
    next
}

/// Logs and drops expired entries. Do not call it with the table locked: a subscriber may use the table.
fn log_expired(expired: Vec<Entry>) {
    for entry in expired {
        let token = entry.guard.fencing_token();
        catch_panic(|| tracing::debug!(target: LOG_TARGET, %token, "a key expired without being released"));
    }
}
