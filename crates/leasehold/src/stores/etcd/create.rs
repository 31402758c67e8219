//! The transaction that creates a claim's key, and its forms for an exclusive claim. Members use `join`.

use std::sync::Arc;

use super::EtcdStore;
use super::claims::Entry;
use super::error::CallError;
use super::keys::claim_in;
use super::messages::{Compare, KeyValue, RangeRequest, RangeResponse, RequestOp, TxnRequest};
use super::placement::{Extent, Glimpse, PREVIEW_KEYS};
use super::queue::Queue;
use crate::clock::Instant;
use crate::types::Error;

/// What a claim finds at the lock.
#[derive(Debug)]
pub(super) enum Arrival {
    /// Its key, created at this revision, holds the lock.
    Holds(i64),
    /// Its key, created at this revision, is behind others. A member may still be able to join them.
    Queued(i64, Glimpse),
    /// This other key holds the lock, and none was created.
    Busy(KeyValue),
}

/// Why a transaction ended without an [`Arrival`].
#[derive(Debug)]
pub(super) enum Setback {
    /// The claim has a tombstone.
    Withdrawn,
    /// Another claim owns the key, so this one needs a different lease or slot.
    KeyInUse,
    /// The key was created on a lease that the claim has abandoned since.
    Stale,
    /// The keys of nested names hide the lock's state.
    Obscured,
    Failed(CallError),
}

impl<E: Into<CallError>> From<E> for Setback {
    fn from(error: E) -> Self {
        Self::Failed(error.into())
    }
}

/// What a transaction does besides creating the key.
#[derive(Default)]
pub(super) struct Creation {
    /// The key is created only if these hold.
    pub(super) conditions: Vec<Compare>,
    pub(super) reads: Vec<RequestOp>,
    /// Whether to read the oldest key under the name as well, if no key is created.
    pub(super) reads_oldest: bool,
}

/// The reply to a [`Creation`].
pub(super) struct Created {
    /// The create revision of the claim's key, which an earlier request may have created.
    pub(super) own: Option<i64>,
    pub(super) is_new: bool,
    pub(super) revision: i64,
    /// The oldest key, if it was read and does not belong to a nested name.
    pub(super) oldest: Option<KeyValue>,
    pub(super) reads: std::vec::IntoIter<RangeResponse>,
}

impl EtcdStore {
    /// Creates the claim's key, unless it exists or the claim has a tombstone.
    pub(super) async fn create_key(
        &self,
        entry: &Entry,
        creation: Creation,
        deadline: Instant,
    ) -> Result<Created, Setback> {
        let Creation { conditions: mut compare, reads, reads_oldest } = creation;
        let (suffix, lease) = {
            let progress = entry.progress();
            progress.suffix().zip(progress.lease().map(|lease| lease.id)).ok_or_else(Error::spent_claim)?
        };
        let (key, tombstone) = (self.keyspace.key(&entry.name, suffix), self.keyspace.tombstone(entry.id));
        compare.extend([Compare::created_at(&key, 0), Compare::created_at(&tombstone, 0)]);
        let mut failure: Vec<RequestOp> =
            vec![RangeRequest::one(&tombstone).without_values().into(), RangeRequest::one(&key).into()];
        if reads_oldest {
            failure.push(RangeRequest::oldest_first(self.keyspace.span(&entry.name)).at_most(1).into());
        }
        failure.extend(reads.iter().cloned());
        let success = [RequestOp::put(key, entry.value.clone(), lease)].into_iter().chain(reads).collect();

        let reply = self.client.claim(TxnRequest { compare, success, failure }, deadline).await?;
        let (is_new, revision) = (reply.succeeded, reply.revision());
        let mut reads = reply.into_ranges().collect::<Vec<_>>().into_iter();
        if is_new && !entry.accept_key(revision, lease) {
            return Err(Setback::Stale);
        }
        if is_new {
            return Ok(Created { own: Some(revision), is_new, revision, oldest: None, reads });
        }
        let mut next = || reads.next().and_then(RangeResponse::into_first);
        let own = match (next(), next()) {
            (Some(_tombstone), _) => return Err(Setback::Withdrawn),
            (None, Some(own)) if !is_key_of(entry, &own) => return Err(Setback::KeyInUse),
            (None, Some(own)) if !entry.accept_key(own.create_revision, own.lease) => {
                return Err(Setback::Stale);
            }
            (None, own) => own.map(|own| own.create_revision),
        };
        let oldest = reads_oldest.then(next).flatten().filter(|kv| self.keyspace.is_of(&entry.name, &kv.key));
        Ok(Created { own, is_new, revision, oldest, reads })
    }

    /// Joins the queue, and reads it if it is short.
    pub(super) async fn enqueue(&self, entry: &Entry, deadline: Instant) -> Result<Arrival, Setback> {
        let preview = RangeRequest::all(self.keyspace.span(&entry.name)).at_most(PREVIEW_KEYS);
        let creation = Creation { reads: vec![preview.into()], ..Creation::default() };
        let Created { own, revision, mut reads, .. } = self.create_key(entry, creation, deadline).await?;
        let (created, preview) = (own.ok_or(Setback::Obscured)?, reads.next().unwrap_or_default());
        if preview.more {
            return Ok(Arrival::Queued(created, Glimpse { revision, extent: Extent::Count(preview.count) }));
        }
        let queue = Queue::new(&self.keyspace, &entry.name, &preview.kvs, revision);
        if queue.count_before(created) == 0 {
            return Ok(Arrival::Holds(created));
        }
        Ok(Arrival::Queued(created, Glimpse { revision, extent: Extent::Whole(Arc::new(queue)) }))
    }

    /// Creates the key only if the lock has no other.
    pub(super) async fn acquire_if_free(&self, entry: &Entry, deadline: Instant) -> Result<Arrival, Setback> {
        match self.acquire_if_no_key_after(entry, 0, deadline).await {
            // The oldest key belongs to a nested name. Check whether this lock has any.
            Err(Setback::Obscured) => {}
            arrival => return arrival,
        }
        let (keys, revision) = self.read_keys(&entry.name, deadline).await?;
        match keys.into_iter().next() {
            Some(first) => Ok(Arrival::Busy(first)),
            None => self.acquire_if_no_key_after(entry, revision, deadline).await,
        }
    }

    async fn acquire_if_no_key_after(
        &self,
        entry: &Entry,
        revision: i64,
        deadline: Instant,
    ) -> Result<Arrival, Setback> {
        let conditions = vec![Compare::all_created_before(self.keyspace.span(&entry.name), revision + 1)];
        let creation = Creation { conditions, reads_oldest: true, ..Creation::default() };
        let Created { own, is_new, revision, oldest, .. } =
            self.create_key(entry, creation, deadline).await?;
        match (own, oldest) {
            (Some(created), _) if is_new => Ok(Arrival::Holds(created)),
            (Some(created), Some(oldest)) if oldest.create_revision == created => Ok(Arrival::Holds(created)),
            // Without a count, the queue is read.
            (Some(created), _) => {
                Ok(Arrival::Queued(created, Glimpse { revision, extent: Extent::Count(0) }))
            }
            (None, Some(oldest)) => Ok(Arrival::Busy(oldest)),
            (None, None) => Err(Setback::Obscured),
        }
    }
}

/// A member's slot follows from its ID, so another process may have created the key for the same claim.
fn is_key_of(entry: &Entry, kv: &KeyValue) -> bool {
    if entry.mode.is_exclusive() { claim_in(&kv.value) == Some(entry.id) } else { kv.value == entry.value }
}
