//! Acquiring a lock: one transaction creates the claim's key and reads the head of the queue.

use std::sync::Arc;
use std::time::Duration;

use super::EtcdStore;
use super::claims::Entry;
use super::error::CallError;
use super::keys::{Position, claim_in, holder, token};
use super::leases::{Lease, Term};
use super::messages::{Compare, KeyValue, RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse};
use super::queue::{Ahead, MAX_TRACKED, Queue};
use crate::clock::host::{self, Branch};
use crate::clock::{self, Instant};
use crate::store::ledger::Ledger;
use crate::store::{HAND_OFF_TTL, check_mode, check_record, check_ttl};
use crate::types::{Acquired, Claim, ClaimId, Error, ErrorKind, Grant, Result, Ticket};

/// An attempt is repeated if its lease expired or the keys of nested names interfered.
const MAX_ATTEMPTS: usize = 8;

/// How many keys the transaction that joins a queue reads.
const PREVIEW_KEYS: i64 = 8;

/// A shared lease's remaining time is rounded down to a multiple of its TTL divided by this.
const GRANT_STEPS: u32 = 20;

/// The outcome of one acquire transaction.
#[derive(Debug)]
pub(super) enum Outcome {
    /// The key, created at this revision, holds the lock.
    Holds(i64),
    /// The key, created at this revision, is behind others. A member may still be able to join them.
    Queued(i64, QueueInfo),
    /// Another key holds the lock, and none was created.
    Busy(KeyValue),
    Withdrawn,
    /// Another claim owns the key, so this one needs a different lease or slot.
    KeyInUse,
    /// An earlier, unanswered request created the key on an abandoned lease.
    Stale,
    /// The keys of nested names hide the lock's state.
    Obscured,
}

/// What the acquire transaction saw of the queue.
#[derive(Debug)]
pub(super) struct QueueInfo {
    pub(super) revision: i64,
    /// The number of keys under the name. A reader's transaction does not count them.
    pub(super) count: Option<i64>,
    /// The whole queue, if it is short.
    pub(super) queue: Option<Arc<Queue>>,
}

/// The lease on which a claim was submitted, and its term before that.
struct Basis {
    lease: Arc<Lease>,
    term: Term,
}

/// Where a claim is in the queue.
pub(super) struct Placement {
    /// The number of claims ahead, including the holders.
    before: usize,
    /// The number of waiters ahead, or `None` if the claim holds the lock.
    waiters: Option<usize>,
    holder: Option<KeyValue>,
    ahead: Ahead,
}

impl Placement {
    pub(super) fn in_queue(queue: &Queue, own: Position) -> Self {
        let (before, ahead) = (queue.count_before(own.created), queue.ahead_of(own.created));
        let waiters = (!queue.holds(own)).then(|| before.saturating_sub(queue.holders().len()));
        Self { before, waiters, holder: queue.holder.clone(), ahead }
    }
}

impl EtcdStore {
    /// Validates a claim without any I/O.
    pub(super) fn validate(&self, claim: &Claim) -> Result<()> {
        check_ttl(&self.guarantees, claim.ttl)?;
        check_record(claim)?;
        check_mode(claim.mode)?;
        if claim.tokens > 1 {
            let message = "etcd's fencing tokens are revisions, so a grant cannot reserve several";
            return Err(Error::new(ErrorKind::Unsupported, message));
        }
        Ok(())
    }

    pub(super) async fn acquire_claim(&self, claim: &Claim) -> Result<Acquired> {
        self.validate(claim)?;
        let started = clock::now();
        let ttl = if claim.queue { claim.ttl.min(HAND_OFF_TTL) } else { claim.ttl };
        let deadline = self.client.deadline(Some(ttl));
        let entry = self.claims.get_or_insert(claim);
        if !entry.extend(started.plus(ttl)) {
            return Err(Error::spent_claim());
        }
        let (reply, may_have_key) = match self.submit(claim, &entry, ttl, deadline).await {
            Ok((outcome, basis)) => {
                let reply = self.finish_acquire(claim, &entry, &basis, outcome, started, deadline).await;
                let has_key = matches!(reply, Ok(Acquired::Granted(_) | Acquired::Queued(_)));
                (reply, has_key)
            }
            // A resubmitted claim still has its key, which nothing would delete if it were forgotten.
            Err(error) => (Err(error), entry.state().created.is_some()),
        };
        if !may_have_key && !reply.as_ref().is_err_and(|error| error.kind() == ErrorKind::Unknown) {
            self.forget_unless_doubtful(&entry);
        }
        reply
    }

