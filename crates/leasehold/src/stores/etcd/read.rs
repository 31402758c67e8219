//! Reads of a lock's keys that several operations share.

use std::sync::Arc;

use super::EtcdStore;
use super::claims::Entry;
use super::error::CallError;
use super::keys::{Position, claim_in};
use super::leases::foreign_lease;
use super::messages::{KeyValue, RangeRequest, RequestOp, TxnResponse};
use super::queue::{Queue, QueueCache};
use crate::clock::task::spawn_on;
use crate::clock::{self, Instant};
use crate::store::flight::runtime_shut_down;
use crate::types::{Error, Held, Name, Result};

/// Keys per page. A key can be up to a kilobyte long.
const PAGE_SIZE: i64 = 10_000;

impl EtcdStore {
    /// Reads all keys of a lock, oldest first. Also returns the revision of the read.
    pub(super) async fn read_keys(&self, name: &Name, deadline: Instant) -> Result<(Vec<KeyValue>, i64)> {
        let request = RangeRequest::oldest_first(self.keyspace.span(name));
        let reply = self.client.read(request, deadline).await?;
        let revision = reply.header.map_or(0, |header| header.revision);
        let own = reply.kvs.into_iter().filter(|kv| self.keyspace.is_of(name, &kv.key));
        Ok((own.collect(), revision))
    }

    /// Returns the entry for `held`, looking its key up on the server if the claim is not tracked.
    pub(super) async fn entry_of(&self, held: &Held, deadline: Instant) -> Result<Option<Arc<Entry>>> {
        if let Some(entry) = self.claims.get(&held.name, held.id) {
            return Ok(Some(entry));
        }
        let request = RangeRequest::oldest_first(self.keyspace.span(&held.name));
        let request = match held.token.and_then(|token| i64::try_from(token.get()).ok()) {
            Some(created) => request.created_at(created),
            None => request,
        };
        let reply = self.client.read(request, deadline).await?;
        let is_own =
            |kv: &KeyValue| self.keyspace.is_of(&held.name, &kv.key) && claim_in(&kv.value) == Some(held.id);
        let Some(found) = reply.kvs.into_iter().find(is_own) else { return Ok(None) };
        let lease = foreign_lease(found.lease);
        Ok(Some(self.claims.adopt(&held.name, held.id, found, lease)))
    }

    /// Returns a snapshot taken at `revision` or later. Concurrent callers share one read. It is spawned
    /// because the others wait for it even if this caller is no longer polled.
    pub(super) async fn queue_at(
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

    /// Tries to find the holder's key without reading the queue: either `held`, an earlier holder, or the key
    /// that the holder hint points to. A key that once headed the queue does so until it is deleted. Also
    /// returns the revision of the read.
    pub(super) async fn known_holder(
        &self,
        name: &Name,
        held: Option<Position>,
        deadline: Instant,
    ) -> Result<(Option<KeyValue>, i64)> {
        let reads = held.map(|held| RangeRequest::one(&self.keyspace.key_at(name, held)).into());
        let holder = RangeRequest::one(&self.keyspace.holder(name));
        let reply = self.read_with_holder(reads.into_iter().collect(), Some(holder), deadline).await?;
        let revision = reply.revision();
        let mut reads = reply.into_reads();
        let previous = held.and_then(|_| reads.next().flatten());
        let hint = reads.next().flatten();
        let is_at = |position: Option<Position>| {
            move |kv: &KeyValue| position.is_some_and(|position| position.created == kv.create_revision)
        };
        if let Some(kv) = previous.filter(is_at(held)) {
            return Ok((Some(kv), revision));
        }
        let Some(hint) = hint.and_then(|kv| Position::decode(&kv.value)) else { return Ok((None, revision)) };
        let request = RangeRequest::one(&self.keyspace.key_at(name, hint));
        let reply = self.client.read(request, deadline).await?;
        Ok((reply.into_first().filter(is_at(Some(hint))), revision))
    }

    /// Runs `reads`, followed by the optional read of the [`holder`](super::keys::Keyspace::holder) hint. The
    /// hint is omitted from the reply if the user has access to lock keys only.
    pub(super) async fn read_with_holder(
        &self,
        reads: Vec<RequestOp>,
        holder: Option<RangeRequest>,
        deadline: Instant,
    ) -> Result<TxnResponse> {
        if let Some(holder) = holder {
            let reads = reads.iter().cloned().chain([holder.into()]).collect();
            match self.client.read_all(reads, deadline).await {
                Err(CallError::Denied(_)) => {}
                reply => return Ok(reply?),
            }
        }
        Ok(self.client.read_all(reads, deadline).await?)
    }

    /// The operations that read these keys, without their values.
    pub(super) fn key_reads(&self, name: &Name, keys: &[Position]) -> Vec<RequestOp> {
        keys.iter()
            .map(|key| RangeRequest::one(&self.keyspace.key_at(name, *key)).without_values().into())
            .collect()
    }

    /// Reads a snapshot without values, not even the holder's.
    pub(super) async fn read_positions(&self, name: &Name, deadline: Instant) -> Result<Queue> {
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
