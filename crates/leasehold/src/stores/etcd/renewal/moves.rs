//! Moving keys to other leases. A key keeps its create revision, and with it its token and its place in the queue.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;

use crate::clock;
use crate::stores::common::shared_lease::{Seat, Term};
use crate::stores::etcd::EtcdStore;
use crate::stores::etcd::client::connection::MAX_BATCH;
use crate::stores::etcd::client::error::CallError;
use crate::stores::etcd::format::messages::{
    Compare, KeyValue, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use crate::stores::etcd::state::claims::Entry;
use crate::stores::etcd::state::leases::Lease;
use crate::types::Result;

/// Each move takes two operations of a transaction.
const MOVES_PER_REQUEST: usize = MAX_BATCH / 2;
/// The number of keys that move at once. A full batch gets a shared lease to itself. For each write to a
/// lease, etcd checks the user's permission on all the lease's keys, so moving thousands to one lease would
/// stall the server.
const MOVES_PER_BATCH: usize = 4 * MOVES_PER_REQUEST;

/// What a renewal or a move has found out about a key.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Outcome {
    /// The claim has the key, at least for this term.
    Lasts(Term),
    /// The key has expired, or was deleted or revoked.
    Gone,
    /// The key or its leases have changed meanwhile. Another attempt may succeed.
    Changed,
}

/// The kind of lease that a key moves to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Destination {
    Shared,
    /// A dedicated lease. If an unanswered move has a suitable target lease, that lease is used again.
    Dedicated,
    /// A dedicated lease that no other request names. If the key is found on it, this very move has happened.
    New,
}

#[derive(Debug)]
pub(crate) struct Move<'a> {
    pub(crate) entry: &'a Arc<Entry>,
    /// The key as it was read. The move has no effect if it has changed since.
    pub(crate) seen: KeyValue,
    pub(crate) from: Arc<Lease>,
    pub(crate) to: Destination,
    /// The TTL of the target lease, which is at least the TTL of `from`.
    pub(crate) ttl: Duration,
}

