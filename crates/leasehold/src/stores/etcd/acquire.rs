//! Acquiring a lock: one transaction creates the claim's key and reads the head of the queue.

use std::sync::Arc;
use std::time::Duration;

use super::EtcdStore;
use super::claims::Entry;
use super::connection::Effect;
use super::error::Trouble;
use super::keys::{claim_in, holder, token};
use super::leases::Lease;
use super::messages::{Compare, KeyValue, PutRequest, RangeRequest, RequestOp, TXN, TxnRequest, TxnResponse};
use super::queue::{Ahead, NEAREST, Queue};
use crate::clock::{self, Instant};
use crate::store::{HAND_OFF_TTL, check_ttl};
use crate::types::{Acquired, Claim, Error, ErrorKind, Grant, MAX_RECORD_BYTES, Result, Ticket};

/// An attempt is repeated if its lease expired or the keys of nested names interfered.
const ATTEMPTS: usize = 8;

/// How many keys the transaction that joins a queue reads.
const FEW: i64 = 8;

/// A shared lease's remaining time is rounded down to a multiple of its TTL divided by this.
const GRANT_STEPS: u32 = 20;

/// The outcome of one acquire transaction.
#[derive(Debug)]
enum Stands {
    /// The key, created at this revision, heads the queue.
    First(i64),
    /// The key, created at this revision, is behind others.
    InLine(i64, Line),
    /// Another key holds the lock, and none was created.
    Busy(KeyValue),
    Withdrawn,
    /// Another claim owns the key, so this lease cannot be used for this name.
    Taken,
    /// An earlier, unanswered request created the key on an abandoned lease.
    Stale,
    /// The keys of nested names hide the lock's state.
    Unclear,
}

/// What the acquire transaction saw of the queue.
#[derive(Debug)]
struct Line {
    revision: i64,
    /// The number of keys under the name.
    count: i64,
    /// The whole queue, if it is short.
    queue: Option<Arc<Queue>>,
}

/// Where a claim is in the queue.
struct Position {
    /// The number of claims ahead, including the holder.
    before: usize,
    holder: Option<KeyValue>,
    ahead: Ahead,
}

impl Position {
    fn in_queue(queue: &Queue, created: i64) -> Self {
        let (before, ahead) = (queue.count_before(created), queue.ahead_of(created));
        Self { before, holder: queue.holder.clone(), ahead }
    }
}

impl EtcdStore {
    /// Validates a claim without any I/O.
    pub(super) fn check(&self, claim: &Claim) -> Result<()> {
        check_ttl(&self.guarantees, claim.ttl)?;
        if claim.record.len() > MAX_RECORD_BYTES {
            return Err(Error::invalid(format!(
                "the record of the claim has {} bytes, at most {MAX_RECORD_BYTES} are allowed",
                claim.record.len()
            )));
        }
        if claim.tokens > 1 {
            let what = "etcd's revisions are the tokens: a grant has one, and cannot take several";
            return Err(Error::new(ErrorKind::Unsupported, what));
        }
        Ok(())
    }

    pub(super) async fn present(&self, claim: &Claim) -> Result<Acquired> {
        self.check(claim)?;
        let asked = clock::now();
        let ttl = if claim.queue { claim.ttl.min(HAND_OFF_TTL) } else { claim.ttl };
        let deadline = self.link.deadline(Some(ttl));
        let entry = self.claims.note(claim);
        if !entry.is_heard(asked.plus(ttl)) {
            return Err(ending());
        }
        let answer = self.stand(claim, &entry, ttl, deadline).await;
        match answer {
            Ok((stands, lease)) => {
                let answer = self.told(claim, &entry, &lease, stands, asked, deadline).await;
                if !matches!(answer, Ok(Acquired::Granted(_) | Acquired::Queued(_))) {
                    self.forget_unless_unsure(&entry);
                }
                answer
            }
            Err(error) => {
                if error.kind() != ErrorKind::Unknown {
                    self.forget_unless_unsure(&entry);
                }
                Err(error)
            }
        }
    }

    fn forget_unless_unsure(&self, entry: &Arc<Entry>) {
        if !entry.state().is_unsure {
            self.forget(entry);
        }
    }

