//! Snapshots of the queues in which this process's claims wait.
//!
//! The server has no index on create revision, so every ordered query scans the whole queue. But keys only
//! ever join at the back, so one snapshot serves every claim that was queued when it was taken, for as long
//! as it waits. After that a claim reads only individual keys: its own and a few ahead of it.

use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tokio::sync::{mpsc, watch};

use super::holders::{LiveQueue, blockers, count_holders, queue_blockers};
use super::keys::{Keyspace, Position};
use super::messages::KeyValue;
use crate::clock::collections::HashMap;
use crate::clock::task::locked;
use crate::clock::{self, Instant};
use crate::types::Name;

/// How many of the keys directly ahead a waiter tracks.
pub(super) const MAX_TRACKED: usize = 8;
/// How long a cached holder is reported to claims that join a long queue.
const HOLDER_CACHE_TTL: Duration = Duration::from_secs(1);
/// How long a lock counts as overloaded after a member has timed out.
const OVERLOAD_MEMORY: Duration = Duration::from_secs(1);

/// A snapshot of a queue.
#[derive(Debug)]
pub(super) struct Queue {
    pub(super) revision: i64,
    /// Sorted.
    positions: Vec<Position>,
    /// How many of `positions` hold the lock.
    holders: usize,
    /// The number of keys in the range that belong to nested names or other programs.
    strays: usize,
    /// The first key, unless it was deleted before its value was read.
    pub(super) holder: Option<KeyValue>,
}

impl Queue {
    /// Builds a snapshot from all keys under the name.
    pub(super) fn new(keyspace: &Keyspace, name: &Name, kvs: &[KeyValue], revision: i64) -> Self {
        let mut positions: Vec<Position> = kvs.iter().filter_map(|kv| keyspace.position(name, kv)).collect();
        positions.sort_unstable();
        let holder = positions.first().map(|first| keyspace.key_at(name, *first));
        let holder = holder.and_then(|key| kvs.iter().find(|kv| kv.key == key).cloned());
        let holders = count_holders(positions.iter().map(|position| position.mode()));
        Self { revision, strays: kvs.len() - positions.len(), positions, holders, holder }
    }

    pub(super) fn positions(&self) -> &[Position] {
        &self.positions
    }

    pub(super) fn holders(&self) -> &[Position] {
        &self.positions[..self.holders]
    }

    pub(super) fn holds(&self, position: Position) -> bool {
        self.holders().binary_search(&position).is_ok()
    }

    pub(super) fn has_waiters(&self) -> bool {
        self.positions.len() > self.holders
    }

    /// Keys ahead of `own` that block it while they all exist, if there are few enough for a transaction.
    pub(super) fn blockers(&self, own: Position) -> Option<Vec<Position>> {
        let ahead = self.before(own.created);
        let (holders, waiters) = ahead.split_at(self.holders.min(ahead.len()));
        blockers(own.mode(), holders).or_else(|| queue_blockers(*waiters.first()?, holders))
    }

    pub(super) fn to_live(&self) -> LiveQueue {
        LiveQueue::new(&self.positions, self.revision)
    }

    pub(super) fn before(&self, created: i64) -> &[Position] {
        &self.positions[..self.count_before(created)]
    }

    pub(super) fn count_before(&self, created: i64) -> usize {
        self.positions.partition_point(|position| position.created < created)
    }

    /// What this snapshot shows of the keys ahead of the one created at `created`.
    pub(super) fn ahead_of(&self, created: i64) -> Ahead {
        let before = self.before(created);
        let is_direct = self.revision >= created;
        Ahead {
            near: before.iter().rev().take(MAX_TRACKED).copied().collect(),
            first: before.first().copied().filter(|_| before.len() > MAX_TRACKED),
            is_direct,
            is_complete: is_direct && before.len() <= MAX_TRACKED,
        }
    }

    pub(super) fn first(&self) -> Option<Position> {
        self.positions.first().copied()
    }

    /// Estimates how many of `keys` under the name are claims on this lock.
    pub(super) fn claims_among(&self, keys: i64) -> usize {
        usize::try_from(keys).unwrap_or_default().saturating_sub(self.strays)
    }

    /// Whether the queue is too long to read for every claim that joins.
    pub(super) fn is_long(&self) -> bool {
        self.positions.len() > MAX_TRACKED * 4
    }
}

/// The keys known to be ahead of a waiter. The set only shrinks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Ahead {
    /// Consecutive keys, nearest first.
    near: Vec<Position>,
    /// The head of the queue, if it is beyond `near`.
    first: Option<Position>,
    /// Whether there is no unknown key between the waiter and `near`.
    is_direct: bool,
    /// Whether `near` contains every key ahead.
    is_complete: bool,
}

