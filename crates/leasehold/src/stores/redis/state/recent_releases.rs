//! Remembers recently released claims, because a failover can bring their locks back.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use crate::clock::collections::{HashMap, HashSet};
use crate::clock::host::{self, Branch};
use crate::clock::task::locked;
use crate::clock::{self, Instant};
use crate::types::{ClaimId, Held, Name};

/// A claim is remembered this long, or for its TTL if that is longer. A stale lock expires one TTL after its
/// last renewal, but a stale queue may first hand the lock to the claim.
const MIN_RETENTION: Duration = Duration::from_secs(60);
const MAX_ENTRIES: usize = 16_384;

/// The most recently released claims.
#[derive(Debug, Default)]
pub(crate) struct RecentReleases(Mutex<Entries>);

#[derive(Debug, Default)]
struct Entries {
    claims: HashMap<ClaimId, Entry>,
    /// The claims by sequence number, oldest first.
    order: BTreeMap<u64, ClaimId>,
    /// The last sequence number used.
    last: u64,
}

#[derive(Debug)]
struct Entry {
    name: Name,
    /// The key in `order`.
    number: u64,
    until: Instant,
    stage: Stage,
    /// Whether a request to acquire may still arrive.
    is_suspect: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Releasing,
    Released,
    /// The claim was submitted again, and so may hold the lock with a larger token.
    Reused,
}

impl Entry {
    fn is_released(&self, now: Instant) -> bool {
        self.stage == Stage::Released && self.until >= now
    }
}

impl Entries {
    fn remove(&mut self, id: ClaimId) -> Option<Entry> {
        let entry = self.claims.remove(&id)?;
        self.order.remove(&entry.number);
        Some(entry)
    }
}