    /// Fails if the claim is being released, or has been. Call it once the entry has the key that is about to
    /// be created: a release that begins later then finds that key.
    fn check_live(&self, entry: &Arc<Entry>) -> Result<()> {
        let is_live = self.ledger.check_live(entry.id);
        if self.claims.contains(entry) {
            return is_live;
        }
        // It may have taken a lease since it was forgotten.
        self.forget(entry);
        is_live.and_then(|()| Err(Error::spent_claim()))
    }

    /// Returns the claim's lease, after taking a new one if it has none or that has expired.
    async fn live_lease(
        &self,
        claim: &Claim,
        entry: &Entry,
        ttl: Duration,
        deadline: Instant,
    ) -> Result<Arc<Lease>> {
        if let Some(lease) = entry.lease().filter(|lease| !lease.remaining(clock::now()).is_zero()) {
            return Ok(lease);
        }
        let may_have_key = self.ledger.is_doubtful(entry.id) || entry.state().created.is_some();
        let may_have_key = may_have_key && entry.key(&self.keyspace).is_some();
        if may_have_key {
            // The server may still have the lease and the key, and the claim would wait behind itself.
            self.withdraw(entry, deadline).await?;
        }
        let lease = self.leases.take(&entry.reservation, ttl, claim.renewed, deadline).await?;
        if may_have_key {
            // Reuse the key, so that a request still in flight cannot create a second one.
            host::reached(Branch::EtcdReusedKey);
            entry.reuse_key(&lease);
        } else {
            entry.use_new_key(&lease);
        }
        Ok(lease)
    }

    /// Submits the claim on a live lease, retrying until the outcome is definite.
    async fn submit(
        &self,
        claim: &Claim,
        entry: &Arc<Entry>,
        ttl: Duration,
        deadline: Instant,
    ) -> Result<(Outcome, Basis)> {
        for _ in 0..MAX_ATTEMPTS {
            let lease = self.live_lease(claim, entry, ttl, deadline).await?;
            self.check_live(entry)?;
            let term = lease.term();
            let outcome = if !entry.mode.is_exclusive() {
                Box::pin(self.join(entry, claim.queue, self.client.deadline(Some(ttl)))).await
            } else if claim.queue {
                self.enqueue(entry).await
            } else {
                self.acquire_if_free(entry, deadline).await
            };
            match outcome {
                Ok(Outcome::KeyInUse) => Box::pin(self.use_other_key(claim, entry, ttl, deadline)).await?,
                Ok(Outcome::Obscured) => {}
                Ok(Outcome::Stale) => self.withdraw(entry, deadline).await?,
                Ok(outcome) => return Ok((outcome, Basis { lease, term })),
                Err(CallError::NoLease) => self.lease_expired(&lease),
                // The write that exceeds the quota is reported as failed but still applied. A key that the
                // claim already had must stay, because its caller may hold the lock.
                Err(CallError::Full(error)) if entry.state().created.is_none() => {
                    return self.withdraw(entry, deadline).await.and(Err(error));
                }
                Err(error) => return Err(error.into()),
            }
        }
        let message = "the keys of nested names change too quickly to read the lock";
        Err(Error::new(ErrorKind::Unavailable, message).advise("do not nest the names of busy locks"))
    }

    /// Gives up a key that belongs to another claim.
    async fn use_other_key(
        &self,
        claim: &Claim,
        entry: &Entry,
        ttl: Duration,
        deadline: Instant,
    ) -> Result<()> {
        host::reached(Branch::EtcdKeyInUse);
        if self.ledger.is_doubtful(entry.id) {
            // A request still in flight could take the old key later, as a second one.
            return Err(Error::spent_claim());
        }
        if !entry.mode.is_exclusive() {
            entry.use_other_slot();
            return Ok(());
        }
        // The name stays reserved on the old lease, because its key exists.
        let lease = self.leases.take(&claim.name, ttl, claim.renewed, deadline).await?;
        entry.state().naming_lease = None;
        entry.use_new_key(&lease);
        Ok(())
    }