impl EtcdStore {
    /// Moves the keys, and returns the outcomes in the order of `moves`. The batches take turns, so that
    /// thousands of moves do not time out together.
    pub(crate) async fn move_keys(&self, moves: &[Move<'_>]) -> Vec<Result<Outcome>> {
        let mut outcomes = Vec::new();
        for batch in moves.chunks(MOVES_PER_BATCH) {
            match self.move_batch(batch).await {
                Ok(moved) => outcomes.extend(moved.into_iter().map(Ok)),
                // An idle lease of the pool can be revoked without this store noticing. The next keep-alives
                // will detect the missing lease.
                Err(CallError::NoLease) => outcomes.extend(batch.iter().map(|_| Ok(Outcome::Changed))),
                // A key may now be on its old lease or on the target. The next renewal keeps both alive, and
                // finds out which lease has the key.
                Err(error) => {
                    outcomes.resize(moves.len(), Err(error.into()));
                    break;
                }
            }
        }
        outcomes
    }

    async fn move_batch(&self, batch: &[Move<'_>]) -> Result<Vec<Outcome>, CallError> {
        let targets = self.prepare_targets(batch).await?;
        let ready: Vec<_> =
            batch.iter().zip(&targets).filter_map(|(it, target)| Some((it, target.as_ref()?))).collect();
        let replies = join_all(ready.chunks(MOVES_PER_REQUEST).map(|moves| self.send_moves(moves))).await;
        let mut sent = replies.into_iter().collect::<Result<Vec<_>, _>>()?.into_iter().flatten();
        let outcome = |target: &Option<_>| target.as_ref().and_then(|_| sent.next());
        Ok(targets.iter().map(outcome).map(|outcome| outcome.unwrap_or(Outcome::Changed)).collect())
    }

    /// Finds a lease for each move that lasts as long as anything that the key's holder has been promised.
    async fn prepare_targets(&self, batch: &[Move<'_>]) -> Result<Vec<Option<Arc<Lease>>>> {
        let started = clock::now();
        self.leases.close_retired();
        let group = match batch.iter().find(|it| it.to == Destination::Shared) {
            Some(&Move { ttl, .. }) if batch.len() == MOVES_PER_BATCH => {
                Some(self.leases.grant_for_group(ttl, self.client.deadline(Some(ttl))).await?)
            }
            _ => None,
        };
        let targets = join_all(batch.iter().map(|it| self.begin_move(it, group.as_ref()))).await;
        let mut targets = targets.into_iter().collect::<Result<Vec<_>>>()?;
        // From here on, every promise is limited by the target. Earlier ones end with the old lease's term.
        let begun = clock::now();
        let outlasts = |it: &Move<'_>, target: &Lease| {
            target.term().sent.boot >= begun || it.from.had_expired_at(begun.plus(target.remaining(begun)))
        };
        // A lease from the pool may be partly used up, but an extension promises the full TTL.
        let is_enough =
            |it: &Move<'_>, target: &Lease| target.term().sent.boot >= started && outlasts(it, target);
        let too_short = batch.iter().zip(&targets);
        let too_short = too_short.filter_map(|(it, target)| target.clone().filter(|to| !is_enough(it, to)));
        self.refresh(too_short.collect()).await?;
        for (it, target) in batch.iter().zip(&mut targets) {
            target.take_if(|target| !outlasts(it, target));
        }
        Ok(targets)
    }

    /// Adds a target to the claim's tenancy. Returns `None` if the key is already known to have changed.
    async fn begin_move(&self, it: &Move<'_>, group: Option<&Arc<Lease>>) -> Result<Option<Arc<Lease>>> {
        let deadline = self.client.deadline(Some(it.ttl));
        let is_reusable = |lease: &Arc<Lease>| {
            let fits = lease.id != it.from.id && !lease.is_shared && lease.ttl() == it.ttl;
            fits && !self.leases.is_retired(lease)
        };
        let seat = match (it.to, it.entry.leases().into_iter().find(is_reusable)) {
            // The key keeps its name, so all claims of one lock can share the target.
            (Destination::Shared, _) => match group.filter(|group| group.ttl() == it.ttl) {
                Some(group) => Seat::new(group.clone()),
                None => self.leases.take(None, it.ttl, true, deadline).await?,
            },
            (Destination::Dedicated, Some(pending)) => {
                return Ok(it.entry.begin_move(&it.seen, Seat::new(pending.clone())).then_some(pending));
            }
            _ => Seat::new(self.leases.grant_for(it.entry.id, it.ttl, deadline).await?),
        };
        let target = seat.lease().clone();
        if it.entry.begin_move(&it.seen, seat) {
            return Ok(Some(target));
        }
        self.leases.revoke_if_dedicated(&target);
        Ok(None)
    }

    async fn send_moves(&self, moves: &[(&Move<'_>, &Arc<Lease>)]) -> Result<Vec<Outcome>, CallError> {
        let Some(longest) = moves.iter().map(|(it, _)| it.ttl).max() else { return Ok(Vec::new()) };
        let terms: Vec<_> = moves.iter().map(|(_, target)| target.term()).collect();
        let reply = self.client.write(transaction(moves), self.client.deadline(Some(longest))).await?;
        let (mut outcomes, mut revocations) = (Vec::new(), Vec::new());
        for (((it, target), term), found) in moves.iter().zip(terms).zip(reply.into_reads()) {
            let is_same = |kv: &KeyValue| kv.create_revision == it.seen.create_revision;
            let Some(found) = found.filter(|kv| is_same(kv) && kv.value == it.seen.value) else {
                outcomes.push(Outcome::Gone);
                continue;
            };
            let revoked = self.leases.revoke_left(it.entry.id, &it.entry.observe(&found));
            if it.to == Destination::New {
                revocations.push(revoked);
            }
            outcomes.push(if found.lease == target.id { Outcome::Lasts(term) } else { Outcome::Changed });
        }
        // A process that has renewed a handle may exit at once, and would leave an empty lease each time.
        clock::timeout_at(self.client.deadline(Some(longest)), join_all(revocations)).await;
        Ok(outcomes)
    }
}

/// Moves each key that has not changed, and then reads them all.
fn transaction(moves: &[(&Move<'_>, &Arc<Lease>)]) -> TxnRequest {
    let mut request = TxnRequest::default();
    for (Move { seen, .. }, target) in moves {
        let put =
            PutRequest { key: seen.key.clone(), lease: target.id, ignore_value: true, value: Vec::new() };
        // This branch never runs. It subjects the request to etcd's quota, which overlooks nested writes.
        request.failure = vec![put.clone().into()];
        // Comparing the revision lets only one of several moves in flight take effect. The value is compared
        // too, because after a restore another claim's key can have the same revision.
        let is_unchanged = vec![
            Compare::modified_at(&seen.key, seen.mod_revision),
            Compare::has_value(&seen.key, &seen.value),
        ];
        request.success.push(RequestOp::branch(is_unchanged, vec![put.into()], Vec::new()));
        request.success.push(RangeRequest::one(&seen.key).into());
    }
    request
}
