//! The keys of the *line*, which is the advisory queue of a mutex. This module does no I/O.
//!
//! A waiting process has a *place*, `NAME/.lock-line-INDEX-ID`. The *flag*, `NAME/.lock-line`, exists while there are
//! places, so that a claim can check for all of them with one condition. These keys have no session.
//!
//! A place has its waiter's [`Rank`] in its flags and value, so that the next waiter can reuse its name. A place
//! stays until a client deletes it, so one that 0.1.8 has left, with the rank only in its name, must still be read.

use super::keys::WAITER;
use super::messages::{Entry, Op};
use crate::types::ClaimId;

const FLAG: &str = "-line";

pub(crate) fn flag_key(lock_key: &str) -> String {
    format!("{lock_key}{FLAG}")
}

/// The key of a place, whose name says nothing about its rank. Other clients recognise it by this form.
pub(crate) fn place_key(lock_key: &str, random: ClaimId) -> String {
    Rank { index: u64::MAX, id: random }.key(lock_key)
}

/// The key of the lock that a place or a flag belongs to. `None` for any other key.
pub(crate) fn lock_of(key: &str) -> Option<&str> {
    let (lock_key, rest) = key.rsplit_once(FLAG)?;
    (lock_key.ends_with("/.lock") && (rest.is_empty() || Rank::parse(rest).is_some())).then_some(lock_key)
}

/// A waiter's claim, and when it arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Rank {
    /// Consul's index when the waiter arrived.
    pub(crate) index: u64,
    pub(crate) id: ClaimId,
}

impl Rank {
    /// The operation that gives the place at `key` to this waiter.
    pub(crate) fn write_to(self, key: &str) -> Op<'_> {
        Op::new("set", key).with(&self.id.to_string(), self.index)
    }

    fn stored_in(entry: &Entry) -> Option<Self> {
        Some(Self { index: entry.flags, id: ClaimId::parse(str::from_utf8(&entry.value).ok()?)? })
    }

    fn key(self, lock_key: &str) -> String {
        format!("{lock_key}{FLAG}-{}-{}", self.index, self.id)
    }

    fn parse(suffix: &str) -> Option<Self> {
        let (index, id) = suffix.strip_prefix('-')?.split_once('-')?;
        Some(Self { index: index.parse().ok()?, id: ClaimId::parse(id)? })
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Place {
    rank: Rank,
    /// The ID in the name, by which all clients order places with the same index.
    tie_break: ClaimId,
    pub(crate) key: String,
    pub(crate) modify_index: u64,
}

/// A lock's line, according to one read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Line {
    /// The oldest first.
    pub(crate) places: Vec<Place>,
    flag: Option<String>,
    /// Whether a waiter has a key in the queue of readers and permits, which takes precedence over the line.
    pub(crate) has_queue: bool,
}

impl Line {
    /// Finds the line among the entries that start with `lock_key`.
    pub(crate) fn of(lock_key: &str, entries: &[Entry]) -> Self {
        let mut line = Self::default();
        for entry in entries {
            let Some(suffix) = entry.key.strip_prefix(lock_key) else { continue };
            if suffix == FLAG {
                line.flag = Some(entry.key.clone());
            } else if let Some(named) = suffix.strip_prefix(FLAG).and_then(Rank::parse) {
                let Rank { index, id } = Rank::stored_in(entry).unwrap_or(named);
                // An index from before a rebuild of the cluster would keep its place last for a long time.
                let rank = Rank { index: index.min(entry.create_index), id };
                line.places.push(Place {
                    rank,
                    tie_break: named.id,
                    key: entry.key.clone(),
                    modify_index: entry.modify_index,
                });
            } else if suffix.starts_with(WAITER) && !suffix.contains('/') {
                line.has_queue |= entry.session().is_some();
            }
        }
        line.places.sort_unstable_by_key(|place| (place.rank.index, place.tie_break));
        line
    }

    fn position(&self, id: ClaimId) -> Option<usize> {
        self.places.iter().position(|place| place.rank.id == id)
    }

    /// Whether both the waiter's place and the flag exist.
    pub(crate) fn shows(&self, id: ClaimId) -> bool {
        self.flag.is_some() && self.position(id).is_some()
    }

    /// The places ahead of a waiter, which need not have one itself.
    pub(crate) fn ahead_of(&self, rank: Rank) -> &[Place] {
        let by_rank = || self.places.partition_point(|place| place.rank.index <= rank.index);
        &self.places[..self.position(rank.id).unwrap_or_else(by_rank)]
    }

    pub(crate) fn first(&self) -> Option<ClaimId> {
        self.places.first().map(|place| place.rank.id)
    }

    /// Adds the flag to the keys of some places, unless another place needs it.
    pub(crate) fn with_unused_flag(&self, mut keys: Vec<String>) -> Vec<String> {
        if self.places.iter().all(|place| keys.contains(&place.key)) {
            keys.extend(self.flag.clone());
        }
        keys
    }

    /// Those of `keys` that are still places, and the flag if no other place needs it.
    pub(crate) fn remains_of(&self, keys: &[String]) -> Vec<String> {
        let places = self.places.iter().map(|place| &place.key);
        self.with_unused_flag(places.filter(|key| keys.contains(key)).cloned().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::arbitrary::{check, number};

    const LOCK: &str = "app/a-line/.lock";

    fn entry(key: &str, index: u64) -> Entry {
        serde_json::from_value(serde_json::json!({"Key": key, "CreateIndex": index, "ModifyIndex": index}))
            .unwrap()
    }

    fn rank(index: u64, id: u8) -> Rank {
        Rank { index, id: ClaimId::from_bytes([id; 16]) }
    }

    #[test]
    fn waiters_agree_on_their_order_whatever_their_indexes() {
        check(500, |random| {
            let ranks: Vec<_> = (0..8).map(|id| rank(number(random), id)).collect();
            let entries: Vec<_> = ranks.iter().map(|it| entry(&it.key(LOCK), number(random))).collect();
            assert!(entries.iter().all(|entry| lock_of(&entry.key) == Some(LOCK)));
            let line = Line::of(LOCK, &entries);
            let mut positions: Vec<_> = ranks.iter().map(|rank| line.ahead_of(*rank).len()).collect();
            positions.sort_unstable();
            assert_eq!(positions, [0, 1, 2, 3, 4, 5, 6, 7]);
        });
    }

    #[test]
    fn index_from_before_a_rebuild_counts_as_that_of_the_write() {
        let line = Line::of(LOCK, &[entry(&rank(900, 1).key(LOCK), 10)]);
        assert_eq!([9, 11].map(|index| line.ahead_of(rank(index, 2)).len()), [0, 1]);
    }

    #[test]
    fn keys_of_other_locks_and_programs_are_no_part_of_the_line() {
        let nested = format!("{}/.lock", rank(1, 1).key(LOCK));
        for key in [LOCK, &nested, "app/a-line/.lock-line/.lock", "app/a-line/.lock-lines", "app/off-line"] {
            assert_eq!((lock_of(key), Line::of(LOCK, &[entry(key, 1)])), (None, Line::default()), "{key}");
        }
    }

    #[test]
    fn flag_goes_with_the_last_place() {
        let keys = [rank(1, 1).key(LOCK), rank(2, 2).key(LOCK), flag_key(LOCK)];
        let line = Line::of(LOCK, &keys.each_ref().map(|key| entry(key, 5)));
        assert_eq!(line.remains_of(&keys[..1]), keys[..1]);
        assert_eq!(line.remains_of(&keys[..2]), keys);
    }
}
