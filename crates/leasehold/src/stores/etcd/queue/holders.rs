//! Which keys hold a lock: the longest prefix of the queue in which each key can join those before it.
//!
//! Keys join only at the back, and deleting one never blocks another. A holder therefore keeps the lock until
//! its key is deleted, unless a restore brings back older keys.

use std::collections::BTreeSet;

use crate::clock::collections::HashMap;
use crate::stores::etcd::client::connection::MAX_BATCH;
use crate::stores::etcd::format::keys::{Position, mode_of};
use crate::stores::etcd::format::messages::KeyValue;
use crate::types::Mode;

/// How many waiters lie between a claim and its nearby blockers, so that it has time to prepare for its turn.
const NOTICE: usize = 2;

/// The holders of a lock, summarized so that a claim is judged in constant time.
#[derive(Clone, Copy, Debug, Default)]
struct Group {
    /// The mode of any holder.
    mode: Option<Mode>,
    permits: u32,
}

impl Group {
    fn accepts(self, mode: Mode) -> bool {
        mode.can_join(self.mode.map(|held| match held {
            Mode::Permit { of, .. } => Mode::Permit { count: self.permits, of },
            other => other,
        }))
    }

    fn try_add(&mut self, mode: Mode) -> bool {
        let is_accepted = self.accepts(mode);
        if is_accepted {
            *self = Self { mode: Some(mode), permits: self.permits + mode.permits() };
        }
        is_accepted
    }
}

/// The number of holders in a queue with these modes.
pub(crate) fn count_holders(queue: impl IntoIterator<Item = Mode>) -> usize {
    let mut group = Group::default();
    queue.into_iter().take_while(|mode| group.try_add(*mode)).count()
}

/// The holders among a lock's keys, which are sorted oldest first.
pub(crate) fn holders_in(keys: &[KeyValue]) -> &[KeyValue] {
    &keys[..count_holders(keys.iter().map(|kv| mode_of(&kv.key)))]
}

/// Returns the oldest holders that suffice to block a claim of `mode`. Returns `None` if the claim can join
/// the holders, or if the blockers do not fit in a transaction.
pub(crate) fn blockers<'a>(
    mode: Mode,
    holders: impl IntoIterator<Item = &'a Position>,
) -> Option<Vec<Position>> {
    let (mut group, mut blockers) = (Group::default(), Vec::new());
    for holder in holders.into_iter().take(MAX_BATCH) {
        group.try_add(holder.mode());
        blockers.push(*holder);
        if !group.accepts(mode) {
            return Some(blockers);
        }
    }
    None
}

/// Returns keys that, while they all exist, block `waiter` and every claim behind it. The keys include
/// `waiter`.
pub(crate) fn queue_blockers<'a>(
    waiter: Position,
    holders: impl IntoIterator<Item = &'a Position>,
) -> Option<Vec<Position>> {
    let mut keys = blockers(waiter.mode(), holders)?;
    keys.push(waiter);
    Some(keys)
}

/// Returns sets of `older` keys that block a claim of `mode` while one key of each set exists. The sets have
/// at most `limit` keys together. Returns `None` if the claim can join the `older` keys, or if blocking it
/// takes more than `limit / 2` sets.
///
/// Unlike [`blockers`], the sets outlast hand-offs, because the waiters ahead stand in for the holders.
pub(crate) fn obstacles(mode: Mode, older: &[Position], limit: usize) -> Option<Vec<Vec<Position>>> {
    let rivals: Vec<_> =
        older.iter().filter(|key| !mode.can_join([key.mode()])).take(limit).copied().collect();
    if !rivals.is_empty() {
        return Some(vec![rivals]);
    }
    let (holders, waiters) = older.split_at(count_holders(older.iter().map(|key| key.mode())));
    let (firsts, stand_ins) = match blockers(mode, holders) {
        Some(firsts) => (firsts.clone(), &older[firsts.len()..]),
        // The claim waits only for a waiter ahead, which later keys do not block.
        None => (queue_blockers(*waiters.first()?, holders)?, &[][..]),
    };
    let mut sets: Vec<_> = firsts.into_iter().map(|key| vec![key]).collect();
    for key in stand_ins.iter().take(limit.saturating_sub(sets.len())) {
        let fitting = sets.iter_mut().filter(|set| set[0].mode().permits() <= key.mode().permits());
        if let Some(smallest) = fitting.min_by_key(|set| set.len()) {
            smallest.push(*key);
        }
    }
    (sets.len() <= limit / 2).then_some(sets)
}

