//! The local state of locks that have a group or a queue, and the task that wakes their waiters.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use tokio::sync::Notify;

use super::waiting::{MAX_BACKOFF, MIN_BACKOFF, Waiting};
use crate::clock::collections::HashMap;
use crate::clock::task::{locked, spawn_boxed};
use crate::clock::{self, Instant};
use crate::stores::common::shared_lease::Seat;
use crate::stores::consul::client::connection::Client;
use crate::stores::consul::format::keys::Keyspace;
use crate::stores::consul::format::line::Rank;
use crate::stores::consul::format::messages::Entry;
use crate::stores::consul::group::change::Change;
use crate::stores::consul::group::editor::SnapshotCache;
use crate::stores::consul::group::snapshot::{Position, Snapshot};
use crate::stores::consul::state::leases::Consul;
use crate::types::{Claim, ClaimId, Held, Name, Result};

/// How long a waiter keeps its place while nothing polls it, and the longest TTL of its session.
pub(crate) const WAITER_TTL: Duration = Duration::from_secs(10);
/// How often a watcher reads a lock that can become free without a change to its keys.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);
/// After reading a large lock, a watcher pauses this many times as long as the read took.
const LARGE_READ_PAUSES: u32 = 4;
/// For how long a process's claims hold back behind an admitted waiter, which may be dead.
pub(crate) const MAX_HOLD_BACK: Duration = Duration::from_secs(2);
/// How often they do that for the same waiter, which may have missed its first chance.
const HOLD_BACK_PERIOD: Duration = Duration::from_secs(8);

#[derive(Debug, Default)]
pub(crate) struct Groups {
    /// Each lock, and until when its snapshot is worth keeping.
    by_name: Mutex<HashMap<Name, (Arc<Group>, Instant)>>,
    /// Lost members whose keys may remain.
    lost: Mutex<Vec<Held>>,
    pub(crate) needs_maintenance: Arc<Notify>,
}

impl Groups {
    pub(crate) fn find(&self, name: &Name) -> Option<Arc<Group>> {
        locked(&self.by_name).get(name).map(|(group, _)| group.clone())
    }

    /// Finds or creates a lock's state, and keeps it for at least `keep_for`.
    pub(crate) fn get(&self, keyspace: &Keyspace, name: &Name, keep_for: Duration) -> Arc<Group> {
        let until = clock::now().plus(keep_for);
        let mut by_name = locked(&self.by_name);
        let (group, kept_until) = by_name.entry(name.clone()).or_insert_with(|| {
            self.needs_maintenance.notify_one();
            let cache = SnapshotCache::new(keyspace.key(name));
            (Arc::new(Group { cache, waiters: Mutex::default(), emptied: Notify::new() }), until)
        });
        *kept_until = until.max(*kept_until);
        group.clone()
    }

    pub(crate) fn record_lost(&self, held: Held) {
        locked(&self.lost).push(held);
        self.needs_maintenance.notify_one();
    }

    pub(crate) fn take_lost(&self) -> Vec<Held> {
        std::mem::take(&mut *locked(&self.lost))
    }

    /// Forgets the unused locks, and returns the others.
    pub(crate) fn sweep(&self) -> Vec<Arc<Group>> {
        let (now, mut by_name) = (clock::now(), locked(&self.by_name));
        by_name.retain(|_, (group, until)| {
            Arc::strong_count(group) > 1 || group.places() > 0 || (*until > now && !group.cache.is_empty())
        });
        by_name.values().map(|(group, _)| group.clone()).collect()
    }

    pub(crate) fn len(&self) -> usize {
        locked(&self.by_name).len()
    }
}

/// A waiter's key. A claim that queues again gets a new one, which no late request or lock-delay affects.
#[derive(Debug)]
pub(crate) struct Place {
    pub(crate) id: ClaimId,
    pub(crate) claim: Claim,
    /// Whether the claim was waiting before the queue formed.
    pub(crate) is_early: bool,
    pub(crate) key: String,
    pub(crate) session: Seat<Consul>,
    /// Whether a request that creates the key may still be in flight.
    pub(crate) is_tainted: AtomicBool,
    /// When the key was first known to exist. An earlier read may miss it.
    pub(crate) written_at: OnceLock<Instant>,
    /// Known from the reply to the key's write.
    pub(crate) position: OnceLock<Position>,
    pub(crate) wake: Notify,
}

impl Place {
    pub(crate) fn record_written(&self) {
        let _ = self.written_at.set(clock::now());
    }

    pub(crate) fn record_position(&self, written: Option<&Entry>) {
        if let Some(entry) = written {
            let _ = self.position.set((!self.is_early, entry.create_index));
        }
    }

