//! Presenting a claim: one transaction that makes its key and reads who is first.

use std::sync::Arc;
use std::time::Duration;

use super::claims::Entry;
use super::connection::Effect;
use super::error::Trouble;
use super::keys::{claim_in, holder, token};
use super::leases::Lease;
use super::messages::{
    Compare, KeyValue, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse,
};
use super::queue::{Ahead, NEAREST, Queue};
use super::{EtcdStore, RANGE, TXN};
use crate::clock::{self, Instant};
use crate::store::{HAND_OFF_TTL, check_ttl};
use crate::types::{
    Acquired, Claim, ClaimId, Error, ErrorKind, Grant, Held, MAX_RECORD_BYTES, Name, Result, Ticket,
};

/// How often a presentation is begun anew because its lease ended, or keys of longer names came and went.
const ATTEMPTS: usize = 8;

/// Keys of a queue that are read with the transaction that joins it.
const FEW: i64 = 8;

/// What is left of a shared lease is told in so many steps.
const GRANT_STEPS: u32 = 20;

/// What one transaction made of a claim.
#[derive(Debug)]
enum Stands {
    /// Its key is the first.
    First(i64),
    /// Its key was made at that revision, and stands behind others.
    InLine(i64, Line),
    /// Somebody else's is the first, and it has none.
    Busy(KeyValue),
    Withdrawn,
    /// Another claim has the key; its lease cannot be used for this name.
    Taken,
    /// A presentation that was believed lost has made its key on a lease that was left.
    Stale,
    /// Keys of longer names are in the way of seeing it.
    Unclear,
}

/// What is known of a queue in which a claim stands.
#[derive(Debug)]
struct Line {
    /// When it was looked at.
    revision: i64,
    /// How many keys there were below the name.
    count: i64,
    /// All of it, if it is short.
    queue: Option<Arc<Queue>>,
}

/// A claim's place in the queue.
struct Position {
    /// How many are before it, the holder included.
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
    /// What is wrong with a claim, before any I/O.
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

    /// Presents a claim.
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

    /// Where the claim stands, on a lease that lasts.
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
                    // Over by our count only, it may be there still: the claim would wait behind itself.
                    self.withdraw(entry, deadline).await?;
                    entry.state().is_unsure = is_unsure;
                }
                let lease = self.leases.take(&claim.name, ttl, claim.renewed, deadline).await?;
                if may_have_key {
                    // Under the same key: a presentation that is still on its way makes no second one.
                    entry.rests_anew(&lease);
                } else {
                    entry.settle(&lease);
                }
                lease
            };
            // Until it is answered, whoever drops this leaves a key behind, or not.
            let was_unsure = std::mem::replace(&mut entry.state().is_unsure, true);
            let stands = if claim.queue {
                self.enqueue(entry).await
            } else {
                self.take_if_free(entry, deadline).await
            };
            match stands {
                Ok(Stands::Taken) => {
                    entry.state().is_unsure = was_unsure;
                    // The name stays marked in that lease: there is a key of it.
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
                    // An earlier one that was not answered may be on its way still, and arrive after the release.
                    entry.state().is_unsure = was_unsure;
                    return Ok((stands, lease));
                }
                Err(Trouble::NoLease) => {
                    entry.state().is_unsure = was_unsure;
                    self.has_ended(&lease);
                }
                Err(Trouble::Full(error)) => {
                    // The write that crosses the quota is refused so, and done all the same.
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

    /// The key and the operation that makes it.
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

    /// Makes the key unless it exists, and reads the queue if it is short.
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

    /// Makes the key if there is none of the name, and leaves none if there is.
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
                    // What comes first belongs to a longer name: is there any of this one?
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

    /// Reads the answer of a transaction that made no key: the tombstone, the key, the first.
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

    /// The answer to the claim.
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
                // Boxed, for what is rare must not make the common case carry its room.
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
            // It stands in line, whatever is known of the place.
            Err(error) if error.is_transient() && claim.queue => return Ok(Acquired::Queued(ticket)),
            position => position?,
        };
        let Some(waiters) = position.before.checked_sub(1) else {
            // Those before it have gone since.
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

    /// Where a claim stands. A long queue is read once for many claims: one that has just joined is the last, and its place is the
    /// number of the keys.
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
            // Others' names below this one may be among them: nobody is turned away for these.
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

    /// Deletes the key of a claim, without a word to whatever of it is still to come.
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

    /// All keys of the name, the oldest first, and the revision of the look.
    pub(super) async fn line_of(&self, name: &Name, deadline: Instant) -> Result<(Vec<KeyValue>, i64)> {
        let request = RangeRequest::oldest_first(self.keyspace.span(name));
        let answer: RangeResponse = self.link.call(RANGE, request, Effect::Reads, deadline).await?;
        let revision = answer.header.map_or(0, |header| header.revision);
        let own = answer.kvs.into_iter().filter(|kv| self.keyspace.is_of(name, &kv.key));
        Ok((own.collect(), revision))
    }

    /// The entry of what is held: known, or found by its token.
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

    /// Notes a claim that did not come by its key here: another process, or an earlier store of this one, presented it, or it
    /// took the key over.
    pub(super) fn adopt(&self, name: &Name, id: ClaimId, found: KeyValue, lease: &Arc<Lease>) -> Arc<Entry> {
        let entry = self.claims.adopt(name, id, found.value, lease, found.create_revision);
        // Its key may be called after another lease than it rests on.
        let hex = found.key.iter().rposition(|byte| *byte == b'/').map(|slash| &found.key[slash + 1..]);
        let named = hex.and_then(|hex| i64::from_str_radix(std::str::from_utf8(hex).ok()?, 16).ok());
        if let Some(named) = named {
            entry.state().named = Some(Lease::found(named));
        }
        entry
    }
}

/// What is granted to a claim whose key is the first. Presented again it has no more time than its lease has.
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
    // In steps: locks that came one after the other are then renewed together, for what paces a renewal is the TTL.
    let step = u64::try_from((whole / GRANT_STEPS).as_nanos()).unwrap_or(u64::MAX).max(1);
    let odd = u64::try_from(left.as_nanos()).unwrap_or_default() % step;
    let ttl = if lease.is_shared { left.saturating_sub(Duration::from_nanos(odd)) } else { left };
    Ok(Grant { token: token(created), ttl, session: lease.id.cast_unsigned() })
}

/// Presented again in the moment in which its store ends it.
fn ending() -> Error {
    Error::new(ErrorKind::Unavailable, "the time of the claim ran out, and its key is being deleted")
}

/// Whatever was not answered for sure was done or not.
fn unsure(trouble: Trouble) -> Error {
    let error = Error::from(trouble);
    match error.kind() {
        ErrorKind::Unavailable => {
            Error::new(ErrorKind::Unknown, "the claim may stand in line still").caused_by(error)
        }
        _ => error,
    }
}
