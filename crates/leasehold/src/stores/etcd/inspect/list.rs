//! Inspecting and listing locks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::stream::{self, StreamExt as _};

use crate::clock::Instant;
use crate::stores::etcd::EtcdStore;
use crate::stores::etcd::client::connection::MAX_BATCH;
use crate::stores::etcd::format::keys::{holder, token, waiter};
use crate::stores::etcd::format::messages::{KeyValue, RangeRequest};
use crate::stores::etcd::queue::holders::holders_in;
use crate::types::{Holder, LockView, Name, Page, Query, Result};

/// Keys per page of a scan. Values are skipped, because those of other programs may be large.
const PAGE_SIZE: i64 = 1000;

const MAX_CONCURRENT_LEASE_READS: usize = 32;
/// The remaining time of a key that has left this many leases during one query is unknown.
const MAX_MOVES: usize = 4;

/// The keys of each lock, oldest first.
type Locks = BTreeMap<Name, Vec<KeyValue>>;

/// The remaining time of each holder's key, if known.
type Remaining = BTreeMap<Vec<u8>, Duration>;

impl EtcdStore {
    pub(crate) async fn query(&self, query: &Query) -> Result<Page<LockView>> {
        match query {
            Query::One(name) => {
                let deadline = self.client.deadline(None);
                let (keys, _) = self.read_keys(name, deadline).await?;
                let holders = holders_in(&keys).iter().collect();
                let view = view(name.clone(), &keys, &self.remaining_of(holders, deadline).await, true);
                Ok(Page { items: vec![view], next: None })
            }
            Query::Waits { owner } => Ok(Page { items: self.waits_of(owner).await?, next: None }),
            Query::Prefix { prefix, after, limit } => {
                let limit = (*limit).max(1);
                let mut locks = self.scan(prefix, after.as_ref(), limit.saturating_add(1)).await?;
                let more = locks.len() > limit;
                while locks.len() > limit {
                    locks.pop_last();
                }
                let next = locks.keys().next_back().filter(|_| more).cloned();
                let locks = self.with_values(locks).await?;
                let holders = locks.values().flat_map(|keys| holders_in(keys)).collect();
                let remaining = self.remaining_of(holders, self.client.deadline(None)).await;
                let items = locks.into_iter().map(|(name, keys)| view(name, &keys, &remaining, false));
                Ok(Page { items: items.collect(), next })
            }
        }
    }

    /// A key that has moved since it was read is followed to its new lease. Its old one may be gone, and `break` would
    /// take that for the end of the hold.
    async fn remaining_of(&self, holders: Vec<&KeyValue>, deadline: Instant) -> Remaining {
        let mut remaining = Remaining::new();
        let mut open: Vec<_> = holders.into_iter().map(|kv| (kv, kv.lease)).collect();
        for _ in 0..MAX_MOVES {
            let times = self.times_to_live(open.iter().map(|(_, lease)| *lease).collect(), deadline).await;
            let mut ended = Vec::new();
            for (kv, lease) in std::mem::take(&mut open) {
                match times.get(&lease).copied().flatten() {
                    Some(Duration::ZERO) => ended.push((kv, lease)),
                    time => remaining.extend(time.map(|time| (kv.key.clone(), time))),
                }
            }
            for batch in ended.chunks(MAX_BATCH) {
                let reads = batch.iter().map(|(kv, _)| RangeRequest::one(&kv.key).into()).collect();
                let Ok(reply) = self.client.read_all(reads, deadline).await else { return remaining };
                for (&(kv, lease), now) in batch.iter().zip(reply.into_reads()) {
                    if let Some(moved) = now.filter(|now| now.value == kv.value && now.lease != lease) {
                        open.push((kv, moved.lease));
                    } else {
                        remaining.insert(kv.key.clone(), Duration::ZERO);
                    }
                }
            }
        }
        remaining
    }

    async fn times_to_live(
        &self,
        leases: BTreeSet<i64>,
        deadline: Instant,
    ) -> BTreeMap<i64, Option<Duration>> {
        // ID 0 means that the key has no lease.
        let leases = leases.into_iter().filter(|id| *id != 0);
        let reads = leases.map(|id| async move { (id, self.leases.time_to_live(id, deadline).await) });
        stream::iter(reads).buffer_unordered(MAX_CONCURRENT_LEASE_READS).collect().await
    }

    /// Returns the keys, without values, of the first `names` locks that start with `prefix` and follow
    /// `after`.
    async fn scan(&self, prefix: &[u8], after: Option<&Name>, names: usize) -> Result<Locks> {
        let (mut from, end) = self.keyspace.span_of_all(prefix);
        let mut locks = Locks::new();
        // In etcdctl's format, key order differs from name order (`a!/1` sorts before `a/1`), so every page
        // of names requires a scan of all keys.
        loop {
            let request = RangeRequest::all((from, end.clone())).without_values().at_most(PAGE_SIZE);
            let deadline = self.client.deadline(None);
            let reply = self.client.read(request, deadline).await?;
            let last = reply.kvs.last().map(|kv| kv.key.clone());
            for kv in reply.kvs {
                let name = self.keyspace.name_of(&kv.key).filter(|name| name.is_listed_under(prefix));
                if let Some(name) = name.filter(|name| after.is_none_or(|after| name > after)) {
                    locks.entry(name).or_default().push(kv);
                }
            }
            while locks.len() > names {
                locks.pop_last();
            }
            match last.filter(|_| reply.more) {
                Some(last) => from = [&*last, b"\0"].concat(),
                None => break,
            }
        }
        for keys in locks.values_mut() {
            keys.sort_by_key(|kv| kv.create_revision);
        }
        Ok(locks)
    }

    /// Reads the value of each holder's key.
    async fn with_values(&self, mut locks: Locks) -> Result<Locks> {
        let mut wanted: Vec<&mut KeyValue> = Vec::new();
        for keys in locks.values_mut() {
            let holders = holders_in(keys).len();
            wanted.extend(&mut keys[..holders]);
        }
        for batch in wanted.chunks_mut(MAX_BATCH) {
            let reads = batch.iter().map(|kv| RangeRequest::one(&kv.key).into()).collect();
            let deadline = self.client.deadline(None);
            let reply = self.client.read_all(reads, deadline).await?;
            for (kv, read) in batch.iter_mut().zip(reply.into_reads()) {
                match read.filter(|read| read.create_revision == kv.create_revision) {
                    Some(read) => **kv = read,
                    // Deleted in the meantime.
                    None => kv.key.clear(),
                }
            }
        }
        for (name, keys) in &mut locks {
            if keys.len() > 1 && keys.iter().any(|kv| kv.key.is_empty()) {
                // The next waiter may hold the lock now, and its value has not been read.
                (*keys, _) = self.read_keys(name, self.client.deadline(None)).await?;
            }
            keys.retain(|kv| !kv.key.is_empty());
        }
        locks.retain(|_, keys| !keys.is_empty());
        Ok(locks)
    }
}

fn view(name: Name, keys: &[KeyValue], remaining: &Remaining, with_waiters: bool) -> LockView {
    let (holders, waiters) = keys.split_at(holders_in(keys).len());
    let describe = |kv: &KeyValue| Holder { remaining: remaining.get(&kv.key).copied(), ..holder(kv) };
    let mut view = LockView::free(name).with_holders(holders.iter().map(describe).collect());
    view.last_token = holders.last().map(|kv| token(kv.create_revision));
    view.waiters = waiters.len() as u64;
    if with_waiters {
        view.queue = waiters.iter().map(waiter).collect();
    }
    view
}
