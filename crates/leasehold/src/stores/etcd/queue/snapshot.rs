//! Snapshots of the queues in which this process's claims wait.
//!
//! The server has no index on create revision, so every ordered query scans the whole queue. But keys only
//! ever join at the back, so one snapshot serves every claim that was queued when it was taken, for as long
//! as it waits. After that a claim reads only individual keys: its own and a few ahead of it.

use super::holders::{LiveQueue, blockers, count_holders, queue_blockers};
use crate::stores::etcd::format::keys::{Keyspace, Position};
use crate::stores::etcd::format::messages::KeyValue;
use crate::types::Name;

/// How many of the keys directly ahead a waiter tracks.
const MAX_TRACKED: usize = 8;

/// A snapshot of a queue.
#[derive(Debug)]
pub(crate) struct Queue {
    pub(crate) revision: i64,
    /// The positions of the lock's keys, sorted oldest first.
    positions: Vec<Position>,
    /// How many of `positions` hold the lock.
    holders: usize,
    /// The number of keys in the range that belong to nested names or other programs.
    strays: usize,
    /// The first key, unless it was deleted before its value was read.
    pub(crate) holder: Option<KeyValue>,
}

impl Queue {
    /// Builds a snapshot from all keys under the name.
    pub(crate) fn new(keyspace: &Keyspace, name: &Name, kvs: &[KeyValue], revision: i64) -> Self {
        let mut positions: Vec<Position> = kvs.iter().filter_map(|kv| keyspace.position(name, kv)).collect();
        let strays = kvs.len() - positions.len();
        positions.sort_unstable();
        // The reads of one transaction may overlap.
        positions.dedup();
        let holder = positions.first().map(|first| keyspace.key_at(name, *first));
        let holder = holder.and_then(|key| kvs.iter().find(|kv| kv.key == key).cloned());
        let holders = count_holders(positions.iter().map(|position| position.mode()));
        Self { revision, positions, holders, strays, holder }
    }

    pub(crate) fn positions(&self) -> &[Position] {
        &self.positions
    }

    pub(crate) fn holders(&self) -> &[Position] {
        &self.positions[..self.holders]
    }

    pub(crate) fn contains(&self, position: Position) -> bool {
        self.positions.binary_search(&position).is_ok()
    }

    pub(crate) fn holds(&self, position: Position) -> bool {
        self.holders().binary_search(&position).is_ok()
    }

    pub(crate) fn has_waiters(&self) -> bool {
        self.positions.len() > self.holders
    }

    /// Keys ahead of `own` that block it while they all exist, if there are few enough for a transaction.
    pub(crate) fn blockers(&self, own: Position) -> Option<Vec<Position>> {
        let ahead = self.before(own.created);
        let (holders, waiters) = ahead.split_at(self.holders.min(ahead.len()));
        blockers(own.mode(), holders).or_else(|| queue_blockers(*waiters.first()?, holders))
    }

    pub(crate) fn to_live(&self) -> LiveQueue {
        LiveQueue::new(&self.positions, self.revision)
    }

    pub(crate) fn before(&self, created: i64) -> &[Position] {
        &self.positions[..self.count_before(created)]
    }

    pub(crate) fn count_before(&self, created: i64) -> usize {
        self.positions.partition_point(|position| position.created < created)
    }

    /// What this snapshot shows of the keys ahead of the one created at `created`.
    pub(crate) fn ahead_of(&self, created: i64) -> Ahead {
        let before = self.before(created);
        let is_direct = self.revision >= created;
        Ahead {
            near: before.iter().rev().take(MAX_TRACKED).copied().collect(),
            first: before.first().copied().filter(|_| before.len() > MAX_TRACKED),
            is_direct,
            is_complete: is_direct && before.len() <= MAX_TRACKED,
        }
    }

    pub(crate) fn first(&self) -> Option<Position> {
        self.positions.first().copied()
    }

    /// Estimates how many of `keys` under the name are claims on this lock.
    pub(crate) fn claims_among(&self, keys: i64) -> usize {
        usize::try_from(keys).unwrap_or_default().saturating_sub(self.strays)
    }

    /// Whether the queue is too long to read for every claim that joins.
    pub(crate) fn is_long(&self) -> bool {
        self.positions.len() > MAX_TRACKED * 4
    }
}

/// The keys known to be ahead of a waiter. The set only shrinks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Ahead {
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
    pub(crate) fn empty() -> Self {
        Self { near: Vec::new(), first: None, is_direct: true, is_complete: true }
    }

    pub(crate) fn known(&self) -> impl Iterator<Item = Position> + '_ {
        self.near.iter().chain(&self.first).copied()
    }

    /// The key to watch.
    pub(crate) fn next(&self) -> Option<Position> {
        self.known().next()
    }

    /// The key directly ahead, if known.
    pub(crate) fn direct(&self) -> Option<Position> {
        self.near.first().copied().filter(|_| self.is_direct)
    }

    /// Whether the snapshot had the waiter's own key, so that the waiter may be next once these keys are gone.
    pub(crate) fn is_direct(&self) -> bool {
        self.is_direct
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.is_complete
    }

    pub(crate) fn retain(&mut self, exists: impl Fn(Position) -> bool) {
        self.near.retain(|position| exists(*position));
        self.first = self.first.filter(|position| exists(*position));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::collections::HashMap;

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

    fn seems_first(ahead: &Ahead) -> bool {
        ahead.next().is_none() && ahead.is_complete()
    }

    #[test]
    fn waiter_tracks_the_nearest_keys_and_the_head() {
        let ahead = queue(1..=30, 30).ahead_of(21);
        assert_eq!(
            ahead.known().map(|position| position.created).collect::<Vec<_>>(),
            [20, 19, 18, 17, 16, 15, 14, 13, 1]
        );
        assert_eq!(ahead.direct().map(|position| position.created), Some(20));
        assert!(!ahead.is_complete());
        // A claim that joined after the snapshot may have unknown keys directly ahead.
        assert_eq!(queue(1..=30, 30).ahead_of(35).direct(), None);
        assert!(seems_first(&queue(1..=30, 30).ahead_of(1)));
        assert!(!seems_first(&queue([], 30).ahead_of(31)), "later arrivals are unknown");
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
            while !queued.is_empty() {
                let is_in_order = random.bool();
                let left = queued.remove(if is_in_order { 0 } else { random.usize(..queued.len()) });
                waiting.remove(&left);
                for (own, ahead) in &mut waiting {
                    ahead.retain(|position| queued.contains(&position.created));
                    let is_first = queued[0] == *own;
                    assert!(is_first || !seems_first(ahead), "round {round}: {own} among {queued:?}");
                    if ahead.next().is_none() && !seems_first(ahead) {
                        *ahead = queue(queued.iter().copied(), count).ahead_of(*own);
                    }
                    assert_eq!(seems_first(ahead), is_first, "round {round}: {own} among {queued:?}");
                    assert!(ahead.next().is_none_or(|next| next.created < *own));
                }
            }
        }
    }
}
