//! Counts the calls of one `Locks` that wait for a default grace period, for each lock.
//!
//! The store's queue cannot count them, because it accepts no claim in that time. Without a limit, every thread of a
//! server could be waiting for one lock, although `max_queue` or a try is meant to prevent that.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::clock::collections::HashMap;
use crate::clock::task::locked;
use crate::types::{Mode, Name};

#[derive(Debug, Default)]
pub(crate) struct Seats {
    /// No count is zero.
    counts: Mutex<HashMap<(Name, Mode), u32>>,
    /// Spares a call the mutex while nobody is waiting.
    has_any: AtomicBool,
}

/// Counts one call for each of its locks, until it is dropped.
#[derive(Debug)]
pub(crate) struct Seat<'a> {
    seats: &'a Seats,
    locks: Box<[(Name, Mode)]>,
}

impl Seats {
    /// Takes a seat for all `names`, or returns the first for which `limit` calls are waiting already.
    pub(crate) fn take(&self, names: &[Name], mode: Mode, limit: u32) -> Result<Seat<'_>, Name> {
        let locks: Box<[_]> = names.iter().map(|name| (name.clone(), mode)).collect();
        let mut counts = locked(&self.counts);
        if let Some((name, _)) = locks.iter().find(|lock| counts.get(lock).is_some_and(|it| *it >= limit)) {
            return Err(name.clone());
        }
        for lock in &locks {
            *counts.entry(lock.clone()).or_default() += 1;
        }
        self.has_any.store(!counts.is_empty(), Ordering::Relaxed);
        Ok(Seat { seats: self, locks })
    }

    pub(crate) fn is_taken(&self, name: &Name, mode: Mode) -> bool {
        self.has_any.load(Ordering::Relaxed) && locked(&self.counts).contains_key(&(name.clone(), mode))
    }
}

impl Drop for Seat<'_> {
    fn drop(&mut self) {
        let mut counts = locked(&self.seats.counts);
        for lock in &self.locks {
            if let Some(count @ 2..) = counts.remove(lock) {
                counts.insert(lock.clone(), count - 1);
            }
        }
        self.seats.has_any.store(!counts.is_empty(), Ordering::Relaxed);
    }
}
