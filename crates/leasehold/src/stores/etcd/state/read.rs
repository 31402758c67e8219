//! Reads of a lock's keys that several operations share.

use std::sync::Arc;

use super::claims::Entry;
use super::leases::foreign_lease;
use crate::clock::task::spawn_on;
use crate::clock::{self, Instant};
use crate::store::connect::flight::runtime_shut_down;
use crate::stores::etcd::EtcdStore;
use crate::stores::etcd::format::keys::{Position, claim_in, token};
use crate::stores::etcd::format::messages::{KeyValue, RangeRequest, RequestOp};
use crate::stores::etcd::queue::cache::QueueCache;
use crate::stores::etcd::queue::proof::Evidence;
use crate::stores::etcd::queue::snapshot::Queue;
use crate::types::{Error, Held, Mode, Name, Result};

/// The number of keys that are read per page. A key can be up to a kilobyte long.
const PAGE_SIZE: i64 = 10_000;

impl EtcdStore {
    /// Reads all keys of a lock, oldest first. Also returns the revision of the read.
    pub(crate) async fn read_keys(&self, name: &Name, deadline: Instant) -> Result<(Vec<KeyValue>, i64)> {
        let request = RangeRequest::oldest_first(self.keyspace.span(name));
        let reply = self.client.read(request, deadline).await?;
        let revision = reply.header.map_or(0, |header| header.revision);
        let own = reply.kvs.into_iter().filter(|kv| self.keyspace.is_of(name, &kv.key));
        Ok((own.collect(), revision))
    }

    /// Returns the entry for `held`, looking its key up on the server if the claim is not tracked.
    pub(crate) async fn entry_of(&self, held: &Held, deadline: Instant) -> Result<Option<Arc<Entry>>> {
        if let Some(entry) = self.claims.get(&held.name, held.id) {
            return Ok(Some(entry));
        }
        let request = RangeRequest::all(self.keyspace.span(&held.name)).created_at(created_of(held));
        let reply = self.client.read(request, deadline).await?;
        let found = reply.kvs.iter().find(|kv| self.is_key_of(held, kv));
        Ok(found.map(|found| self.adopt(held, found)))
    }

    /// Like [`entry_of`](Self::entry_of), but returns only a claim that has been proved to hold the lock.
    ///
    /// A handle is proved every time that it is used, because a backup may show its key still waiting.
    pub(crate) async fn holder_of(&self, held: &Held, deadline: Instant) -> Result<Option<Arc<Entry>>> {
        let known = self.claims.get(&held.name, held.id);
        let known = known.filter(|entry| entry.progress().place.granted().is_some());
        if known.is_some() && !held.is_handle {
            return Ok(known);
        }
        let (name, created) = (&held.name, created_of(held));
        let mut reads = vec![RangeRequest::all(self.keyspace.span(name)).created_at(created).into()];
        reads.extend(self.rival_reads(name, held.mode, created));
        let reply = self.client.read_all(reads, deadline).await?;
        let (revision, keys) = (reply.revision(), reply.into_keys());
        let found = keys.iter().find(|kv| self.is_key_of(held, kv));
        let Some(own) = found.and_then(|kv| self.keyspace.position(name, kv)) else {
            if let Some(entry) = known.filter(|entry| created == 0 || entry.created() == Some(created)) {
                self.forget_unless_doubtful(&entry);
            }
            return Ok(None);
        };
        if held.mode == Mode::Shared && own.mode() != Mode::Shared {
            // The search has skipped the readers, which can block this key.
            return Ok(None);
        }
        Ok(Evidence::new(&self.keyspace, name, keys, revision).prove(own).map(|proof| {
            let entry = self.adopt(held, proof.key());
            entry.progress().place.hold(&proof);
            entry
        }))
    }

    fn is_key_of(&self, held: &Held, kv: &KeyValue) -> bool {
        held.token.is_none_or(|held| held == token(kv.create_revision))
            && self.keyspace.is_of(&held.name, &kv.key)
            && claim_in(&kv.value) == Some(held.id)
    }

    fn adopt(&self, held: &Held, found: &KeyValue) -> Arc<Entry> {
        self.claims.adopt(&held.name, held.id, found.clone(), foreign_lease(found.lease))
    }