    /// Returns the claim's key, the operation that creates it, and its lease's TTL.
    pub(super) fn put_key(&self, entry: &Entry) -> (Vec<u8>, RequestOp, Duration) {
        let state = entry.state();
        let key = self.keyspace.key(&entry.name, state.suffix().unwrap_or_default());
        let (lease, ttl) = state.lease.as_ref().map(|lease| (lease.id, lease.ttl())).unwrap_or_default();
        drop(state);
        let put = RequestOp::put(key.clone(), entry.value.clone(), lease);
        (key, put, ttl)
    }

    /// Creates the key unless it exists, and reads the queue if it is short.
    async fn enqueue(&self, entry: &Entry) -> Result<Outcome, CallError> {
        let (key, put, ttl) = self.put_key(entry);
        let tombstone = self.keyspace.tombstone(entry.id);
        let preview = RangeRequest::all(self.keyspace.span(&entry.name)).at_most(PREVIEW_KEYS);
        let request = TxnRequest {
            compare: vec![Compare::created_at(&key, 0), Compare::created_at(&tombstone, 0)],
            success: vec![put, preview.clone().into()],
            failure: vec![
                RangeRequest::one(&tombstone).without_values().into(),
                RangeRequest::one(&key).into(),
                preview.into(),
            ],
        };
        let deadline = self.client.deadline(Some(ttl));
        let reply = self.client.write(request, deadline).await?;
        let (is_new, revision) = (reply.succeeded, reply.revision());
        let mut reads = reply.into_ranges();
        let created = if is_new {
            revision
        } else {
            let mut first = || reads.next().and_then(RangeResponse::into_first);
            let (tombstone, own) = (first(), first());
            match own {
                _ if tombstone.is_some() => return Ok(Outcome::Withdrawn),
                None => return Ok(Outcome::Obscured),
                Some(own) if claim_in(&own.value) != Some(entry.id) => return Ok(Outcome::KeyInUse),
                Some(own) if entry.is_stale(own.lease) => return Ok(Outcome::Stale),
                Some(own) => own.create_revision,
            }
        };
        let preview = reads.next().unwrap_or_default();
        let queue = (!preview.more).then(|| Queue::new(&self.keyspace, &entry.name, &preview.kvs, revision));
        if queue.as_ref().is_some_and(|queue| queue.count_before(created) == 0) {
            return Ok(Outcome::Holds(created));
        }
        Ok(Outcome::Queued(
            created,
            QueueInfo { revision, count: Some(preview.count), queue: queue.map(Arc::new) },
        ))
    }

    /// Creates the key only if the lock has no other.
    async fn acquire_if_free(&self, entry: &Entry, deadline: Instant) -> Result<Outcome, CallError> {
        let mut newer_than = 0;
        loop {
            let (key, put, _) = self.put_key(entry);
            let span = self.keyspace.span(&entry.name);
            let tombstone = self.keyspace.tombstone(entry.id);
            let first = RangeRequest::oldest_first(span.clone()).at_most(1);
            let request = TxnRequest {
                compare: vec![
                    Compare::all_created_before(span, newer_than + 1),
                    Compare::created_at(&key, 0),
                    Compare::created_at(&tombstone, 0),
                ],
                success: vec![put],
                failure: vec![
                    RangeRequest::one(&tombstone).without_values().into(),
                    RangeRequest::one(&key).into(),
                    first.into(),
                ],
            };
            let reply = self.client.write(request, deadline).await?;
            if reply.succeeded {
                return Ok(Outcome::Holds(reply.revision()));
            }
            match self.conflict_outcome(entry, &key, reply) {
                Outcome::Obscured if newer_than == 0 => {
                    // The oldest key belongs to a nested name. Check whether this lock has any.
                    let (keys, revision) = self.read_keys(&entry.name, deadline).await?;
                    match keys.into_iter().next() {
                        Some(first) => return Ok(Outcome::Busy(first)),
                        None => newer_than = revision,
                    }
                }
                outcome => return Ok(outcome),
            }
        }
    }

    /// Interprets a transaction that created no key. It read the tombstone, the claim's key and the oldest
    /// key.
    fn conflict_outcome(&self, entry: &Entry, key: &[u8], reply: TxnResponse) -> Outcome {
        let revision = reply.revision();
        let mut reads = reply.into_reads();
        let (tombstone, own, first) =
            (reads.next().flatten(), reads.next().flatten(), reads.next().flatten());
        let first = first.filter(|first| self.keyspace.is_of(&entry.name, &first.key));
        match (tombstone, own, first) {
            (Some(_), ..) => Outcome::Withdrawn,
            (None, Some(own), _) if claim_in(&own.value) != Some(entry.id) => Outcome::KeyInUse,
            (None, Some(own), _) if entry.is_stale(own.lease) => Outcome::Stale,
            (None, Some(own), Some(first)) if first.key == key => Outcome::Holds(own.create_revision),
            (None, Some(own), _) => {
                Outcome::Queued(own.create_revision, QueueInfo { revision, count: Some(0), queue: None })
            }
            (None, None, Some(first)) => Outcome::Busy(first),
            (None, None, None) => Outcome::Obscured,
        }
    }