impl RecentReleases {
    fn entries(&self) -> MutexGuard<'_, Entries> {
        locked(&self.0)
    }

    /// Records the start of a release. The claim does not count as released until [`end`](Self::end);
    /// otherwise a concurrent clean-up could make this release report `NotHeld`.
    pub(crate) fn begin(&self, held: &Held) {
        let now = clock::now();
        let mut entries = self.entries();
        let earlier = entries.remove(held.id);
        let is_released = earlier.as_ref().is_some_and(|earlier| earlier.stage == Stage::Released);
        let stage = if is_released { Stage::Released } else { Stage::Releasing };
        let is_suspect = held.suspect || earlier.as_ref().is_some_and(|earlier| earlier.is_suspect);
        let until = now.plus(held.extend.unwrap_or_default().max(MIN_RETENTION));
        let until = earlier.map_or(until, |earlier| earlier.until.max(until));
        entries.last += 1;
        let number = entries.last;
        entries.order.insert(number, held.id);
        entries.claims.insert(held.id, Entry { name: held.name.clone(), number, until, stage, is_suspect });
        // Evict the oldest first; the newest is still being released.
        while let Some(oldest) = entries.order.first_key_value().map(|(_, id)| *id)
            && (entries.claims[&oldest].until < now || entries.order.len() > MAX_ENTRIES)
        {
            entries.remove(oldest);
        }
    }

    /// Marks a claim as released whatever the reply, which may have come from a former master. Returns false
    /// if the claim was resubmitted since the release began.
    pub(crate) fn end(&self, id: ClaimId) -> bool {
        let mut entries = self.entries();
        let entry = entries.claims.get_mut(&id).filter(|entry| entry.stage != Stage::Reused);
        entry.map(|entry| entry.stage = Stage::Released).is_some()
    }

    /// Records that a claim is about to be submitted, and so may hold the lock again.
    pub(crate) fn resubmit(&self, id: ClaimId) {
        if let Some(entry) = self.entries().claims.get_mut(&id) {
            entry.stage = Stage::Reused;
        }
    }

    /// Whether a hold that a claim finds on the server may be one that it has released. Other claims may have
    /// held the lock with larger tokens since. Comparing tokens cannot identify such a hold, because a
    /// release also ends a hold that its claim never heard of.
    pub(crate) fn may_be_revived(&self, id: ClaimId) -> bool {
        let is_revived = self.entries().claims.contains_key(&id);
        if is_revived {
            host::reached(Branch::RevivedGrant);
        }
        is_revived
    }

    /// Calls `then` and returns true if the claim was released. The claim cannot be resubmitted during the
    /// call.
    pub(crate) fn if_released(&self, id: ClaimId, then: impl FnOnce()) -> bool {
        let entries = self.entries();
        entries.claims.get(&id).is_some_and(|entry| entry.is_released(clock::now())).then(then).is_some()
    }

    /// The released claims that need a tombstone.
    pub(crate) fn suspects(&self) -> Vec<(Name, ClaimId)> {
        let (entries, now) = (self.entries(), clock::now());
        let suspects = entries.claims.iter().filter(|(_, entry)| entry.is_suspect && entry.is_released(now));
        suspects.map(|(id, entry)| (entry.name.clone(), *id)).collect()
    }

    /// The lock names of all released claims.
    pub(crate) fn names(&self) -> Vec<Name> {
        let entries = self.entries();
        let now = clock::now();
        let released = entries.claims.values().filter(|entry| entry.is_released(now));
        let names: HashSet<_> = released.map(|entry| &entry.name).collect();
        names.into_iter().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Claim;

    fn held(ttl: Duration) -> Held {
        Held::unanswered(&Claim::new(Name::new("a").unwrap(), clock::claim_id(), ttl))
    }

    fn is_released(recent: &RecentReleases, id: ClaimId) -> bool {
        let mut is_released = false;
        recent.if_released(id, || is_released = true);
        assert_eq!(recent.names().len(), usize::from(is_released), "exactly the released claims are checked");
        is_released
    }

    #[test]
    fn resubmitted_claim_no_longer_counts_as_released() {
        let (recent, held) = (RecentReleases::default(), held(Duration::from_secs(1)));
        recent.begin(&held);
        assert!(!is_released(&recent, held.id), "the release is still in flight");
        assert!(recent.end(held.id) && is_released(&recent, held.id));
        recent.resubmit(held.id);
        assert!(!is_released(&recent, held.id));
        // The claim is resubmitted while the release is in flight.
        recent.begin(&held);
        recent.resubmit(held.id);
        assert!(!recent.end(held.id) && !is_released(&recent, held.id));
        // The claim is resubmitted before the release begins.
        recent.resubmit(held.id);
        recent.begin(&held);
        assert!(recent.end(held.id) && is_released(&recent, held.id));
        // A repeated release leaves the claim released while it is in flight.
        recent.begin(&held);
        assert!(is_released(&recent, held.id));
    }

    #[test]
    fn entries_keep_the_later_expiry_and_the_oldest_is_evicted() {
        let recent = RecentReleases::default();
        let hour = held(Duration::from_secs(3600));
        recent.begin(&hour);
        let until = recent.entries().claims[&hour.id].until;
        let short = Held { extend: None, ..hour.clone() };
        recent.begin(&short);
        assert!(recent.end(hour.id));
        assert_eq!(recent.entries().claims[&hour.id].until, until);
        let entries = recent.entries();
        assert_eq!((entries.claims.len(), entries.order.len()), (1, 1));
        drop(entries);
        let [oldest, newest] = [Duration::from_secs(3600), Duration::ZERO].map(held);
        recent.begin(&oldest);
        for _ in 0..MAX_ENTRIES {
            recent.begin(&held(Duration::from_secs(3600)));
        }
        recent.begin(&newest);
        let entries = recent.entries();
        assert_eq!((entries.claims.len(), entries.order.len()), (MAX_ENTRIES, MAX_ENTRIES));
        drop(entries);
        assert!(recent.end(newest.id), "the newest entry is kept despite its short TTL");
        assert!(!recent.end(oldest.id), "the oldest entry is evicted");
    }
}