    /// Whether the key was written after the snapshot was read.
    pub(crate) fn is_newer_than(&self, snapshot: &Snapshot) -> bool {
        snapshot.read_at.is_some_and(|read_at| self.written_at.get() > Some(&read_at))
    }

    fn is_missing_from(&self, snapshot: &Snapshot) -> bool {
        snapshot.entry(&self.key).is_none()
            && self.written_at.get().is_some_and(|at| Some(*at) <= snapshot.read_at)
    }
}

#[derive(Debug)]
pub(crate) struct Group {
    pub(crate) cache: SnapshotCache,
    waiters: Mutex<Waiters>,
    /// Notified when the last waiter leaves.
    emptied: Notify,
}

#[derive(Debug, Default)]
struct Waiters {
    /// Each waiting claim's place, and when it expires.
    active: HashMap<ClaimId, (Arc<Place>, Instant)>,
    /// The places whose keys must be deleted, by their own ID.
    retired: HashMap<ClaimId, Arc<Place>>,
    is_watched: bool,
    /// Whether the watcher's latest read failed.
    is_watch_failing: bool,
    /// The key of the admitted waiter behind which claims hold back, and since when they do.
    awaited: Option<(String, Instant)>,
}

impl Group {
    fn places(&self) -> usize {
        let waiters = locked(&self.waiters);
        waiters.active.len() + waiters.retired.len()
    }

    pub(crate) fn has_waiters(&self) -> bool {
        !locked(&self.waiters).active.is_empty()
    }

    /// Whether a watcher keeps the snapshot up to date.
    pub(crate) fn is_watched(&self) -> bool {
        let waiters = locked(&self.waiters);
        waiters.is_watched && !waiters.is_watch_failing
    }

    /// Returns a claim's place, and postpones its expiry.
    pub(crate) fn touch(&self, claim: ClaimId) -> Option<Arc<Place>> {
        let mut waiters = locked(&self.waiters);
        let (place, expires_at) = waiters.active.get_mut(&claim)?;
        *expires_at = clock::now().plus(WAITER_TTL);
        Some(place.clone())
    }

    /// Returns the claim's place, which is `place` unless it already has one.
    pub(crate) fn add(&self, claim: ClaimId, place: Place) -> Arc<Place> {
        let entry = (Arc::new(place), clock::now().plus(WAITER_TTL));
        locked(&self.waiters).active.entry(claim).or_insert(entry).0.clone()
    }

    /// Ends a claim's wait. Its place is remembered until [`forget`](Self::forget).
    pub(crate) fn retire(&self, claim: ClaimId) -> Option<Arc<Place>> {
        let mut waiters = locked(&self.waiters);
        let (place, _) = waiters.active.remove(&claim)?;
        waiters.retired.insert(place.id, place.clone());
        place.wake.notify_one();
        if waiters.active.is_empty() {
            self.emptied.notify_one();
        }
        Some(place)
    }

    pub(crate) fn expired(&self) -> Vec<ClaimId> {
        let (now, waiters) = (clock::now(), locked(&self.waiters));
        waiters.active.iter().filter(|(_, (_, expires_at))| *expires_at <= now).map(|(id, _)| *id).collect()
    }

    pub(crate) fn retired(&self, filter: impl Fn(&Place) -> bool) -> Vec<Arc<Place>> {
        locked(&self.waiters).retired.values().filter(|place| filter(place)).cloned().collect()
    }

    /// Returns whether that was the process's last place.
    pub(crate) fn forget(&self, place: &Place) -> bool {
        let mut waiters = locked(&self.waiters);
        waiters.retired.remove(&place.id).is_some() && waiters.retired.is_empty() && waiters.active.is_empty()
    }

    /// The key of the first waiter, if later claims should leave the document to it for now. Otherwise:
    /// 1. a distant waiter is admitted, reads the document, and sends its check-and-set;
    /// 2. meanwhile, a nearer claim that fits beside it enters, which changes the document;
    /// 3. the waiter reads again, and loses to the next one.
    pub(crate) fn waiter_to_await(&self, snapshot: &Snapshot) -> Option<String> {
        let (mut waiters, now) = (locked(&self.waiters), clock::now());
        let first = snapshot.admitted().next().filter(|it| !waiters.active.contains_key(&it.value.id))?;
        waiters.awaited.take_if(|(key, since)| *key != first.key || now.since(*since) >= HOLD_BACK_PERIOD);
        let (key, since) = waiters.awaited.get_or_insert_with(|| (first.key.clone(), now));
        (now.since(*since) < MAX_HOLD_BACK).then(|| key.clone())
    }

