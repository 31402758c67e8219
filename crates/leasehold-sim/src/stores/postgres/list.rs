//! A model of `list_one`, `list_held` and `list_waits` in `sql/list.sql`.

use super::tables::{Lock, Tables, Waiter};
use super::wire::Type::{Bytea, Int8, Text};
use super::wire::{Column, Table, Value, blob, int8};

const ENTRY: &[Column] = &[
    ("kind", Text),
    ("name", Bytea),
    ("now", Int8),
    ("waiters", Int8),
    ("place", Int8),
    ("claim", Bytea),
    ("mode", Text),
    ("token", Int8),
    ("remaining", Int8),
    ("since", Int8),
    ("record", Bytea),
];

pub(super) fn one(tables: &Tables, name: &[u8], now: i64) -> Table {
    let lock = tables.locks.get(name).cloned().unwrap_or_default();
    let waiters: Vec<_> = lock.live_waiters(now).collect();
    Table { columns: ENTRY, rows: entries(name, &lock, &waiters, now) }
}

pub(super) fn held(tables: &Tables, prefix: &[u8], after: &[u8], count: i64, now: i64) -> Table {
    let is_note = |name: &[u8]| name.starts_with(b"leasehold:note:");
    let is_asked = |name: &[u8]| name.starts_with(prefix) && name > after && is_note(name) == is_note(prefix);
    let held =
        tables.locks.iter().filter(|(name, lock)| is_asked(name) && lock.live_holders(now).next().is_some());
    let rows = held.zip(0..count).flat_map(|((name, _), _)| one(tables, name, now).rows);
    Table { columns: ENTRY, rows: rows.filter(|row| row[0] != Some(blob("waiter"))).collect() }
}

pub(super) fn waits(tables: &Tables, pattern: &[u8], now: i64) -> Table {
    let is_own = |waiter: &&Waiter| {
        let record = &waiter.claim.record;
        let owner = record.windows(8).position(|part| part == b"\"owner\":");
        owner.is_some_and(|at| record[at..].starts_with(pattern))
    };
    let mut rows = Vec::new();
    for (name, lock) in &tables.locks {
        let own: Vec<_> = lock.live_waiters(now).filter(is_own).collect();
        if !own.is_empty() {
            rows.extend(entries(name, lock, &own, now));
        }
    }
    Table { columns: ENTRY, rows }
}

fn entries(name: &[u8], lock: &Lock, waiters: &[&Waiter], now: i64) -> Vec<Vec<Value>> {
    let entry = |kind: &str, rest: [Value; 7]| -> Vec<Value> {
        [blob(kind), blob(name), int8(now), int8(waiters.len())].map(Some).into_iter().chain(rest).collect()
    };
    let mut rows = vec![entry("lock", [None, None, None, lock.last_token.map(int8), None, None, None])];
    let holders = lock
        .live_holders(now)
        .map(|it| ("holder", &it.claim, [None, Some(it.token), Some(it.expires - now), Some(it.since)]));
    let waiters =
        waiters.iter().map(|it| ("waiter", &it.claim, [Some(it.place), None, None, Some(it.since)]));
    for (kind, claim, numbers) in holders.chain(waiters) {
        let [place, token, remaining, since] = numbers.map(|number| number.map(int8));
        let [id, mode, record] = [blob(&claim.id), blob(&claim.mode), blob(&claim.record)].map(Some);
        rows.push(entry(kind, [place, id, mode, token, remaining, since, record]));
    }
    rows
}