impl Ahead {
    pub(super) fn empty() -> Self {
        Self { near: Vec::new(), first: None, is_direct: true, is_complete: true }
    }

    pub(super) fn known(&self) -> impl Iterator<Item = Position> + '_ {
        self.near.iter().chain(&self.first).copied()
    }

    /// The key to watch.
    pub(super) fn next(&self) -> Option<Position> {
        self.known().next()
    }

    /// The key directly ahead, if known.
    pub(super) fn direct(&self) -> Option<Position> {
        self.near.first().copied().filter(|_| self.is_direct)
    }

    /// Whether it is certain that no key is ahead.
    pub(super) fn is_known_empty(&self) -> bool {
        self.near.is_empty() && self.is_complete
    }

    pub(super) fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Takes into account that `head` was once the first key, so that none is older.
    pub(super) fn start_at(&mut self, head: Position) {
        if let Some(at) = self.near.iter().position(|position| *position == head) {
            self.near.truncate(at + 1);
            (self.first, self.is_complete) = (None, self.is_direct);
        }
    }

    pub(super) fn retain(&mut self, exists: impl Fn(Position) -> bool) {
        self.near.retain(|position| exists(*position));
        self.first = self.first.filter(|position| exists(*position));
    }
}

/// A waiting member, and where to report its admission. Dropping the sender makes it resubmit its claim.
pub(super) type Subscriber = (Position, watch::Sender<bool>);

/// A member's registration with the task that watches its queue.
#[derive(Clone, Debug)]
pub(super) struct Subscription {
    pub(super) position: Position,
    pub(super) is_admitted: watch::Receiver<bool>,
    /// When to check that the member's key still exists.
    pub(super) poll_at: Instant,
    /// Keeps the task running.
    pub(super) _watcher: mpsc::UnboundedSender<Subscriber>,
}

type Table = Mutex<HashMap<Name, Weak<QueueCache>>>;

/// One cache per queue, kept for as long as a claim uses it.
#[derive(Debug, Default)]
pub(super) struct Queues(Arc<Table>);

#[derive(Debug)]
pub(super) struct QueueCache {
    pub(super) name: Name,
    queues: Weak<Table>,
    /// The latest snapshot, and when its holder was last confirmed.
    last: Mutex<Option<(Arc<Queue>, Instant)>>,
    /// The key of this process that was last handed the lock exclusively.
    pub(super) head: Mutex<Option<Position>>,
    /// When a member of this process last timed out.
    timed_out: Mutex<Option<Instant>>,
    /// Held while the queue is being read.
    pub(super) reading: tokio::sync::Mutex<()>,
    /// The inbox of the task that watches the queue while members wait.
    pub(super) watcher: Mutex<Option<mpsc::WeakUnboundedSender<Subscriber>>>,
    /// That task's copy of the queue. Each task has its own, because one that is ending may overlap the next.
    pub(super) live: Mutex<Arc<Mutex<LiveQueue>>>,
}

impl Queues {
    pub(super) fn of(&self, name: &Name) -> Arc<QueueCache> {
        let mut queues = locked(&self.0);
        if let Some(known) = queues.get(name).and_then(Weak::upgrade) {
            return known;
        }
        let new = Arc::new(QueueCache {
            name: name.clone(),
            queues: Arc::downgrade(&self.0),
            last: Mutex::default(),
            head: Mutex::default(),
            timed_out: Mutex::default(),
            reading: tokio::sync::Mutex::default(),
            watcher: Mutex::default(),
            live: Mutex::default(),
        });
        queues.insert(name.clone(), Arc::downgrade(&new));
        new
    }

    /// The cache, if a claim is using it.
    pub(super) fn get(&self, name: &Name) -> Option<Arc<QueueCache>> {
        locked(&self.0).get(name).and_then(Weak::upgrade)
    }

    pub(super) fn count(&self) -> usize {
        locked(&self.0).len()
    }
}

impl Drop for QueueCache {
    fn drop(&mut self) {
        let Some(queues) = self.queues.upgrade() else { return };
        let mut queues = locked(&queues);
        // A new cache may have replaced this one.
        if queues.get(&self.name).is_some_and(|known| known.strong_count() == 0) {
            queues.remove(&self.name);
        }
    }
}

impl QueueCache {
    pub(super) fn last(&self) -> Option<Arc<Queue>> {
        locked(&self.last).as_ref().map(|(queue, _)| queue.clone())
    }

    pub(super) fn update(&self, queue: Arc<Queue>) {
        *locked(&self.last) = Some((queue, clock::now()));
    }

    pub(super) fn live(&self) -> Arc<Mutex<LiveQueue>> {
        locked(&self.live).clone()
    }

    pub(super) fn record_timeout(&self) {
        *locked(&self.timed_out) = Some(clock::now());
    }