    /// Gives the oldest waiter a place in the line. That makes exclusive claims read the lock's keys, find the queue,
    /// and mark the lock. A distant waiter cannot mark a key that changes more often than it can read and write it.
    fn stand_in_line(&self, snapshot: &Snapshot, waiting: &Waiting) {
        let waiters = locked(&self.waiters);
        let Some(oldest) = snapshot.queue().find(|it| waiters.active.contains_key(&it.value.id)) else {
            return;
        };
        let index = snapshot.entry(&oldest.key).map_or(0, |entry| entry.create_index);
        waiting.places.write(&self.cache.key, Rank { index, id: oldest.value.id }, index);
    }

    /// Waits until the claim should try again.
    pub(crate) async fn wait(self: &Arc<Self>, claim: ClaimId, client: &Arc<Client>, waiting: &Arc<Waiting>) {
        while let Some(place) = self.touch(claim) {
            // The reply to the write may have been lost, and the key found by a read.
            place.record_written();
            if !std::mem::replace(&mut locked(&self.waiters).is_watched, true) {
                spawn_boxed(&client.runtime, self.clone().watch(client.clone(), waiting.clone()));
            }
            if clock::timeout_at(clock::now().plus(WAITER_TTL / 3), place.wake.notified()).await.is_some() {
                return;
            }
        }
    }

    /// Wakes the local waiters that can enter, and gives each one lease to do so. Returns whether there are any.
    pub(crate) fn wake_admitted(&self, snapshot: &Snapshot) -> bool {
        let (mut waiters, mut has_woken) = (locked(&self.waiters), false);
        if !waiters.active.is_empty() {
            for waiter in snapshot.admitted() {
                let Some((place, expires_at)) = waiters.active.get_mut(&waiter.value.id) else { continue };
                *expires_at = clock::now().plus(place.session.ttl()).min(*expires_at);
                place.wake.notify_one();
                has_woken = true;
            }
        }
        has_woken
    }

    fn wake_if(&self, condition: impl Fn(&Place) -> bool) {
        for (place, _) in locked(&self.waiters).active.values().filter(|(place, _)| condition(place)) {
            place.wake.notify_one();
        }
    }

    /// Returns false, and lets another watcher start, if no waiter is being polled.
    fn keep_watching(&self) -> bool {
        let (now, mut waiters) = (clock::now(), locked(&self.waiters));
        waiters.is_watched = waiters.active.values().any(|(_, expires_at)| *expires_at > now);
        waiters.is_watched
    }

    async fn watch(self: Arc<Self>, client: Arc<Client>, waiting: Arc<Waiting>) {
        let (mut index, mut max_wait, mut backoff) = (0, Duration::MAX, MIN_BACKOFF);
        while self.keep_watching() {
            let changed = tokio::select! {
                biased;
                changed = waiting.reader.prefix_changed(&self.cache.key, index, max_wait) => changed,
                () = self.emptied.notified() => continue,
            };
            let checked = async { Result::<_>::Ok((changed?, self.check(&client, &waiting).await?)) }.await;
            locked(&self.waiters).is_watch_failing = checked.is_err();
            match checked {
                Ok((new_index, wait)) => (index, max_wait, backoff) = (new_index, wait, MIN_BACKOFF),
                Err(error) => {
                    tracing::debug!(key = self.cache.key, %error, "could not watch a queue in Consul");
                    // During an outage, each waiter applies its own retry policy.
                    self.wake_if(|_| backoff > 2 * MIN_BACKOFF);
                    clock::sleep(backoff + clock::jitter(backoff)).await;
                    (index, backoff) = (0, (backoff * 2).min(MAX_BACKOFF));
                }
            }
        }
    }

    /// Reads the lock and wakes the waiters that must act. Returns how long to wait for the next change.
    async fn check(&self, client: &Client, waiting: &Waiting) -> Result<Duration> {
        let mut editor = self.cache.edit(client, client.timeout).await?;
        let sent = clock::now();
        editor.refresh().await?;
        let took = clock::now().since(sent);
        if editor.snapshot.document.is_none() && Change::mark(&editor.snapshot).is_some() {
            self.stand_in_line(&editor.snapshot, waiting);
        }
        editor.mark_queue().await?;
        let snapshot = &editor.snapshot;
        self.wake_if(|place| place.is_missing_from(snapshot) || snapshot.foreign_data().is_some());
        // A late request can make a waiter a holder, whose own share may then keep it from being admitted.
        self.wake_if(|place| snapshot.is_held_by(place.claim.id));
        // No watched key changes when a lock-delay ends or a foreign holder dies.
        let is_delayed = snapshot.is_delayed || !snapshot.delayed.is_empty();
        let must_poll = self.wake_admitted(snapshot) || is_delayed || !snapshot.foreign.is_empty();
        let is_large = snapshot.is_large();
        drop(editor);
        if is_large {
            clock::sleep((took * LARGE_READ_PAUSES).min(RECHECK_INTERVAL)).await;
        }
        Ok(if must_poll { RECHECK_INTERVAL } else { Duration::MAX })
    }
}
