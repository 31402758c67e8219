//! Reads of a lock's keys that several operations share.

use std::sync::Arc;

use super::EtcdStore;
use super::claims::Entry;
use super::connection::Effect;
use super::error::Trouble;
use super::keys::{Place, claim_in};
use super::leases::Lease;
use super::messages::{
    KeyValue, RANGE, RangeRequest, RangeResponse, RequestOp, TXN, TxnRequest, TxnResponse,
};
use super::queue::{Queue, Shared};
use crate::clock::{self, Instant};
use crate::types::{ClaimId, Error, ErrorKind, Held, Name, Result};

/// Keys per page. A key can be up to a kilobyte long.
const PAGE: i64 = 10_000;

impl EtcdStore {
    /// Reads all keys of a lock, oldest first. Also returns the revision of the read.
    pub(super) async fn line_of(&self, name: &Name, deadline: Instant) -> Result<(Vec<KeyValue>, i64)> {
        let request = RangeRequest::oldest_first(self.keyspace.span(name));
        let answer: RangeResponse = self.link.call(RANGE, request, Effect::Reads, deadline).await?;
        let revision = answer.header.map_or(0, |header| header.revision);
        let own = answer.kvs.into_iter().filter(|kv| self.keyspace.is_of(name, &kv.key));
        Ok((own.collect(), revision))
    }

    /// Returns the entry for `held`, looking its key up on the server if the claim is not tracked.
    pub(super) async fn entry_of(&self, held: &Held, deadline: Instant) -> Result<Option<Arc<Entry>>> {
        if let Some(entry) = self.claims.get(held.id).filter(|entry| entry.name == held.name) {
            return Ok(Some(entry));
        }
        let request = RangeRequest::oldest_first(self.keyspace.span(&held.name));
        let request = match held.token.and_then(|token| i64::try_from(token.get()).ok()) {
            Some(created) => request.created_at(created),
            None => request,
        };
        let answer: RangeResponse = self.link.call(RANGE, request, Effect::Reads, deadline).await?;
        let is_own =
            |kv: &KeyValue| self.keyspace.is_of(&held.name, &kv.key) && claim_in(&kv.value) == Some(held.id);
        let Some(found) = answer.kvs.into_iter().find(is_own) else { return Ok(None) };
        let lease = Lease::found(found.lease);
        Ok(Some(self.adopt(&held.name, held.id, found, &lease)))
    }

    /// Starts tracking a claim whose key was created by another store or taken over by a revocation.
    pub(super) fn adopt(&self, name: &Name, id: ClaimId, found: KeyValue, lease: &Arc<Lease>) -> Arc<Entry> {
        let entry = self.claims.adopt(name, id, found.value, lease, found.create_revision);
        // The key may be named after a different lease from the one it is attached to.
        let hex = found.key.iter().rposition(|byte| *byte == b'/').map(|slash| &found.key[slash + 1..]);
        let named = hex.and_then(|hex| i64::from_str_radix(std::str::from_utf8(hex).ok()?, 16).ok());
        if let Some(named) = named {
            entry.state().named = Some(Lease::found(named));
        }
        entry
    }

    /// Returns a snapshot taken at `revision` or later. Concurrent callers share one read.
    pub(super) async fn queue_at(
        &self,
        shared: &Shared,
        revision: i64,
        deadline: Instant,
    ) -> Result<Arc<Queue>> {
        let late = || Error::new(ErrorKind::Unavailable, "the queue of the lock was not read in time");
        let _reading = clock::timeout_at(deadline, shared.reading.lock()).await.ok_or_else(late)?;
        if let Some(known) = shared.last().filter(|known| known.revision >= revision) {
            return Ok(known);
        }
        let read = Arc::new(self.read_queue(&shared.name, deadline).await?);
        shared.update(read.clone());
        Ok(read)
    }

    /// Tries to find the holder's key without reading the queue: either `held`, an earlier holder, or the key
    /// that the holder hint points to. A key that once headed the queue does so until it is deleted. Also
    /// returns the revision of the read.
    pub(super) async fn known_holder(
        &self,
        name: &Name,
        held: Option<Place>,
        deadline: Instant,
    ) -> Result<(Option<KeyValue>, i64)> {
        let reads = held.map(|held| RangeRequest::one(&self.keyspace.key_at(name, held)).into());
        let holder = RangeRequest::one(&self.keyspace.holder(name));
        let answer = self.read_with_holder(reads.into_iter().collect(), Some(holder), deadline).await?;
        let revision = answer.revision();
        let mut reads = answer.into_reads().map(|kvs| kvs.into_iter().next());
        let held_still = held.and_then(|_| reads.next().flatten());
        let says = reads.next().flatten();
        let is_at = |place: Option<Place>| {
            move |kv: &KeyValue| place.is_some_and(|place| place.created == kv.create_revision)
        };
        if let Some(kv) = held_still.filter(is_at(held)) {
            return Ok((Some(kv), revision));
        }
        let Some(says) = says.and_then(|kv| Place::decode(&kv.value)) else { return Ok((None, revision)) };
        let request = RangeRequest::one(&self.keyspace.key_at(name, says));
        let answer: RangeResponse = self.link.call(RANGE, request, Effect::Reads, deadline).await?;
        Ok((answer.kvs.into_iter().next().filter(is_at(Some(says))), revision))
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
            let success = reads.iter().cloned().chain([holder.into()]).collect();
            let request = TxnRequest { success, ..TxnRequest::default() };
            match self.link.call(TXN, request, Effect::Reads, deadline).await {
                Err(Trouble::Denied(_)) => {}
                answer => return Ok(answer?),
            }
        }
        let request = TxnRequest { success: reads, ..TxnRequest::default() };
        Ok(self.link.call(TXN, request, Effect::Reads, deadline).await?)
    }

    async fn read_queue(&self, name: &Name, deadline: Instant) -> Result<Queue> {
        let (mut from, end) = self.keyspace.span(name);
        let (mut kvs, mut revision) = (Vec::new(), 0);
        loop {
            // Read every page at the revision of the first.
            let request =
                RangeRequest::all((from, end.clone())).without_values().at_most(PAGE).at_revision(revision);
            let answer: RangeResponse = self.link.call(RANGE, request, Effect::Reads, deadline).await?;
            if revision == 0 {
                revision = answer.header.map_or(0, |header| header.revision);
            }
            let last = answer.kvs.last().map(|kv| [&*kv.key, b"\0"].concat());
            kvs.extend(answer.kvs);
            match last.filter(|_| answer.more) {
                Some(next) => from = next,
                None => break,
            }
        }
        let mut queue = Queue::new(&self.keyspace, name, &kvs, revision);
        if let Some(first) = queue.holder.take() {
            let answer: RangeResponse =
                self.link.call(RANGE, RangeRequest::one(&first.key), Effect::Reads, deadline).await?;
            let is_same = |kv: &KeyValue| kv.create_revision == first.create_revision;
            queue.holder = answer.kvs.into_iter().next().filter(is_same);
        }
        Ok(queue)
    }
}
