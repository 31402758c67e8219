//! The transaction that creates a claim's key, and its forms for an exclusive claim. Members use `join`.

use super::locate::{Extent, Glimpse, PREVIEW_KEYS};
use crate::clock::Instant;
use crate::stores::etcd::EtcdStore;
use crate::stores::etcd::client::error::CallError;
use crate::stores::etcd::format::keys::Position;
use crate::stores::etcd::format::messages::{
    Compare, KeyValue, RangeRequest, RangeResponse, RequestOp, TxnRequest,
};
use crate::stores::etcd::queue::proof::{Evidence, Proof};
use crate::stores::etcd::state::claims::Entry;
use crate::types::Error;

/// What a claim finds at the lock.
#[derive(Debug)]
pub(crate) enum Arrival {
    /// The claim's key holds the lock.
    Holds(Proof),
    /// The claim's key may be behind other keys. A member may still be able to hold the lock together with
    /// them.
    Queued(Position, Glimpse),
    /// The given key holds the lock, and no key was created for the claim.
    Busy(KeyValue),
}

impl Arrival {
    /// Judges a reply that has shown the whole queue.
    pub(crate) fn in_queue(evidence: Evidence<'_>, own: Position) -> Self {
        if let Some(proof) = evidence.prove(own) {
            return Self::Holds(proof);
        }
        Self::Queued(
            own,
            Glimpse { revision: evidence.queue.revision, extent: Extent::Whole(evidence.queue) },
        )
    }
}

/// Why a transaction ended without an [`Arrival`].
#[derive(Debug)]
pub(crate) enum Setback {
    /// The claim has a tombstone.
    Withdrawn,
    /// Another claim owns the key, so this one needs a different lease or slot.
    KeyInUse,
    /// The key was created on a lease that the claim has abandoned since, or it does not hold the lock after all.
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
pub(crate) struct Creation {
    /// The key is created only if all of these conditions hold.
    pub(crate) conditions: Vec<Compare>,
    pub(crate) reads: Vec<RequestOp>,
    /// Whether to read the oldest key under the name as well, if no key is created.
    pub(crate) reads_oldest: bool,
}

/// The reply to a [`Creation`].
pub(crate) struct Created {
    /// The claim's key, which an earlier request may have created.
    pub(crate) own: Option<(Position, KeyValue)>,
    pub(crate) is_new: bool,
    pub(crate) revision: i64,
    /// The oldest key, if it was read and does not belong to a nested name.
    pub(crate) oldest: Option<KeyValue>,
    pub(crate) reads: std::vec::IntoIter<RangeResponse>,
}

impl EtcdStore {
    /// Creates the claim's key, unless it exists or the claim has a tombstone.
    pub(crate) async fn create_key(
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
        let put = RequestOp::put(key.clone(), entry.value.clone(), lease);
        let success = [put].into_iter().chain(reads).collect();

        let reply = self.client.claim(TxnRequest { compare, success, failure }, deadline).await?;
        let (is_new, revision) = (reply.succeeded, reply.revision());
        let mut reads = reply.into_ranges().collect::<Vec<_>>().into_iter();
        let mut next = || reads.next().and_then(RangeResponse::into_first);
        let own = if is_new {
            let value = entry.value.clone();
            Some(KeyValue { key, create_revision: revision, mod_revision: revision, value, lease })
        } else if next().is_some() {
            return Err(Setback::Withdrawn);
        } else {
            next()
        };
        if let Some(own) = &own {
            check_key(entry, own, is_new, lease)?;
        }
        let own = own.map(|own| (Position { created: own.create_revision, suffix }, own));
        let oldest = (reads_oldest && !is_new).then(next).flatten();
        let oldest = oldest.filter(|kv| self.keyspace.is_of(&entry.name, &kv.key));
        Ok(Created { own, is_new, revision, oldest, reads })
    }

    /// Joins the queue. The same transaction reads the whole queue if the queue is short.
    pub(crate) async fn enqueue(&self, entry: &Entry, deadline: Instant) -> Result<Arrival, Setback> {
        let preview = RangeRequest::all(self.keyspace.span(&entry.name)).at_most(PREVIEW_KEYS);
        let creation = Creation { reads: vec![preview.into()], ..Creation::default() };
        let Created { own, revision, mut reads, .. } = self.create_key(entry, creation, deadline).await?;
        let ((own, _), preview) = (own.ok_or(Setback::Obscured)?, reads.next().unwrap_or_default());
        if preview.more {
            return Ok(Arrival::Queued(own, Glimpse { revision, extent: Extent::Count(preview.count) }));
        }
        Ok(Arrival::in_queue(Evidence::new(&self.keyspace, &entry.name, preview.kvs, revision), own))
    }

    /// Creates the claim's key only if the lock has no other key.
    pub(crate) async fn acquire_if_free(&self, entry: &Entry, deadline: Instant) -> Result<Arrival, Setback> {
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
        after: i64,
        deadline: Instant,
    ) -> Result<Arrival, Setback> {
        let span = self.keyspace.span(&entry.name);
        // Only the condition that there is no key at all (`after` is 0) proves anything, because a restore
        // may have followed the read that gave `after`. With any other `after`, the transaction reads the
        // keys again.
        let keys = (after > 0).then(|| RangeRequest::all(span.clone()).without_values().into());
        let conditions = vec![Compare::all_created_before(span, after + 1)];
        let creation = Creation { conditions, reads: Vec::from_iter(keys), reads_oldest: true };
        let Created { own, is_new, revision, oldest, reads } =
            self.create_key(entry, creation, deadline).await?;
        let Some((own, key)) = own else { return oldest.map(Arrival::Busy).ok_or(Setback::Obscured) };
        if is_new || oldest.as_ref() == Some(&key) {
            let keys = [key].into_iter().chain(reads.flat_map(|range| range.kvs)).collect();
            if let Some(proof) = Evidence::new(&self.keyspace, &entry.name, keys, revision).prove(own) {
                return Ok(Arrival::Holds(proof));
            }
        }
        // This transaction has not counted the keys. A count of 0 makes the caller read the queue.
        Ok(Arrival::Queued(own, Glimpse { revision, extent: Extent::Count(0) }))
    }
}

/// Checks the key that a transaction has created or found, and records the key. `lease` is the lease that the
/// transaction was sent with.
fn check_key(entry: &Entry, key: &KeyValue, is_new: bool, lease: i64) -> Result<(), Setback> {
    if !entry.is_named_by(key) {
        return Err(Setback::KeyInUse);
    }
    // After a restore, a new key can get the revision of the old one.
    if is_new || entry.created() != Some(key.create_revision) {
        return if entry.accept_new_key(key) { Ok(()) } else { Err(Setback::Stale) };
    }
    // Another process has moved the key, or a restore has undone a move, so the end of its lease is unknown.
    if !entry.is_own_lease(lease, key.lease) {
        return Err(Error::spent_claim().into());
    }
    Ok(())
}
