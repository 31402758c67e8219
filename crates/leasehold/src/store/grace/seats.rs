//! Counts the calls of one `Locks` that wait for a default grace period.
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
    counts: Mutex<HashMap<Wanted, u32>>,
    /// Spares a call the mutex while nobody is waiting.
    has_any: AtomicBool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Wanted {
    /// This lock, alone or in any set.
    Lock(Name, Mode),
    /// Exactly these locks, which are sorted.
    Exactly(Vec<Name>, Mode),
}

/// How many waiting calls turn another away.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Limit {
    /// So many that want any one of its locks.
    ForEachLock(u32),
    /// So many that want exactly its locks. A different set may be kept from them by its other locks, so it does not
    /// show that they will be busy.
    ForEqualCalls(u32),
}

/// Counts one call, until it is dropped.
#[derive(Debug)]
pub(crate) struct Seat<'a> {
    seats: &'a Seats,
    wanted: Box<[Wanted]>,
}

impl Seats {
    /// Takes a seat for a call that wants all `names`, or returns one of them for which too many calls are waiting.
    pub(crate) fn take(&self, names: &[Name], mode: Mode, limit: Limit) -> Result<Seat<'_>, Name> {
        let mut sorted = names.to_vec();
        sorted.sort_unstable();
        let each = names.iter().map(|name| Wanted::Lock(name.clone(), mode));
        let wanted: Box<[_]> = each.chain([Wanted::Exactly(sorted, mode)]).collect();
        let mut counts = locked(&self.counts);
        for it in &wanted {
            let count = counts.get(it).copied().unwrap_or(0);
            match (it, limit) {
                (Wanted::Lock(name, _), Limit::ForEachLock(most)) if count >= most => {
                    return Err(name.clone());
                }
                (Wanted::Exactly(all, _), Limit::ForEqualCalls(most)) if count >= most && !all.is_empty() => {
                    return Err(all[0].clone());
                }
                _ => {}
            }
        }
        for it in &wanted {
            *counts.entry(it.clone()).or_default() += 1;
        }
        self.has_any.store(true, Ordering::Relaxed);
        Ok(Seat { seats: self, wanted })
    }

    pub(crate) fn is_taken(&self, name: &Name, mode: Mode) -> bool {
        self.has_any.load(Ordering::Relaxed)
            && locked(&self.counts).contains_key(&Wanted::Lock(name.clone(), mode))
    }
}

impl Drop for Seat<'_> {
    fn drop(&mut self) {
        let mut counts = locked(&self.seats.counts);
        for it in &self.wanted {
            if let Some(count @ 2..) = counts.remove(it) {
                counts.insert(it.clone(), count - 1);
            }
        }
        self.seats.has_any.store(!counts.is_empty(), Ordering::Relaxed);
    }
}