    /// Returns a snapshot taken at `revision` or later, when the claim had its key at `own`.
    ///
    /// A cached snapshot that lacks that key may be from before a restore, so the queue is then read again.
    pub(crate) async fn queue_with(
        &self,
        entry: &Entry,
        own: Position,
        revision: i64,
        deadline: Instant,
    ) -> Result<Arc<Queue>> {
        let queue = self.queue_at(&entry.queue(&self.queues), revision, deadline).await?;
        if queue.contains(own) {
            return Ok(queue);
        }
        entry.discard_queue();
        self.queue_at(&entry.queue(&self.queues), revision, deadline).await
    }

    /// Returns a snapshot taken at `revision` or later. Concurrent callers share one read. The read runs in
    /// its own task, because the other callers wait for it even if this caller is no longer polled.
    pub(crate) async fn queue_at(
        &self,
        cache: &Arc<QueueCache>,
        revision: i64,
        deadline: Instant,
    ) -> Result<Arc<Queue>> {
        let known = move |cache: &QueueCache| cache.last().filter(|known| known.revision >= revision);
        if let Some(known) = known(cache) {
            return Ok(known);
        }
        let (store, cache) = (self.this.upgrade().ok_or_else(runtime_shut_down)?, cache.clone());
        let read = spawn_on(&self.client.runtime, async move {
            let timed_out = || Error::unavailable("timed out reading the lock's queue").without_reply();
            let _reading = clock::timeout_at(deadline, cache.reading.lock()).await.ok_or_else(timed_out)?;
            if let Some(known) = known(&cache) {
                return Ok(known);
            }
            let read = Arc::new(store.read_queue(&cache.name, deadline).await?);
            cache.update(read.clone());
            Ok::<_, Error>(read)
        });
        read.await.map_err(|_| runtime_shut_down())?
    }

    /// Reads the key that once headed the queue. If it still exists, it is the holder's. Also returns the revision of
    /// the read.
    pub(crate) async fn known_holder(
        &self,
        name: &Name,
        held: Option<Position>,
        deadline: Instant,
    ) -> Result<(Option<KeyValue>, i64)> {
        let read = held.map(|held| RangeRequest::one(&self.keyspace.key_at(name, held)).into());
        let reply = self.client.read_all(Vec::from_iter(read), deadline).await?;
        let revision = reply.revision();
        let is_same = |kv: &KeyValue| held.is_some_and(|held| held.created == kv.create_revision);
        Ok((reply.into_keys().pop().filter(is_same), revision))
    }

    /// The operations that read these keys, without their values.
    pub(crate) fn key_reads(&self, name: &Name, keys: &[Position]) -> Vec<RequestOp> {
        keys.iter()
            .map(|key| RangeRequest::one(&self.keyspace.key_at(name, *key)).without_values().into())
            .collect()
    }

    /// Reads a snapshot without values, not even the holder's.
    pub(crate) async fn read_positions(&self, name: &Name, deadline: Instant) -> Result<Queue> {
        let (mut from, end) = self.keyspace.span(name);
        let (mut kvs, mut revision) = (Vec::new(), 0);
        loop {
            // Read every page at the revision of the first.
            let request = RangeRequest::all((from, end.clone()))
                .without_values()
                .at_most(PAGE_SIZE)
                .at_revision(revision);
            let reply = self.client.read(request, deadline).await?;
            if revision == 0 {
                revision = reply.header.map_or(0, |header| header.revision);
            }
            let last = reply.kvs.last().map(|kv| [&*kv.key, b"\0"].concat());
            kvs.extend(reply.kvs);
            match last.filter(|_| reply.more) {
                Some(next) => from = next,
                None => break,
            }
        }
        Ok(Queue::new(&self.keyspace, name, &kvs, revision))
    }

    async fn read_queue(&self, name: &Name, deadline: Instant) -> Result<Queue> {
        let mut queue = self.read_positions(name, deadline).await?;
        if let Some(first) = queue.holder.take() {
            let reply = self.client.read(RangeRequest::one(&first.key), deadline).await?;
            let is_same = |kv: &KeyValue| kv.create_revision == first.create_revision;
            queue.holder = reply.into_first().filter(is_same);
        }
        Ok(queue)
    }
}

/// The create revision that the token of `held` names, or 0 for any.
fn created_of(held: &Held) -> i64 {
    held.token.and_then(|token| i64::try_from(token.get()).ok()).unwrap_or_default()
}
