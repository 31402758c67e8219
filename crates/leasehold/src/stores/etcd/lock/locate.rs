//! Finds where a new key is in the queue, if possible without reading the queue.

use std::sync::Arc;

use crate::clock::Instant;
use crate::stores::etcd::EtcdStore;
use crate::stores::etcd::format::keys::Position;
use crate::stores::etcd::format::messages::{KeyValue, RangeRequest};
use crate::stores::etcd::queue::cache::QueueCache;
use crate::stores::etcd::queue::snapshot::{Ahead, Queue};
use crate::stores::etcd::state::claims::Entry;
use crate::types::Result;

/// How many keys the transaction that joins a queue reads.
pub(crate) const PREVIEW_KEYS: i64 = 8;

/// What the transaction that created a key saw of the queue.
#[derive(Debug)]
pub(crate) struct Glimpse {
    pub(crate) revision: i64,
    pub(crate) extent: Extent,
}

#[derive(Debug)]
pub(crate) enum Extent {
    /// The queue is short.
    Whole(Arc<Queue>),
    /// Only the number of keys under the name.
    Count(i64),
    /// A reader's transaction skips the other readers.
    Uncounted,
    /// Nothing, because this earlier snapshot shows an overloaded queue.
    Earlier(Arc<Queue>),
}

/// How exactly a claim must know its place.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Precision {
    /// Exactly, if it may be beyond this limit of the queue.
    ForLimit(u32),
    /// In a long queue, a recent snapshot will do.
    Usual,
    /// Any snapshot will do, because the caller has no time for more requests.
    Hurried,
}

/// Where a claim is in the queue.
pub(crate) struct Placement {
    /// The number of claims ahead, including the holders.
    pub(crate) before: usize,
    /// The number of waiters ahead, or `None` if the claim seems to hold the lock.
    pub(crate) waiters: Option<usize>,
    pub(crate) holder: Option<KeyValue>,
    pub(crate) ahead: Ahead,
}

impl Placement {
    pub(crate) fn in_queue(queue: &Queue, own: Position) -> Self {
        let (before, ahead) = (queue.count_before(own.created), queue.ahead_of(own.created));
        let waiters = (!queue.holds(own)).then(|| before.saturating_sub(queue.holders().len()));
        Self { before, waiters, holder: queue.holder.clone(), ahead }
    }

    /// The place of the last of `count` keys, by an earlier snapshot. `None` unless other waiters seem to be ahead.
    fn at_back(known: &Queue, own: Position, count: i64, holder: Option<KeyValue>) -> Option<Self> {
        let before = known.claims_among(count).saturating_sub(1);
        let waiters = before.saturating_sub(known.holders().len());
        (waiters > 0).then(|| Self {
            before,
            waiters: Some(waiters),
            holder,
            ahead: known.ahead_of(own.created),
        })
    }
}

impl EtcdStore {
    pub(crate) async fn placement(
        &self,
        entry: &Entry,
        own: Position,
        Glimpse { revision, extent }: Glimpse,
        precision: Precision,
        deadline: Instant,
    ) -> Result<Placement> {
        let count = match extent {
            // An earlier snapshot lacks the key, so the claim counts as a waiter behind all of its keys.
            Extent::Whole(queue) | Extent::Earlier(queue) => return Ok(Placement::in_queue(&queue, own)),
            Extent::Count(count) => count,
            Extent::Uncounted => {
                let preview = RangeRequest::all(self.keyspace.span(&entry.name)).at_most(PREVIEW_KEYS);
                let preview = self.client.read(preview.at_revision(revision), deadline).await?;
                if !preview.more {
                    let queue = Queue::new(&self.keyspace, &entry.name, &preview.kvs, revision);
                    return Ok(Placement::in_queue(&queue, own));
                }
                preview.count
            }
        };
        let cache = entry.queue(&self.queues);
        if precision == Precision::Hurried
            && own.created == revision
            && let Some(known) = cache.last().filter(|known| known.has_waiters())
            // A member's next snapshot may be the one that shows an overload.
            && (entry.mode.is_exclusive() || known.is_long())
            && let Some(estimate) = Placement::at_back(&known, own, count, cache.recent_holder())
        {
            return Ok(estimate);
        }
        // The count includes holders and may include nested names, so read the queue before rejecting.
        let has_room = |estimate: &Placement| !matches!(precision, Precision::ForLimit(limit) if estimate.before > limit as usize);
        if own.created == revision
            && let Some(estimate) =
                self.placement_at_back(&cache, own, count, deadline).await?.filter(has_room)
        {
            return Ok(estimate);
        }
        let queue = self.queue_with(entry, own, revision, deadline).await?;
        Ok(Placement::in_queue(&queue, own))
    }

    /// Estimates the place of the last of `count` keys from an earlier snapshot, if that shows a long queue.
    async fn placement_at_back(
        &self,
        cache: &QueueCache,
        own: Position,
        count: i64,
        deadline: Instant,
    ) -> Result<Option<Placement>> {
        let Some(known) = cache.last().filter(|known| known.is_long() && known.has_waiters()) else {
            return Ok(None);
        };
        let mut holder = cache.recent_holder();
        // One key cannot confirm the size of a group, so a snapshot that involves members just expires.
        if known.first().into_iter().chain([own]).all(|key| key.mode().is_exclusive()) {
            if holder.is_none() {
                holder = self.known_holder(&cache.name, known.first(), deadline).await?.0;
            }
            if let Some(holder) = &holder {
                cache.confirm_holder(holder);
            }
        }
        Ok(holder.and_then(|holder| Placement::at_back(&known, own, count, Some(holder))))
    }
}
