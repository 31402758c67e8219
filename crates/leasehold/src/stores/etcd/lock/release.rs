//! Releasing a lock or leaving its queue: one transaction that deletes only the claim's own key.

use std::sync::Arc;

use crate::clock::host::{self, Branch};
use crate::clock::task::locked;
use crate::clock::{self, Instant};
use crate::store::ledger::Ledger;
use crate::stores::etcd::EtcdStore;
use crate::stores::etcd::client::connection::MAX_BATCH;
use crate::stores::etcd::client::error::CallError;
use crate::stores::etcd::format::keys::{Position, suffix_of};
use crate::stores::etcd::format::messages::{
    Compare, KeyValue, RangeRequest, RequestOp, TxnRequest, TxnResponse,
};
use crate::stores::etcd::queue::snapshot::Queue;
use crate::stores::etcd::state::claims::Entry;
use crate::types::{ClaimId, Error, ErrorKind, Held, Name, Released, Result};

/// What a release transaction also reads.
#[derive(Clone, Copy)]
enum Reads<'a> {
    None,
    /// Reads the given keys before the deletion, whether or not the comparison holds.
    Keys(&'a [Position]),
    /// Reads the head of the queue before the deletion. Such a transaction is the final attempt, so it writes
    /// a required tombstone even if the comparison fails.
    First,
    /// Works like `First`, but reads the queue up to the claim, which shows whether a member held the lock.
    Queue,
}

impl EtcdStore {
    pub(crate) async fn release_claim(&self, held: &Held) -> Result<Released> {
        let deadline = self.client.deadline(None);
        let known = self.claims.get(&held.name, held.id);
        // The ledger sets `suspect` if an acquire is in flight or went unanswered.
        let is_suspect = held.suspect;
        let entry = if known.is_some() {
            known
        } else {
            if is_suspect {
                // Write the tombstone before the read, so that a late request cannot create the key after the
                // read.
                self.write_tombstone(held, deadline).await?;
            }
            // A late request may have created the key again, with another token.
            let held = Held { token: held.token.filter(|_| !is_suspect), ..held.clone() };
            self.entry_of(&held, deadline).await?
        };
        let keyed = entry.as_ref().and_then(|entry| Some((entry.clone(), entry.key(&self.keyspace)?)));
        let Some((entry, key)) = keyed else {
            if let Some(entry) = entry {
                // The claim never had a key.
                if is_suspect {
                    self.write_tombstone(held, deadline).await?;
                }
                self.forget(&entry);
            }
            let any = self.client.read(self.any_key(&held.name), deadline).await?.into_first();
            return self.result_without_key(&held.name, any, deadline).await;
        };
        let released = self.delete(&entry, &key, is_suspect, deadline).await?;
        if is_suspect {
            self.second_looks.add((key, entry.value.clone()));
        }
        let foreign = entry.lease().filter(|lease| held.is_handle && lease.is_foreign);
        self.forget(&entry);
        if let Some(lease) = foreign {
            // Wait for the lease to be revoked, because the process may exit right after the release.
            clock::timeout_at(deadline, self.leases.revoke_left(entry.id, &[lease])).await;
        }
        Ok(released)
    }

    /// Deletes the key of a released claim, if a late request has created it. The deletion is conditional on
    /// `value`, which no other claim has.
    pub(crate) async fn delete_leftover(&self, (key, value): (Vec<u8>, Vec<u8>)) -> Result<()> {
        let request = TxnRequest::guarded(Compare::has_value(&key, &value), RequestOp::delete(&key));
        self.client.write(request, self.client.deadline(None)).await?;
        Ok(())
    }

    /// Forgets a claim whose key is permanently gone, and revokes its dedicated leases.
    pub(crate) fn forget(&self, entry: &Arc<Entry>) {
        if let Some(tenancy) = self.claims.forget(entry) {
            tenancy.leases().for_each(|lease| self.leases.revoke_if_dedicated(lease));
        }
    }

    async fn put_tombstone(&self, id: ClaimId, deadline: Instant) -> Result<RequestOp> {
        let lease = self.leases.tombstone_lease(deadline).await?;
        Ok(RequestOp::put(self.keyspace.tombstone(id), Vec::new(), lease))
    }

    /// Marks the claim as withdrawn, so that its late requests are rejected.
    async fn write_tombstone(&self, held: &Held, deadline: Instant) -> Result<()> {
        loop {
            let put = self.put_tombstone(held.id, deadline).await?;
            let request = TxnRequest::unconditional(vec![put]);
            match self.client.write(request, deadline).await {
                Ok(_) => return Ok(()),
                Err(CallError::NoLease) => self.leases.forget_tombstone_lease(),
                Err(error) => return Err(error.into()),
            }
        }
    }