    /// Submits the claim on a live lease, retrying until the outcome is definite.
    async fn stand(
        &self,
        claim: &Claim,
        entry: &Arc<Entry>,
        ttl: Duration,
        deadline: Instant,
    ) -> Result<(Stands, Arc<Lease>)> {
        for _ in 0..ATTEMPTS {
            let lasting = entry.lease().filter(|lease| !lease.left(clock::now()).is_zero());
            let lease = if let Some(lease) = lasting {
                lease
            } else {
                let (is_unsure, may_have_key) = {
                    let state = entry.state();
                    (state.is_unsure, state.is_unsure || state.created.is_some())
                };
                if may_have_key {
                    // The server may still have the lease and the key, and the claim would wait behind
                    // itself.
                    self.withdraw(entry, deadline).await?;
                    entry.state().is_unsure = is_unsure;
                }
                let lease = self.leases.take(&claim.name, ttl, claim.renewed, deadline).await?;
                if may_have_key {
                    // Reuse the key, so that a request still in flight cannot create a second one.
                    entry.rests_anew(&lease);
                } else {
                    entry.settle(&lease);
                }
                lease
            };
            // If this future is dropped before the reply, the key may or may not exist.
            let was_unsure = std::mem::replace(&mut entry.state().is_unsure, true);
            let stands = if claim.queue {
                self.enqueue(entry).await
            } else {
                self.take_if_free(entry, deadline).await
            };
            match stands {
                Ok(Stands::Taken) => {
                    entry.state().is_unsure = was_unsure;
                    // The name stays reserved on the old lease, because its key exists.
                    let lease = self.leases.take(&claim.name, ttl, claim.renewed, deadline).await?;
                    entry.state().named = None;
                    entry.settle(&lease);
                }
                Ok(Stands::Unclear) => entry.state().is_unsure = was_unsure,
                Ok(Stands::Stale) => {
                    self.withdraw(entry, deadline).await?;
                    entry.state().is_unsure = was_unsure;
                }
                Ok(stands) => {
                    // An earlier unanswered request may still be in flight and arrive after the release.
                    entry.state().is_unsure = was_unsure;
                    return Ok((stands, lease));
                }
                Err(Trouble::NoLease) => {
                    entry.state().is_unsure = was_unsure;
                    self.has_ended(&lease);
                }
                Err(Trouble::Full(error)) => {
                    // The write that exceeds the quota is reported as failed but still applied.
                    self.withdraw(entry, deadline).await?;
                    entry.state().is_unsure = was_unsure;
                    return Err(error);
                }
                Err(Trouble::Denied(error) | Trouble::Failed(error)) => {
                    if error.kind() != ErrorKind::Unknown {
                        entry.state().is_unsure = was_unsure;
                    }
                    return Err(error);
                }
            }
        }
        let what = "keys of longer names come and go faster than the lock can be looked at";
        Err(Error::new(ErrorKind::Unavailable, what).advise("do not nest the names of busy locks"))
    }

    /// Returns the claim's key, the operation that creates it, and its lease's TTL.
    fn making(&self, entry: &Entry) -> (Vec<u8>, RequestOp, Duration) {
        let state = entry.state();
        let (named, lease) = (state.named.as_ref(), state.lease.as_ref());
        let id = named.map_or(0, |lease| lease.id);
        let ttl = lease.map_or(Duration::ZERO, |lease| lease.ttl());
        let key = self.keyspace.key(&entry.name, id);
        let lease = lease.map_or(0, |lease| lease.id);
        drop(state);
        let put = PutRequest { key: key.clone(), value: entry.value.clone(), lease, ignore_value: false };
        (key, put.into(), ttl)
    }

    /// Creates the key unless it exists, and reads the queue if it is short.
    async fn enqueue(&self, entry: &Entry) -> Result<Stands, Trouble> {
        let (key, put, ttl) = self.making(entry);
        let tombstone = self.keyspace.tombstone(entry.id);
        let few = RangeRequest::all(self.keyspace.span(&entry.name)).at_most(FEW);
        let request = TxnRequest {
            compare: vec![Compare::created_at(&key, 0), Compare::created_at(&tombstone, 0)],
            success: vec![put, few.clone().into()],
            failure: vec![
                RangeRequest::one(&tombstone).without_values().into(),
                RangeRequest::one(&key).into(),
                few.into(),
            ],
        };
        let deadline = self.link.deadline(Some(ttl));
        let answer: TxnResponse = self.link.call(TXN, request, Effect::Writes, deadline).await?;
        let (is_new, revision) = (answer.succeeded, answer.revision());
        let mut reads = answer.into_ranges();
        let created = if is_new {
            revision
        } else {
            let mut first = || reads.next().and_then(|range| range.kvs.into_iter().next());
            let (tombstone, own) = (first(), first());
            match own {
                _ if tombstone.is_some() => return Ok(Stands::Withdrawn),
                None => return Ok(Stands::Unclear),
                Some(own) if claim_in(&own.value) != Some(entry.id) => return Ok(Stands::Taken),
                Some(own) if entry.is_stale(own.lease) => return Ok(Stands::Stale),
                Some(own) => own.create_revision,
            }
        };
        let few = reads.next().unwrap_or_default();
        let queue = (!few.more).then(|| Queue::new(&self.keyspace, &entry.name, &few.kvs, revision));
        if queue.as_ref().is_some_and(|queue| queue.count_before(created) == 0) {
            return Ok(Stands::First(created));
        }
        Ok(Stands::InLine(created, Line { revision, count: few.count, queue: queue.map(Arc::new) }))
    }