    /// Whether members of this process are timing out in a long queue.
    pub(super) fn is_overloaded(&self) -> bool {
        let timed_out = *locked(&self.timed_out);
        timed_out.is_some_and(|at| clock::now().since(at) < OVERLOAD_MEMORY)
            && self.last().is_some_and(|queue| queue.is_long() && queue.has_waiters())
    }

    /// A recent snapshot, if the lock is overloaded and members of this process still wait for it.
    pub(super) fn crowd(&self) -> Option<Arc<Queue>> {
        let has_waiters = locked(&self.watcher).as_ref().is_some_and(|inbox| inbox.strong_count() > 0);
        let (queue, seen) = locked(&self.last).clone()?;
        (has_waiters && clock::now().since(seen) < HOLDER_CACHE_TTL && self.is_overloaded()).then_some(queue)
    }

    /// The holder, if it was confirmed within [`HOLDER_CACHE_TTL`].
    pub(super) fn recent_holder(&self) -> Option<KeyValue> {
        let last = locked(&self.last);
        let (queue, seen) = last.as_ref()?;
        queue.holder.clone().filter(|_| clock::now().since(*seen) < HOLDER_CACHE_TTL)
    }

    /// Records that `holder` holds the lock now.
    pub(super) fn confirm_holder(&self, holder: &KeyValue) {
        if let Some((queue, seen)) = &mut *locked(&self.last)
            && queue.holder.as_ref().is_some_and(|known| known.create_revision == holder.create_revision)
        {
            *seen = clock::now();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A queue of keys with these create revisions.
    fn queue(created: impl IntoIterator<Item = i64>, revision: i64) -> Queue {
        let (keyspace, name) = (Keyspace::new(""), Name::new("a").unwrap());
        let kv = |created| KeyValue {
            key: keyspace.key(&name, 1_000 - created),
            create_revision: created,
            ..KeyValue::default()
        };
        let kvs: Vec<_> = created.into_iter().map(kv).collect();
        Queue::new(&keyspace, &name, &kvs, revision)
    }

    #[test]
    fn waiter_tracks_the_nearest_keys_and_the_head() {
        let ahead = queue(1..=30, 30).ahead_of(21);
        assert_eq!(
            ahead.known().map(|position| position.created).collect::<Vec<_>>(),
            [20, 19, 18, 17, 16, 15, 14, 13, 1]
        );
        assert_eq!(ahead.direct().map(|position| position.created), Some(20));
        assert!(!ahead.is_complete() && !ahead.is_known_empty());
        // A claim that joined after the snapshot may have unknown keys directly ahead.
        assert_eq!(queue(1..=30, 30).ahead_of(35).direct(), None);
        assert!(queue(1..=30, 30).ahead_of(1).is_known_empty());
        assert!(!queue([], 30).ahead_of(31).is_known_empty(), "later arrivals are unknown");
    }

    #[test]
    fn waiter_is_first_exactly_when_all_keys_ahead_are_gone() {
        let mut random = fastrand::Rng::with_seed(3);
        for round in 0..500 {
            let count = random.i64(1..40);
            let mut queued: Vec<i64> = (1..=count).collect();
            // Each waiter starts from a snapshot of a random age.
            let mut read = |own: i64| {
                let revision = random.i64(1..=count);
                (own, queue(1..=revision, revision).ahead_of(own))
            };
            let mut waiting: HashMap<i64, Ahead> = queued.iter().map(|own| read(*own)).collect();
            while let Some(head) = queue(queued.first().copied(), count).first() {
                let is_in_order = random.bool();
                let left = queued.remove(if is_in_order { 0 } else { random.usize(..queued.len()) });
                waiting.remove(&left);
                for (own, ahead) in &mut waiting {
                    if random.bool() {
                        ahead.start_at(head);
                    }
                    ahead.retain(|position| queued.contains(&position.created));
                    let is_first = queued[0] == *own;
                    assert!(is_first || !ahead.is_known_empty(), "round {round}: {own} among {queued:?}");
                    if ahead.next().is_none() && !ahead.is_known_empty() {
                        *ahead = queue(queued.iter().copied(), count).ahead_of(*own);
                    }
                    assert_eq!(ahead.is_known_empty(), is_first, "round {round}: {own} among {queued:?}");
                    assert!(ahead.next().is_none_or(|next| next.created < *own));
                }
            }
        }
    }

    #[test]
    fn unused_queue_cache_is_dropped() {
        let queues = Queues::default();
        let (a, b) = (Name::new("a").unwrap(), Name::new("b").unwrap());
        let (first, second) = (queues.of(&a), queues.of(&a));
        assert!(Arc::ptr_eq(&first, &second));
        let other = queues.of(&b);
        drop((first, other));
        assert_eq!(queues.count(), 1);
        drop(second);
        assert_eq!(queues.count(), 0);
    }
}