    async fn delete(
        &self,
        entry: &Entry,
        key: &[u8],
        is_suspect: bool,
        deadline: Instant,
    ) -> Result<Released> {
        // The value contains the claim ID, so it never matches another claim's key.
        let is_own = Compare::has_value(key, &entry.value);
        if !is_suspect && let Some(released) = self.leave_overloaded(entry, key, deadline).await? {
            return Ok(released);
        }
        // Avoid reading the queue if it is already known whether the claim holds the lock.
        if let Some((known, released)) = self.expected_result(entry) {
            let (compare, reads) = ([is_own.clone()].into_iter().chain(known).collect(), Reads::None);
            if self.delete_if(entry, key, compare, reads, is_suspect, deadline).await?.succeeded {
                return Ok(released);
            }
        }
        let reads = if entry.mode.is_exclusive() { Reads::First } else { Reads::Queue };
        let reply = self.delete_if(entry, key, vec![is_own], reads, is_suspect, deadline).await?;
        let was_deleted = reply.succeeded;
        if was_deleted && !entry.mode.is_exclusive() {
            return Ok(self.member_result(entry, key, reply));
        }
        let found = reply.into_reads().next().flatten();
        if was_deleted {
            self.release_result(entry, key, found, deadline).await
        } else {
            self.result_without_key(&entry.name, found, deadline).await
        }
    }

    /// Releases a waiting member of an overloaded lock without a search of the queue. Each withdrawal that is
    /// answered too late ends here, so a search for each would make the next withdrawals late too. Returns
    /// `None` if the result cannot be determined this way.
    async fn leave_overloaded(
        &self,
        entry: &Entry,
        key: &[u8],
        deadline: Instant,
    ) -> Result<Option<Released>> {
        let waiter = {
            let progress = entry.progress();
            progress.place.subscription().map(|it| it.position).zip(progress.queue.clone())
        };
        let Some((own, cache)) = waiter.filter(|(_, cache)| cache.is_overloaded()) else { return Ok(None) };
        let (mut keys, is_covered): (Vec<_>, _) = {
            let live = cache.live();
            let live = locked(&live);
            (live.before(own).rev().take(MAX_BATCH).collect(), live.covers(own))
        };
        let is_complete = is_covered && keys.len() < MAX_BATCH;
        keys.push(own);
        // The newest key is the likeliest to show that the lock is still in use.
        keys.extend(
            cache.last().and_then(|queue| queue.positions().last().copied()).filter(|last| *last > own),
        );
        let is_own = vec![Compare::has_value(key, &entry.value)];
        let reply = self.delete_if(entry, key, is_own, Reads::Keys(&keys), false, deadline).await?;
        let (was_deleted, revision) = (reply.succeeded, reply.revision());
        let kvs: Vec<_> = reply.into_reads().flatten().collect();
        let mut found = Queue::new(&self.keyspace, &entry.name, &kvs, revision);
        locked(&cache.live()).apply_read(&keys, found.positions());
        if !was_deleted {
            return Ok(found.first().map(|_| Released::HeldByOther));
        }
        if found.holds(own) && !is_complete {
            let queue = RangeRequest::all(self.keyspace.span(&entry.name)).without_values();
            let read = self.client.read(queue.created_up_to(own.created).at_revision(revision - 1), deadline);
            found = Queue::new(&self.keyspace, &entry.name, &read.await?.kvs, revision - 1);
        }
        Ok(Some(if found.holds(own) { Released::Released } else { Released::HeldByOther }))
    }

    /// Reads one key under the name. Without an order, the server need not load the others.
    fn any_key(&self, name: &Name) -> RangeRequest {
        RangeRequest::all(self.keyspace.span(name)).without_values().at_most(1)
    }

    /// The result of releasing a claim that has no key, given the reply to [`any_key`](Self::any_key).
    async fn result_without_key(
        &self,
        name: &Name,
        any: Option<KeyValue>,
        deadline: Instant,
    ) -> Result<Released> {
        let is_held = match any {
            Some(kv) => {
                self.keyspace.is_of(name, &kv.key) || !self.read_keys(name, deadline).await?.0.is_empty()
            }
            None => false,
        };
        Ok(if is_held { Released::HeldByOther } else { Released::NotHeld })
    }

    /// Predicts the result of a release, with the condition that proves it: either the claim's key still
    /// holds the lock, or the keys that block it still exist.
    fn expected_result(&self, entry: &Entry) -> Option<(Vec<Compare>, Released)> {
        let progress = entry.progress();
        let all_exist = |keys: &[_]| self.keyspace.all_exist(&entry.name, keys);
        if progress.place.granted().is_some() {
            return Some((all_exist(&[progress.position()?]), Released::Released));
        }
        let blockers = if entry.mode.is_exclusive() {
            vec![progress.place.ahead()?.next()?]
        } else {
            progress.queue.as_ref()?.last()?.blockers(progress.position()?)?
        };
        Some((all_exist(&blockers), Released::HeldByOther))
    }