    /// Creates the key only if the lock has no other.
    async fn take_if_free(&self, entry: &Entry, deadline: Instant) -> Result<Stands, Trouble> {
        let mut newer_than = 0;
        loop {
            let (key, put, _) = self.making(entry);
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
            let answer: TxnResponse = self.link.call(TXN, request, Effect::Writes, deadline).await?;
            if answer.succeeded {
                return Ok(Stands::First(answer.revision()));
            }
            match self.as_it_stands(entry, &key, answer) {
                Stands::Unclear if newer_than == 0 => {
                    // The oldest key belongs to a nested name. Check whether this lock has any.
                    let (line, revision) = self.line_of(&entry.name, deadline).await?;
                    match line.into_iter().next() {
                        Some(first) => return Ok(Stands::Busy(first)),
                        None => newer_than = revision,
                    }
                }
                stands => return Ok(stands),
            }
        }
    }

    /// Interprets a transaction that created no key. It read the tombstone, the claim's key and the oldest
    /// key.
    fn as_it_stands(&self, entry: &Entry, key: &[u8], answer: TxnResponse) -> Stands {
        let revision = answer.revision();
        let mut reads = answer.into_reads().map(|kvs| kvs.into_iter().next());
        let (tombstone, own, first) =
            (reads.next().flatten(), reads.next().flatten(), reads.next().flatten());
        let first = first.filter(|first| self.keyspace.is_of(&entry.name, &first.key));
        match (tombstone, own, first) {
            (Some(_), ..) => Stands::Withdrawn,
            (None, Some(own), _) if claim_in(&own.value) != Some(entry.id) => Stands::Taken,
            (None, Some(own), _) if entry.is_stale(own.lease) => Stands::Stale,
            (None, Some(own), Some(first)) if first.key == key => Stands::First(own.create_revision),
            (None, Some(own), _) => {
                Stands::InLine(own.create_revision, Line { revision, count: 0, queue: None })
            }
            (None, None, Some(first)) => Stands::Busy(first),
            (None, None, None) => Stands::Unclear,
        }
    }

    /// Turns an outcome into the reply to the caller.
    async fn told(
        &self,
        claim: &Claim,
        entry: &Arc<Entry>,
        lease: &Arc<Lease>,
        stands: Stands,
        asked: Instant,
        deadline: Instant,
    ) -> Result<Acquired> {
        match stands {
            Stands::First(created) => grant(entry, lease, created, asked).map(Acquired::Granted),
            Stands::InLine(created, line) => {
                entry.state().created = Some(created);
                // Boxed to keep the common future small.
                Box::pin(self.in_line(claim, entry, lease, (created, line), asked, deadline)).await
            }
            Stands::Busy(first) => Ok(Acquired::Busy(holder(&first))),
            Stands::Withdrawn => {
                Err(Error::new(ErrorKind::Rejected, "this claim was withdrawn before its request arrived"))
            }
            Stands::Taken | Stands::Stale | Stands::Unclear => {
                Err(Error::new(ErrorKind::Unavailable, "the lock could not be looked at"))
            }
        }
    }