    /// Turns an outcome into the reply to the caller.
    async fn finish_acquire(
        &self,
        claim: &Claim,
        entry: &Arc<Entry>,
        basis: &Basis,
        outcome: Outcome,
        started: Instant,
        deadline: Instant,
    ) -> Result<Acquired> {
        match outcome {
            Outcome::Holds(created) => grant(entry, basis, created, started).map(Acquired::Granted),
            // A holder remains one, and must not be withdrawn because the queue cannot be read.
            Outcome::Queued(created, _) if entry.state().granted == Some(created) => {
                grant(entry, basis, created, started).map(Acquired::Granted)
            }
            Outcome::Queued(created, info) => {
                entry.state().place_at(created);
                // Boxed to keep the common future small.
                Box::pin(self.finish_queued(claim, entry, basis, (created, info), started, deadline)).await
            }
            Outcome::Busy(first) => Ok(Acquired::Busy(holder(&first))),
            Outcome::Withdrawn => Err(Error::withdrawn_claim()),
            Outcome::KeyInUse | Outcome::Stale | Outcome::Obscured => {
                Err(Error::new(ErrorKind::Unavailable, "the lock's state could not be determined"))
            }
        }
    }

    async fn finish_queued(
        &self,
        claim: &Claim,
        entry: &Arc<Entry>,
        basis: &Basis,
        (created, info): (i64, QueueInfo),
        started: Instant,
        deadline: Instant,
    ) -> Result<Acquired> {
        let ticket = Ticket::new(claim).with_session(basis.lease.id.cast_unsigned());
        let own = entry.state().position().ok_or_else(Error::spent_claim)?;
        let is_member_try = !claim.queue && !entry.mode.is_exclusive();
        let placement = if is_member_try {
            self.hold_or_withdraw(entry, own, info, deadline).await
        } else {
            self.placement(claim, entry, own, info, deadline).await
        };
        let placement = match placement {
            Ok(placement) => placement,
            // The claim is queued even though its position is unknown.
            Err(error) if error.is_transient() && claim.queue => return Ok(Acquired::Queued(ticket)),
            // The key must not stay behind on a lease that other claims keep alive.
            Err(error) => return self.withdraw(entry, deadline).await.and(Err(error)),
        };
        let Some(waiters) = placement.waiters else {
            // The claims ahead are compatible, or have left in the meantime.
            return grant(entry, basis, created, started).map(Acquired::Granted);
        };
        let (waiters, holder) = (waiters as u64, placement.holder.as_ref().map(holder));
        if is_member_try {
            return Ok(Acquired::Busy(holder.unwrap_or_default()));
        }
        if claim.queue_limit.is_some_and(|limit| waiters >= u64::from(limit)) {
            self.withdraw(entry, deadline).await?;
            return Err(Error::queue_full(waiters));
        }
        if !claim.queue {
            self.withdraw(entry, deadline).await?;
            return Ok(Acquired::Busy(holder.unwrap_or_default()));
        }
        if entry.mode.is_exclusive() {
            let mut state = entry.state();
            state.joined_long_queue = placement.before >= MAX_TRACKED;
            state.ahead = Some(placement.ahead);
        }
        Ok(Acquired::Queued(ticket.with_ahead(waiters).with_holder(holder)))
    }