    /// Derives the result of a member's release from the queue before it.
    fn member_result(&self, entry: &Entry, key: &[u8], reply: TxnResponse) -> Released {
        let revision = reply.revision();
        let kvs = reply.into_ranges().next().unwrap_or_default().kvs;
        let suffix = suffix_of(key);
        match Queue::new(&self.keyspace, &entry.name, &kvs, revision).holders() {
            [] => Released::NotHeld,
            holders if holders.iter().any(|holder| Some(holder.suffix) == suffix) => Released::Released,
            _ => Released::HeldByOther,
        }
    }

    /// Deletes the key and its wait key if `compare` holds.
    async fn delete_if(
        &self,
        entry: &Entry,
        key: &[u8],
        compare: Vec<Compare>,
        reads: Reads<'_>,
        is_suspect: bool,
        deadline: Instant,
    ) -> Result<TxnResponse> {
        loop {
            let span = || self.keyspace.span(&entry.name);
            // A late request may have created the key again, further back.
            let created = entry.created().filter(|_| !is_suspect).unwrap_or_default();
            let mut success: Vec<RequestOp> = match reads {
                Reads::First => vec![RangeRequest::oldest_first(span()).at_most(1).into()],
                Reads::Keys(keys) => self.key_reads(&entry.name, keys),
                Reads::Queue => {
                    vec![RangeRequest::all(span()).without_values().created_up_to(created).into()]
                }
                Reads::None => Vec::new(),
            };
            let mut failure: Vec<RequestOp> = match reads {
                Reads::Keys(_) => success.clone(),
                Reads::First | Reads::Queue => vec![self.any_key(&entry.name).into()],
                Reads::None => Vec::new(),
            };
            success.push(RequestOp::delete(key));
            let wait_key = entry.wait_key();
            success.extend(wait_key.as_deref().map(RequestOp::delete));
            if is_suspect {
                let put = match self.put_tombstone(entry.id, deadline).await {
                    Ok(put) => put,
                    Err(error) => return self.retract(entry, deadline).await.and(Err(error)),
                };
                success.push(put.clone());
                if !matches!(reads, Reads::None) {
                    failure.push(put);
                }
            }
            let request = TxnRequest { compare: compare.clone(), success, failure };
            match self.client.write(request, deadline).await {
                Ok(reply) => return Ok(reply),
                Err(CallError::NoLease) => self.leases.forget_tombstone_lease(),
                Err(CallError::Full(error)) => {
                    // A tombstone needs space but a deletion does not. Delete now; the release is retried.
                    return self.retract(entry, deadline).await.and(Err(error));
                }
                // The user may have access to lock keys only, in which case the wait key was not written.
                Err(CallError::Denied(_)) if wait_key.is_some() => entry.progress().wait_key = None,
                Err(CallError::Denied(error) | CallError::Failed(error)) => return Err(error),
            }
        }
    }

    /// Derives the result of a release from the key that was `first` before it.
    async fn release_result(
        &self,
        entry: &Entry,
        key: &[u8],
        first: Option<KeyValue>,
        deadline: Instant,
    ) -> Result<Released> {
        let created = entry.created();
        let has_others = match first {
            Some(first) if first.key == key => return Ok(Released::Released),
            Some(first) if self.keyspace.is_of(&entry.name, &first.key) => true,
            None => false,
            // The first key belongs to a nested name, so read this lock's queue.
            Some(_) => {
                let (keys, _) = self.read_keys(&entry.name, deadline).await?;
                let is_before = |kv: &KeyValue| created.is_none_or(|created| kv.create_revision < created);
                if !keys.iter().any(is_before) {
                    return Ok(Released::Released);
                }
                !keys.is_empty()
            }
        };
        Ok(if has_others { Released::HeldByOther } else { Released::NotHeld })
    }

    /// Deletes a claim's key without writing a tombstone, so that the claim can be submitted again.
    pub(crate) async fn retract(&self, entry: &Entry, deadline: Instant) -> Result<()> {
        self.retract_if(entry, Vec::new(), deadline).await.map(drop)
    }

    /// Like [`retract`](Self::retract), but only if `compare` holds.
    pub(crate) async fn retract_if(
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

/// A guard for a withdrawal in flight. If the withdrawal gets no answer, the guard retires the claim's ID,
/// because the late request could delete the key of a later grant.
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

/// After a failed withdrawal the key may still exist, so the outcome of the acquire is unknown.
fn withdrawal_failed(error: CallError) -> Error {
    let error = Error::from(error);
    match error.kind() {
        ErrorKind::Unavailable => Error::unknown("the claim may still be queued").caused_by(error),
        _ => error,
    }
}