    async fn in_line(
        &self,
        claim: &Claim,
        entry: &Arc<Entry>,
        lease: &Arc<Lease>,
        (created, line): (i64, Line),
        asked: Instant,
        deadline: Instant,
    ) -> Result<Acquired> {
        let ticket = Ticket::new(claim).with_session(lease.id.cast_unsigned());
        let position = match self.position(claim, entry, created, line, deadline).await {
            // The claim is queued even though its position is unknown.
            Err(error) if error.is_transient() && claim.queue => return Ok(Acquired::Queued(ticket)),
            position => position?,
        };
        let Some(waiters) = position.before.checked_sub(1) else {
            // The claims ahead have left in the meantime.
            return grant(entry, lease, created, asked).map(Acquired::Granted);
        };
        let waiters = waiters as u64;
        if claim.queue_limit.is_some_and(|limit| waiters >= u64::from(limit)) {
            self.withdraw(entry, deadline).await?;
            let what = format!("{waiters} wait in line already, as many as this mutex allows");
            return Err(Error::new(ErrorKind::QueueFull, what));
        }
        let holder = position.holder.as_ref().map(holder);
        if !claim.queue {
            self.withdraw(entry, deadline).await?;
            return Ok(Acquired::Busy(holder.unwrap_or_default()));
        }
        {
            let mut state = entry.state();
            state.was_far = position.before >= NEAREST;
            state.ahead = Some(position.ahead);
        }
        Ok(Acquired::Queued(ticket.with_ahead(waiters).with_holder(holder)))
    }

    /// Locates a claim in the queue. A long queue is not read again for each claim: one that has just joined
    /// is last, so the key count gives its position.
    async fn position(
        &self,
        claim: &Claim,
        entry: &Entry,
        created: i64,
        line: Line,
        deadline: Instant,
    ) -> Result<Position> {
        if let Some(queue) = line.queue {
            return Ok(Position::in_queue(&queue, created));
        }
        let shared = entry.queue(&self.queues);
        let known = shared.last().filter(|known| created == line.revision && known.is_long());
        if let Some(known) = known {
            let holder = match shared.recent_holder() {
                None => self.known_holder(&entry.name, known.first(), deadline).await?.0,
                recent => recent,
            };
            let before = known.claims_among(line.count).saturating_sub(1);
            // The count may include keys of nested names, so read the queue before rejecting a claim.
            let is_full = claim.queue_limit.is_some_and(|limit| before > limit as usize);
            if let Some(holder) = &holder {
                shared.is_held_by(holder);
            }
            if holder.is_some() && before > 1 && !is_full {
                return Ok(Position { before, holder, ahead: known.ahead_of(created) });
            }
        }
        let queue = self.queue_at(&shared, line.revision, deadline).await?;
        Ok(Position::in_queue(&queue, created))
    }

    /// Deletes a claim's key without writing a tombstone.
    pub(super) async fn withdraw(&self, entry: &Entry, deadline: Instant) -> Result<()> {
        let Some(key) = entry.key(&self.keyspace) else { return Ok(()) };
        let request = TxnRequest {
            compare: vec![Compare::has_value(&key, &entry.value)],
            success: vec![RequestOp::delete(&key)],
            failure: Vec::new(),
        };
        entry.state().is_unsure = true;
        let _gone: TxnResponse =
            self.link.call(TXN, request, Effect::Writes, deadline).await.map_err(unsure)?;
        entry.state().is_unsure = false;
        Ok(())
    }
}

/// Builds the grant for the claim at the head of the queue. Resubmitting a claim does not extend its lease.
fn grant(entry: &Entry, lease: &Lease, created: i64, asked: Instant) -> Result<Grant> {
    {
        let mut state = entry.state();
        (state.created, state.granted, state.ahead) = (Some(created), Some(created), None);
    }
    if !entry.is_heard(lease.sent().boot.plus(lease.ttl())) {
        return Err(ending());
    }
    let whole = lease.ttl();
    let left = lease.left(asked).min(whole);
    // Round down, so that locks acquired in quick succession get the same TTL and are renewed together.
    let step = u64::try_from((whole / GRANT_STEPS).as_nanos()).unwrap_or(u64::MAX).max(1);
    let odd = u64::try_from(left.as_nanos()).unwrap_or_default() % step;
    let ttl = if lease.is_shared { left.saturating_sub(Duration::from_nanos(odd)) } else { left };
    Ok(Grant { token: token(created), ttl, session: lease.id.cast_unsigned() })
}

/// The error for a claim that is resubmitted while the store is reaping it.
fn ending() -> Error {
    Error::new(ErrorKind::Unavailable, "the time of the claim ran out, and its key is being deleted")
}

/// After a failed withdrawal the key may still exist, so the outcome of the acquire is unknown.
fn unsure(trouble: Trouble) -> Error {
    let error = Error::from(trouble);
    match error.kind() {
        ErrorKind::Unavailable => {
            Error::new(ErrorKind::Unknown, "the claim may stand in line still").caused_by(error)
        }
        _ => error,
    }
}
