//! Acquiring a read lock or permits: one transaction creates the key and reads the keys of other modes.

use super::create::{Arrival, Created, Creation, Setback};
use super::locate::{Extent, Glimpse, Placement};
use crate::clock::Instant;
use crate::stores::etcd::EtcdStore;
use crate::stores::etcd::format::keys::{Position, mode_of};
use crate::stores::etcd::format::messages::{Compare, KeyValue, RangeRequest, RangeResponse};
use crate::stores::etcd::queue::proof::{Evidence, Proof};
use crate::stores::etcd::state::claims::Entry;
use crate::types::{Claim, Mode, Result};

/// How many keys the transaction reads from each range.
const SURVEY_KEYS: i64 = 32;
/// How often a claim that does not wait checks again because a key ahead has left.
const MAX_RECHECKS: usize = 4;

impl EtcdStore {
    /// Creates a member's key unless it exists. A reader that would have to wait gets a key only if the claim
    /// queues.
    pub(crate) async fn join(
        &self,
        entry: &Entry,
        claim: &Claim,
        deadline: Instant,
    ) -> Result<Arrival, Setback> {
        let needs_no_count = claim.queue && claim.queue_limit.is_none();
        if needs_no_count
            && let Some(queue) = self.queues.get(&entry.name).and_then(|cache| cache.overloaded_queue())
        {
            // Create the key without counting the others. To count keys, etcd visits all that it has deleted
            // since its last compaction, and holds up every write.
            let Created { own, is_new, revision, .. } =
                self.create_key(entry, Creation::default(), deadline).await?;
            let extent = if is_new { Extent::Earlier(queue) } else { Extent::Uncounted };
            return Ok(Arrival::Queued(own.ok_or(Setback::Obscured)?.0, Glimpse { revision, extent }));
        }
        if entry.mode == Mode::Shared && !claim.queue {
            match self.send_join(entry, true, deadline).await {
                // The keys of nested names fail the condition, so proceed as for a permit.
                Err(Setback::Obscured) => {}
                arrival => return arrival,
            }
        }
        self.send_join(entry, false, deadline).await
    }

    /// Builds the reads and conditions of a member's transaction. Peers are the claims of the same mode. With
    /// `only_among_peers`, any key that is not a peer's prevents the write.
    fn survey(&self, entry: &Entry, only_among_peers: bool) -> Creation {
        let (peers, others) = self.keyspace.partition(&entry.name, entry.mode);
        // Readers skip their peers, since any number of them is compatible.
        let spans = others.iter().cloned().chain((entry.mode != Mode::Shared).then_some(peers));
        let reads = spans.map(|span| RangeRequest::all(span).at_most(SURVEY_KEYS).into()).collect();
        let must_be_empty = others.into_iter().filter(|_| only_among_peers);
        let conditions = must_be_empty.map(|span| Compare::all_created_before(span, 1)).collect();
        Creation { conditions, reads, reads_oldest: only_among_peers }
    }

    async fn send_join(
        &self,
        entry: &Entry,
        only_among_peers: bool,
        deadline: Instant,
    ) -> Result<Arrival, Setback> {
        let Created { own, revision, oldest, mut reads, .. } =
            self.create_key(entry, self.survey(entry, only_among_peers), deadline).await?;
        // A range that was not read is incomplete, not empty.
        let unread = || RangeResponse { more: true, count: i64::from(u32::MAX), ..RangeResponse::default() };
        let mut next = || reads.next().unwrap_or_else(unread);
        let (before, after) = (next(), next());
        let peers = if entry.mode == Mode::Shared { unread() } else { next() };
        let is_claim = |kv: &KeyValue| self.keyspace.is_of(&entry.name, &kv.key);
        let others = before.kvs.iter().chain(&after.kvs);
        let other_modes: Vec<Mode> = others.filter(|kv| is_claim(kv)).map(|kv| mode_of(&kv.key)).collect();
        let Some((own, key)) = own else {
            return oldest.filter(|_| !other_modes.is_empty()).map(Arrival::Busy).ok_or(Setback::Obscured);
        };
        if !before.more
            && !after.more
            && let Some(proof) = Proof::by_count(key, peers.count, &other_modes)
        {
            return Ok(Arrival::Holds(proof));
        }
        let extent = if entry.mode == Mode::Shared {
            Extent::Uncounted
        } else if before.more || peers.more || after.more {
            Extent::Count(before.count + peers.count + after.count)
        } else {
            let kvs = [before.kvs, peers.kvs, after.kvs].concat();
            return Ok(Arrival::in_queue(Evidence::new(&self.keyspace, &entry.name, kvs, revision), own));
        };
        Ok(Arrival::Queued(own, Glimpse { revision, extent }))
    }

    /// Deletes the key of a member that does not wait, unless it holds the lock by then.
    ///
    /// etcd cannot make a write depend on a count, so the key exists before the claim is known to fit. If it
    /// were deleted unconditionally, overlapping attempts could hide a free permit from each other forever.
    pub(crate) async fn hold_or_withdraw(
        &self,
        entry: &Entry,
        own: Position,
        mut glimpse: Glimpse,
        deadline: Instant,
    ) -> Result<Placement> {
        let mut rechecks = 0;
        loop {
            let queue = match glimpse.extent {
                Extent::Whole(queue) => queue,
                _ => self.queue_with(entry, own, glimpse.revision, deadline).await?,
            };
            let placement = Placement::in_queue(&queue, own);
            if queue.holds(own) {
                return Ok(placement);
            }
            let blockers = queue.blockers(own).filter(|_| rechecks < MAX_RECHECKS).unwrap_or_default();
            let reply =
                self.retract_if(entry, self.keyspace.all_exist(&entry.name, &blockers), deadline).await?;
            if reply.succeeded || blockers.is_empty() {
                return Ok(placement);
            }
            glimpse = Glimpse { revision: reply.revision(), extent: Extent::Uncounted };
            rechecks += 1;
        }
    }
}