/// A snapshot of a queue, minus the keys that are known to have been deleted since.
#[derive(Debug, Default)]
pub(crate) struct LiveQueue {
    /// The revision of the snapshot.
    revision: i64,
    by_suffix: HashMap<i64, Position>,
    holders: BTreeSet<Position>,
    waiters: BTreeSet<Position>,
    group: Group,
}

impl LiveQueue {
    pub(crate) fn new(positions: &[Position], revision: i64) -> Self {
        let by_suffix = positions.iter().map(|position| (position.suffix, *position)).collect();
        let waiters = positions.iter().copied().collect();
        let mut queue = Self { revision, by_suffix, waiters, ..Self::default() };
        queue.admit();
        queue
    }

    /// Applies the deletion of a key at `revision`.
    pub(crate) fn remove(&mut self, suffix: i64, revision: i64) {
        if revision <= self.revision {
            // The snapshot already reflects the deletion. If the snapshot has this key, the key was created
            // again.
            return;
        }
        if let Some(position) = self.by_suffix.get(&suffix) {
            self.forget(*position);
        }
    }

    /// Removes the keys that a read `asked` for but did not find. `found` must be sorted.
    pub(crate) fn apply_read(&mut self, asked: &[Position], found: &[Position]) {
        for gone in asked.iter().filter(|key| found.binary_search(key).is_err()) {
            self.forget(*gone);
        }
    }

    /// Moves on to a later snapshot, without bringing back the keys that are known to be gone.
    pub(crate) fn merge(&mut self, positions: &[Position], revision: i64) {
        let may_exist = |key: &Position| !self.covers(*key) || self.contains(*key);
        let positions: Vec<_> = positions.iter().copied().filter(may_exist).collect();
        *self = Self::new(&positions, revision);
    }

    fn contains(&self, position: Position) -> bool {
        self.by_suffix.get(&position.suffix) == Some(&position)
    }

    fn forget(&mut self, position: Position) {
        if !self.contains(position) {
            return;
        }
        self.by_suffix.remove(&position.suffix);
        self.waiters.remove(&position);
        if self.holders.remove(&position) {
            self.group.mode = self.holders.first().map(|holder| holder.mode());
            self.group.permits -= position.mode().permits();
        }
        self.admit();
    }

    fn admit(&mut self) {
        while self.waiters.first().is_some_and(|next| self.group.try_add(next.mode())) {
            self.holders.extend(self.waiters.pop_first());
        }
    }

    /// Whether the key was created before the snapshot was taken.
    pub(crate) fn covers(&self, position: Position) -> bool {
        position.created <= self.revision
    }

    pub(crate) fn holds(&self, position: Position) -> bool {
        self.holders.contains(&position)
    }

    /// Whether the key is a waiter or behind one. The key may be newer than the snapshot.
    pub(crate) fn blocks(&self, position: Position) -> bool {
        self.waiters.first().is_some_and(|first| *first <= position)
    }

    /// The keys ahead of `position`, oldest first.
    pub(crate) fn before(&self, position: Position) -> impl DoubleEndedIterator<Item = Position> {
        self.holders.range(..position).chain(self.waiters.range(..position)).copied()
    }

    /// The waiters from `position` on, oldest first.
    pub(crate) fn waiters_from(&self, position: Position) -> impl Iterator<Item = Position> {
        self.waiters.range(position..).copied()
    }

