//! Stores the claims of one client that are worth remembering. This module does no I/O, and takes the time as
//! an argument.

use std::collections::hash_map::Entry as Slot;
use std::time::Duration;

use super::claim::{ClaimState, Standing};
use crate::clock::Instant;
use crate::clock::collections::HashMap;
use crate::store::swept::Swept;
use crate::types::ClaimId;

/// How long a claim is remembered beyond its TTL.
const RETENTION: Duration = Duration::from_secs(60);
/// How long a claim is remembered beyond its TTL if a request or a message about it may still arrive.
/// Tombstones last equally long.
const LONG_RETENTION: Duration = Duration::from_secs(3600);

#[derive(Debug)]
struct Entry {
    state: ClaimState,
    until: Instant,
}

impl Entry {
    fn new() -> Self {
        Self { state: ClaimState::default(), until: Instant::since_boot(Duration::ZERO) }
    }
}

#[derive(Debug, Default)]
pub(super) struct Table {
    entries: Swept<HashMap<ClaimId, Entry>>,
}

impl Table {
    pub(super) fn get(&self, id: ClaimId) -> Option<&ClaimState> {
        self.entries.get(&id).map(|entry| &entry.state)
    }

    /// Returns the state of a claim at the start of a call. A claim is kept while a call is in flight.
    pub(super) fn begin(&mut self, id: ClaimId) -> &mut ClaimState {
        &mut self.entries.entry(id).or_insert_with(Entry::new).state
    }

    /// Applies `change`, and then forgets the claim or sets how long it is kept.
    pub(super) fn update<T>(
        &mut self,
        (id, ttl): (ClaimId, Duration),
        now: impl FnOnce() -> Instant,
        change: impl FnOnce(&mut ClaimState) -> T,
    ) -> T {
        let mut entry = match self.entries.entry(id) {
            Slot::Occupied(entry) => entry,
            vacant @ Slot::Vacant(_) => vacant.insert_entry(Entry::new()),
        };
        let output = change(&mut entry.get_mut().state);
        let state = entry.get().state;
        if state.is_blank() {
            entry.remove();
            return output;
        }
        let (entry, now) = (entry.into_mut(), now());
        let expects_more = state.is_spent() || state.is_suspect() || !state.is_clear() && state.has_queued();
        let kept_for = if expects_more { LONG_RETENTION } else { RETENTION };
        entry.until = now.plus(kept_for).plus(if state.is_clear() { Duration::ZERO } else { ttl });
        let is_in_use = |state: &ClaimState| state.is_in_flight() || state.is_being_released();
        self.entries.sweep(|all| all.retain(|_, entry| entry.until > now || is_in_use(&entry.state)));
        output
    }

    /// Begins a release on the store's own initiative, unless the caller may rely on the lock or is releasing
    /// it. A live claim is released only if it `is_abandoned`, and is then retired.
    pub(super) fn reap(&mut self, id: ClaimId, is_abandoned: bool) -> bool {
        let is_live = self.get(id).is_some_and(ClaimState::is_live);
        let state = self.begin(id);
        let is_granted = matches!(state.standing(), Standing::Granted(..));
        if state.is_being_released() || is_live && (is_granted || !is_abandoned) {
            return false;
        }
        if is_live {
            state.retire();
        }
        state.release(false);
        true
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }
}