    /// Locates a claim in the queue. A long queue is not read again for each claim: one that has just joined
    /// is last, so the key count gives its position.
    async fn placement(
        &self,
        claim: &Claim,
        entry: &Entry,
        own: Position,
        info: QueueInfo,
        deadline: Instant,
    ) -> Result<Placement> {
        if let Some(queue) = info.queue {
            return Ok(Placement::in_queue(&queue, own));
        }
        let count = if let Some(count) = info.count {
            count
        } else {
            let preview = RangeRequest::all(self.keyspace.span(&entry.name)).at_most(PREVIEW_KEYS);
            let preview = self.client.read(preview.at_revision(info.revision), deadline).await?;
            if !preview.more {
                let queue = Queue::new(&self.keyspace, &entry.name, &preview.kvs, info.revision);
                return Ok(Placement::in_queue(&queue, own));
            }
            preview.count
        };
        let cache = entry.queue(&self.queues);
        let known = cache
            .last()
            .filter(|known| own.created == info.revision && known.is_long() && known.has_waiters());
        if let Some(known) = known {
            let mut holder = cache.recent_holder();
            // One key cannot confirm the size of a group, so a snapshot that involves members just expires.
            if known.first().into_iter().chain([own]).all(|key| key.mode().is_exclusive()) {
                if holder.is_none() {
                    holder = self.known_holder(&entry.name, known.first(), deadline).await?.0;
                }
                if let Some(holder) = &holder {
                    cache.confirm_holder(holder);
                }
            }
            let before = known.claims_among(count).saturating_sub(1);
            let waiters = before.saturating_sub(known.holders().len());
            // The count includes holders and may include nested names, so read the queue before rejecting.
            let is_full = claim.queue_limit.is_some_and(|limit| before > limit as usize);
            if holder.is_some() && waiters > 0 && !is_full {
                return Ok(Placement {
                    before,
                    waiters: Some(waiters),
                    holder,
                    ahead: known.ahead_of(own.created),
                });
            }
        }
        let queue = self.queue_at(&cache, info.revision, deadline).await?;
        Ok(Placement::in_queue(&queue, own))
    }

    /// Deletes a claim's key without writing a tombstone.
    pub(super) async fn withdraw(&self, entry: &Entry, deadline: Instant) -> Result<()> {
        self.withdraw_if(entry, Vec::new(), deadline).await.map(drop)
    }

    /// Like [`withdraw`](Self::withdraw), but only if `compare` holds.
    pub(super) async fn withdraw_if(
        &self,
        entry: &Entry,
        mut compare: Vec<Compare>,
        deadline: Instant,
    ) -> Result<TxnResponse> {
        let Some(key) = entry.key(&self.keyspace) else { return Ok(TxnResponse::default()) };
        compare.push(Compare::has_value(&key, &entry.value));
        let request = TxnRequest { compare, success: vec![RequestOp::delete(&key)], failure: Vec::new() };
        let withdrawal = Withdrawal { ledger: &self.ledger, id: entry.id };
        let reply = self.client.write(request, deadline).await.map_err(withdrawal_failed)?;
        withdrawal.answered();
        Ok(reply)
    }
}

/// A withdrawal in flight. Without an answer it retires the ID, because it could delete a later grant's key.
struct Withdrawal<'a> {
    ledger: &'a Ledger,
    id: ClaimId,
}

impl Withdrawal<'_> {
    fn answered(self) {
        std::mem::forget(self);
    }
}

impl Drop for Withdrawal<'_> {
    fn drop(&mut self) {
        host::reached(Branch::EtcdUnansweredWithdrawal);
        self.ledger.retire(self.id);
    }
}

/// Builds the grant for a claim that holds the lock. Resubmitting a claim does not extend its lease.
fn grant(entry: &Entry, Basis { lease, term }: &Basis, created: i64, started: Instant) -> Result<Grant> {
    {
        let mut state = entry.state();
        (state.created, state.granted, state.ahead) = (Some(created), Some(created), None);
        state.subscription = None;
    }
    if !entry.extend(term.end()) {
        return Err(Error::spent_claim());
    }
    let remaining = term.rest(started);
    // Round down, so that locks acquired in quick succession get the same TTL and are renewed together.
    let step = u64::try_from((term.ttl / GRANT_STEPS).as_nanos()).unwrap_or(u64::MAX).max(1);
    let excess = u64::try_from(remaining.as_nanos()).unwrap_or_default() % step;
    let ttl =
        if lease.is_shared { remaining.saturating_sub(Duration::from_nanos(excess)) } else { remaining };
    Ok(Grant { token: token(created), ttl, session: lease.id.cast_unsigned() })
}

/// After a failed withdrawal the key may still exist, so the outcome of the acquire is unknown.
fn withdrawal_failed(error: CallError) -> Error {
    let error = Error::from(error);
    match error.kind() {
        ErrorKind::Unavailable => {
            Error::new(ErrorKind::Unknown, "the claim may still be queued").caused_by(error)
        }
        _ => error,
    }
}