    /// Returns keys shortly ahead of `position`, oldest first, that block it and every key behind it while
    /// they all exist. Returns `None` unless the waiters ahead outnumber those keys by `factor`.
    pub(crate) fn nearby_blockers(&self, position: Position, factor: usize) -> Option<Vec<Position>> {
        let waiter = *self.waiters.range(..position).nth_back(NOTICE)?;
        let (mode, mut keys) = (waiter.mode(), Vec::new());
        let competes = |key: &Position| (mode, key.mode()) != (Mode::Shared, Mode::Shared);
        let mut rivals = self.before(waiter).rev().filter(competes).take(MAX_BATCH - 1);
        while mode.can_join(keys.iter().map(|key: &Position| key.mode())) {
            keys.push(rivals.next()?);
        }
        keys.reverse();
        keys.push(waiter);
        self.waiters.range(..position).nth(factor * keys.len()).map(|_| keys)
    }

    /// See [`queue_blockers`].
    pub(crate) fn blockers(&self) -> Option<Vec<Position>> {
        queue_blockers(*self.waiters.first()?, &self.holders)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stores::etcd::format::suffix;
    use crate::types::ClaimId;

    fn random_key(random: &mut fastrand::Rng, created: u8) -> Position {
        let mode = match random.u8(..8) {
            0 => Mode::Exclusive,
            1 | 2 => Mode::Shared,
            _ => Mode::Permit { count: random.u32(1..=3), of: random.u32(3..=8) },
        };
        let suffix = suffix::for_member(mode, ClaimId::from_bytes([created; 16])).unwrap_or(created.into());
        assert_eq!(suffix::mode(suffix), mode);
        Position { created: created.into(), suffix }
    }

    fn modes(keys: &[Position]) -> impl Iterator<Item = Mode> {
        keys.iter().map(|key| key.mode())
    }

    #[test]
    fn claim_waits_while_one_key_of_each_obstacle_exists() {
        let mut random = fastrand::Rng::with_seed(6);
        for _ in 0..20_000 {
            let mut older: Vec<_> =
                (1..random.u8(1..9)).map(|created| random_key(&mut random, created)).collect();
            let mode = random_key(&mut random, 9).mode();
            let waits = |older: &[Position]| count_holders(modes(older).chain([mode])) <= older.len();
            let sets = obstacles(mode, &older, 20);
            assert_eq!(sets.is_some(), waits(&older), "{mode} behind {older:x?}");
            let Some(sets) = sets else { continue };
            let left: Vec<_> = sets.iter().map(|set| set[random.usize(..set.len())]).collect();
            older.retain(|key| left.contains(key));
            assert!(waits(&older), "{mode} behind {older:x?} of {sets:x?}");
        }
    }

    #[test]
    fn nearby_blockers_alone_include_a_waiter() {
        let mut random = fastrand::Rng::with_seed(7);
        let mut found = 0;
        for _ in 0..1000 {
            let keys: Vec<_> = (1..=20).map(|created| random_key(&mut random, created)).collect();
            let Some(blockers) = LiveQueue::new(&keys, 20).nearby_blockers(keys[19], 2) else { continue };
            assert!(blockers.is_sorted() && count_holders(modes(&blockers)) < blockers.len(), "{keys:x?}");
            found += 1;
        }
        assert!(found > 900, "{found}");
    }

    #[test]
    fn live_queue_follows_the_rule_whichever_key_leaves() {
        let mut random = fastrand::Rng::with_seed(5);
        for _ in 0..300 {
            let mut keys: Vec<_> = (1..=20).map(|created| random_key(&mut random, created)).collect();
            let mut queue = LiveQueue::new(&keys, 20);
            // An event from before the snapshot changes nothing.
            queue.remove(keys[0].suffix, 20);
            while !keys.is_empty() {
                let holders =
                    (0..keys.len()).take_while(|at| keys[*at].mode().can_join(modes(&keys[..*at]))).count();
                assert_eq!(count_holders(modes(&keys)), holders, "{keys:x?}");
                for (at, key) in keys.iter().enumerate() {
                    assert_eq!(
                        (queue.holds(*key), queue.blocks(*key)),
                        (at < holders, at >= holders),
                        "{keys:x?}"
                    );
                }
                let blocked = queue.blockers().map(|blockers| blockers[count_holders(modes(&blockers))]);
                assert_eq!(blocked, keys.get(holders).copied(), "{keys:x?}");
                queue.remove(keys.remove(random.usize(..keys.len())).suffix, 21);
            }
        }
    }
}
