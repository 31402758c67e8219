//! Acquiring a read lock or permits: one transaction creates the key and reads the keys of other modes.

use std::sync::Arc;

use super::EtcdStore;
use super::acquire::{Outcome, Placement, QueueInfo};
use super::claims::Entry;
use super::error::CallError;
use super::keys::{Position, mode_of};
use super::messages::{Compare, KeyValue, RangeRequest, RangeResponse, RequestOp, TxnRequest};
use super::queue::Queue;
use crate::clock::Instant;
use crate::types::{Mode, Result};

/// How many keys the transaction reads from each range.
const SURVEY_KEYS: i64 = 32;
/// How often a claim that does not wait checks again because a key ahead has left.
const MAX_RECHECKS: usize = 4;

impl EtcdStore {
    /// Creates a member's key unless it exists. A reader that would have to wait gets one only if it `queues`.
    pub(super) async fn join(
        &self,
        entry: &Entry,
        queues: bool,
        deadline: Instant,
    ) -> Result<Outcome, CallError> {
        if entry.mode == Mode::Shared && !queues {
            match self.send_join(entry, true, deadline).await? {
                // The keys of nested names fail the condition, so proceed as for a permit.
                Outcome::Obscured => {}
                outcome => return Ok(outcome),
            }
        }
        self.send_join(entry, false, deadline).await
    }

    /// Peers are the claims of the same mode. With `only_among_peers`, any key of another mode prevents the write.
    fn join_request(&self, entry: &Entry, only_among_peers: bool) -> TxnRequest {
        let (key, put, _) = self.put_key(entry);
        let tombstone = self.keyspace.tombstone(entry.id);
        let (peers, others) = self.keyspace.partition(&entry.name, entry.mode);
        // Readers skip their peers, since any number of them is compatible.
        let spans = others.iter().cloned().chain((entry.mode != Mode::Shared).then_some(peers));
        let survey: Vec<RequestOp> =
            spans.map(|span| RangeRequest::all(span).at_most(SURVEY_KEYS).into()).collect();
        let mut request = TxnRequest {
            compare: vec![Compare::created_at(&key, 0), Compare::created_at(&tombstone, 0)],
            success: vec![put],
            failure: survey.clone(),
        };
        request.success.extend(survey);
        request.failure.extend([&tombstone, &key].map(|key| RequestOp::from(RangeRequest::one(key))));
        if only_among_peers {
            request.compare.extend(others.map(|span| Compare::all_created_before(span, 1)));
            request
                .failure
                .push(RangeRequest::oldest_first(self.keyspace.span(&entry.name)).at_most(1).into());
        }
        request
    }

    async fn send_join(
        &self,
        entry: &Entry,
        only_among_peers: bool,
        deadline: Instant,
    ) -> Result<Outcome, CallError> {
        let reply = self.client.write(self.join_request(entry, only_among_peers), deadline).await?;
        let (is_new, revision) = (reply.succeeded, reply.revision());
        let mut reads = reply.into_ranges();
        // A range that was not read is incomplete, not empty.
        let unread = || RangeResponse { more: true, count: i64::from(u32::MAX), ..RangeResponse::default() };
        let mut next = || reads.next().unwrap_or_else(unread);
        let (before, after) = (next(), next());
        let peers = if entry.mode == Mode::Shared { unread() } else { next() };
        let is_claim = |kv: &KeyValue| self.keyspace.is_of(&entry.name, &kv.key);
        let others = before.kvs.iter().chain(&after.kvs);
        let other_modes: Vec<Mode> = others.filter(|kv| is_claim(kv)).map(|kv| mode_of(&kv.key)).collect();
        let created = match (next().into_first(), next().into_first(), next().into_first()) {
            _ if is_new => revision,
            (Some(_tombstone), ..) => return Ok(Outcome::Withdrawn),
            (_, Some(own), _) if own.value != entry.value => return Ok(Outcome::KeyInUse),
            (_, Some(own), _) if entry.is_stale(own.lease) => return Ok(Outcome::Stale),
            (_, Some(own), _) => own.create_revision,
            (_, None, Some(first)) if is_claim(&first) && !other_modes.is_empty() => {
                return Ok(Outcome::Busy(first));
            }
            (_, None, _) => return Ok(Outcome::Obscured),
        };
        if !before.more && !after.more && all_hold(entry.mode, peers.count, &other_modes) {
            return Ok(Outcome::Holds(created));
        }
        let count = (entry.mode != Mode::Shared).then_some(before.count + peers.count + after.count);
        let queue = (!before.more && !peers.more && !after.more).then(|| {
            let kvs = [before.kvs, peers.kvs, after.kvs].concat();
            Arc::new(Queue::new(&self.keyspace, &entry.name, &kvs, revision))
        });
        Ok(Outcome::Queued(created, QueueInfo { revision, count, queue }))
    }

    /// Deletes the key of a member that does not wait, unless it holds the lock by then.
    ///
    /// etcd cannot make a write depend on a count, so the key exists before the claim is known to fit. If it
    /// were deleted unconditionally, overlapping attempts could hide a free permit from each other forever.
    pub(super) async fn hold_or_withdraw(
        &self,
        entry: &Entry,
        own: Position,
        mut info: QueueInfo,
        deadline: Instant,
    ) -> Result<Placement> {
        let mut rechecks = 0;
        loop {
            let queue = match info.queue.take() {
                Some(queue) => queue,
                None => self.queue_at(&entry.queue(&self.queues), info.revision, deadline).await?,
            };
            let placement = Placement::in_queue(&queue, own);
            if queue.holds(own) {
                return Ok(placement);
            }
            let blockers = queue.blockers(own).filter(|_| rechecks < MAX_RECHECKS).unwrap_or_default();
            let reply =
                self.withdraw_if(entry, self.keyspace.all_exist(&entry.name, &blockers), deadline).await?;
            if reply.succeeded || blockers.is_empty() {
                return Ok(placement);
            }
            (info.revision, rechecks) = (reply.revision(), rechecks + 1);
        }
    }
}

/// Whether `peers` claims of a member's `mode` and the `others` all hold the lock, whatever their order.
fn all_hold(mode: Mode, peers: i64, others: &[Mode]) -> bool {
    if mode == Mode::Shared {
        return others.is_empty();
    }
    let permits = |mode: &Mode| i64::from(mode.permits());
    let taken = peers * permits(&mode) + others.iter().map(permits).sum::<i64>();
    others
        .iter()
        .chain([&mode])
        .all(|mode| matches!(mode, Mode::Permit { of, .. } if taken <= i64::from(*of)))
}
