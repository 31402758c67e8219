//! Renewal: one keep-alive per lease, and one read per batch of keys.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;

use super::EtcdStore;
use super::claims::Entry;
use super::connection::MAX_BATCH;
use super::error::CallError;
use super::keys::{claim_in, token};
use super::leases::{Etcd, Lease, foreign_lease, whole_seconds};
use super::messages::{Compare, KeyValue, PutRequest, RangeRequest, TxnRequest};
use crate::clock::{self, Instant};
use crate::store::check_ttl;
use crate::stores::shared_lease::{Renewals, Tenancy, Term, renew_each};
use crate::types::{Binding, Error, Held, Renewal, Result};

/// A lock being renewed.
#[derive(Debug)]
struct Item<'a> {
    held: &'a Held,
    entry: Arc<Entry>,
    key: Vec<u8>,
    /// The key's leases, and the term of the current one, before the renewal.
    tenancy: Tenancy<Etcd>,
    term: Term,
}

impl EtcdStore {
    pub(super) async fn renew_all(&self, held: &[Held]) -> Vec<Result<Renewal>> {
        // Use the longest TTL: a lock near its maximum hold time must not shorten the others' deadline.
        let longest = held.iter().filter_map(|held| held.extend).max();
        let deadline = self.renewal_deadline(longest);
        let items = join_all(held.iter().map(|held| self.prepare_renewal(held, deadline))).await;
        let live: Vec<&Item<'_>> = items.iter().flatten().flatten().collect();
        let keep_alives = self.send_keep_alives(&live, deadline).await;
        // Read the keys after the keep-alives. A deposed leader may accept a keep-alive, but only the real
        // leader can serve the read.
        let reads = join_all(live.chunks(MAX_BATCH).map(|batch| self.read_batch(batch, deadline))).await;
        let mut reads = reads.into_iter().flatten();
        let missing = || Err(Error::unknown("etcd's reply is incomplete"));
        let renewals = items.into_iter().map(|item| {
            let read = matches!(item, Ok(Some(_))).then(|| reads.next().unwrap_or_else(missing));
            let keep_alives = &keep_alives;
            async move {
                match (item?, read) {
                    (Some(item), Some(read)) => {
                        // A new deadline per lock, because it may have to move to another lease.
                        let deadline = self.renewal_deadline(item.held.extend);
                        self.renew_one(&item, read, keep_alives, deadline).await
                    }
                    _ => Ok(Renewal::Lost),
                }
            }
        });
        join_all(renewals).await
    }

    /// Sends one keep-alive per lease of the locks being extended. Returns whether each lease still exists.
    async fn send_keep_alives(&self, items: &[&Item<'_>], deadline: Instant) -> Renewals<Etcd> {
        let mut leases = Vec::new();
        for item in items.iter().filter(|item| item.held.extend.is_some()) {
            leases.extend(item.tenancy.leases().cloned());
        }
        let replies =
            renew_each(leases, |lease| async move { self.leases.keep_alive(&lease, deadline).await }).await;
        let is_gone = |lease: &Lease| matches!(replies.get(&lease.id), Some(Ok(false)));
        for item in items {
            if is_gone(item.tenancy.lease()) {
                self.lease_expired(item.tenancy.lease());
            }
            for lease in item.tenancy.targets().filter(|lease| is_gone(lease)) {
                item.entry.cancel_move(lease);
            }
        }
        replies
    }

    fn renewal_deadline(&self, ttl: Option<Duration>) -> Instant {
        self.client.deadline(ttl.map(|ttl| ttl.max(self.guarantees.least_ttl)))
    }

    /// Records that the server no longer has `lease`, and triggers revalidation of the other locks.
    pub(super) fn lease_expired(&self, lease: &Lease) {
        if lease.end() {
            self.client.request_revalidation();
        }
    }

    /// Returns `None` if the lock is known to be lost.
    async fn prepare_renewal<'a>(&self, held: &'a Held, deadline: Instant) -> Result<Option<Item<'a>>> {
        if let Some(ttl) = held.extend {
            // A TTL below the minimum is valid here: it is the remainder of the maximum hold time.
            check_ttl(&self.guarantees, ttl.max(self.guarantees.least_ttl))?;
        }
        let Some(entry) = self.entry_of(held, deadline).await? else { return Ok(None) };
        let is_other_grant =
            held.token.zip(entry.created()).is_some_and(|(held, created)| held != token(created));
        let tenancy = entry.progress().tenancy().cloned();
        let key = entry.key(&self.keyspace);
        let (Some(key), Some(tenancy), false) = (key, tenancy, is_other_grant) else { return Ok(None) };
        Ok(Some(Item { held, entry, key, term: tenancy.lease().term(), tenancy }))
    }

    /// Reads each lock's key. `None` means that it was deleted or recreated.
    async fn read_batch(&self, batch: &[&Item<'_>], deadline: Instant) -> Vec<Result<Option<KeyValue>>> {
        let reads = batch.iter().map(|item| RangeRequest::one(&item.key).into()).collect();
        match self.client.read_all(reads, deadline).await {
            Ok(reply) => {
                batch.iter().zip(reply.into_reads()).map(|(item, kv)| Ok(item.granted_key(kv))).collect()
            }
            Err(error) => vec![Err(error.into()); batch.len()],
        }
    }

    async fn renew_one(
        &self,
        item: &Item<'_>,
        read: Result<Option<KeyValue>>,
        keep_alives: &Renewals<Etcd>,
        deadline: Instant,
    ) -> Result<Renewal> {
        let Item { held, entry, .. } = item;
        // A key that was overwritten without a lease is no longer a lock.
        let Some(key) = read?.filter(|key| key.lease != 0 && !item.is_revoked(key)) else {
            self.forget_unless_doubtful(entry);
            return Ok(Renewal::Lost);
        };
        let lease = self.observe_lease(item, key.lease);
        let Some(wanted) = held.extend else { return self.confirm(item, &lease, deadline).await };
        item.check_keep_alives(&lease, keep_alives)?;
        let (lease, term) = match lease.must_move(whole_seconds(wanted), held.binding) {
            None => (lease, None),
            Some(ttl) => match self.move_key(item, &lease, &key, ttl, deadline).await? {
                Some((target, term)) => (target, Some(term)),
                None => return Ok(Renewal::Lost),
            },
        };
        let now = clock::now();
        // The caller counts from before the keep-alive was sent, so locks with the same TTL get the same value,
        // which keeps them in one renewal batch. The target of a move may have less than its full TTL left.
        let promised = term.map_or(lease.ttl(), |term| term.rest(now));
        let end = entry.extend(if lease.is_shared { now.plus(wanted) } else { Instant::FAR });
        Ok(end.map_or(Renewal::Lost, |end| Renewal::Renewed(promised.min(end.since(now)))))
    }

    /// Reports the remaining time of a lock that is not extended, and whose key was just seen on `lease`.
    async fn confirm(&self, item: &Item<'_>, lease: &Lease, deadline: Instant) -> Result<Renewal> {
        let now = clock::now();
        let limit = if lease.is_shared { item.entry.progress().life.remaining(now) } else { Duration::MAX };
        let has_moved = lease.id != item.tenancy.lease().id;
        let limit = if has_moved { limit } else { limit.min(item.tenancy.left_on_targets(now)) };
        if !has_moved && !item.term.ttl.is_zero() {
            return Ok(Renewal::Renewed(item.term.rest(now).min(limit)));
        }
        // Only the server knows. Its answer counts only if the key is still on the lease afterwards.
        let remaining = self.leases.time_to_live(lease.id, deadline).await.unwrap_or_default();
        let found = self.client.read(RangeRequest::one(&item.key), deadline).await?.into_first();
        match item.granted_key(found).filter(|key| !item.is_revoked(key)) {
            Some(key) if key.lease == lease.id => Ok(Renewal::Renewed(remaining.min(limit))),
            Some(_) => Err(moved_concurrently()),
            None => Ok(Renewal::Lost),
        }
    }

    /// Records that the key was seen on lease `id`, and returns that lease.
    fn observe_lease(&self, item: &Item<'_>, id: i64) -> Arc<Lease> {
        let known = item.tenancy.leases().find(|lease| lease.id == id).cloned();
        let lease = known.unwrap_or_else(|| foreign_lease(id));
        if id != item.tenancy.lease().id {
            // Either an unanswered move took effect or another process moved the key.
            self.record_move(&item.entry, item.tenancy.lease(), &lease);
        }
        lease
    }

    fn record_move(&self, entry: &Entry, old: &Arc<Lease>, to: &Arc<Lease>) {
        for seat in entry.record_move(old, to) {
            self.leases.revoke_if_dedicated(&seat);
        }
    }

    /// Begins a move, and returns its target. That of an unanswered move is used again.
    async fn begin_move(
        &self,
        item: &Item<'_>,
        old: &Lease,
        ttl: Duration,
        deadline: Instant,
    ) -> Result<Arc<Lease>, CallError> {
        let (entry, started) = (&item.entry, clock::now());
        let is_shared = old.is_shared && item.held.binding != Binding::Expiry;
        let fits = |it: &&Arc<Lease>| {
            it.is_shared == is_shared && it.ttl() == ttl && !it.remaining(started).is_zero()
        };
        let pending = entry.progress().tenancy().and_then(|tenancy| tenancy.targets().find(fits).cloned());
        let target = if let Some(target) = pending {
            target
        } else {
            let seat = self.leases.take(entry.reservation(), ttl, is_shared, deadline).await?;
            let target = seat.lease().clone();
            // If the reply is lost, both leases are kept alive until the key is read.
            if let Some(tenancy) = entry.progress().tenancy() {
                tenancy.begin_move(seat);
            }
            target
        };
        let now = clock::now();
        // An overlapping renewal that has not seen the target may report a whole TTL of the old lease.
        let may_end_sooner = target.ttl() > old.ttl() && target.remaining(now) < old.ttl();
        let outlasts = !may_end_sooner && target.outlasts(old, started, now);
        if !outlasts && !self.leases.keep_alive(&target, deadline).await? {
            return Err(self.target_expired(entry, &target));
        }
        Ok(target)
    }

    fn target_expired(&self, entry: &Entry, target: &Lease) -> CallError {
        self.lease_expired(target);
        entry.cancel_move(target);
        CallError::NoLease
    }

    /// Moves the key to another lease, preserving its create revision. Returns that lease and its term before
    /// the move, or `None` if the key is gone.
    async fn move_key(
        &self,
        item: &Item<'_>,
        old: &Arc<Lease>,
        seen: &KeyValue,
        ttl: Duration,
        deadline: Instant,
    ) -> Result<Option<(Arc<Lease>, Term)>> {
        loop {
            match self.try_move(item, old, seen, ttl, deadline).await {
                // Nobody notices when an idle lease of the pool is revoked. It has left the pool now.
                Err(CallError::NoLease) if clock::now() < deadline => {}
                moved => return Ok(moved?),
            }
        }
    }

    async fn try_move(
        &self,
        item: &Item<'_>,
        old: &Arc<Lease>,
        seen: &KeyValue,
        ttl: Duration,
        deadline: Instant,
    ) -> Result<Option<(Arc<Lease>, Term)>, CallError> {
        let Item { entry, key, .. } = item;
        let lease = self.begin_move(item, old, ttl, deadline).await?;
        let term = lease.term();
        let put =
            PutRequest { key: key.clone(), lease: lease.id, ignore_value: true, ..PutRequest::default() };
        let request = TxnRequest {
            // Ensures that only one of several in-flight moves takes effect.
            compare: vec![Compare::modified_at(key, seen.mod_revision)],
            success: vec![put.into()],
            failure: vec![RangeRequest::one(key).into()],
        };
        match self.client.write(request, deadline).await {
            Ok(reply) if reply.succeeded => {
                self.record_move(entry, old, &lease);
                Ok(Some((lease, term)))
            }
            Ok(reply) => {
                let found = item.granted_key(reply.into_reads().next().flatten());
                if found.is_some_and(|key| !item.is_revoked(&key)) {
                    return Err(moved_concurrently().into());
                }
                self.forget_unless_doubtful(entry);
                Ok(None)
            }
            Err(CallError::NoLease) => Err(self.target_expired(entry, &lease)),
            // The key may be on either lease. The next renewal keeps both alive and finds out.
            Err(error) => Err(error),
        }
    }
}

fn moved_concurrently() -> Error {
    Error::unknown("the lock was concurrently moved to another lease")
}

impl Item<'_> {
    /// Fails unless the key's `lease` was kept alive, and every lease that a late request may move it to.
    fn check_keep_alives(&self, lease: &Lease, replies: &Renewals<Etcd>) -> Result<()> {
        let mut targets = self.tenancy.targets().filter(|_| lease.id == self.tenancy.lease().id);
        if let Some(error) = targets.find_map(|target| replies.get(&target.id)?.as_ref().err()) {
            return Err(error.clone());
        }
        let message = match replies.get(&lease.id) {
            Some(Ok(true)) => return Ok(()),
            Some(Err(error)) => return Err(error.clone()),
            Some(Ok(false)) => "the lock's lease has expired, and etcd is about to delete its key",
            // The next renewal will keep the new lease alive.
            None => "another process moved the lock to a lease that this store has not renewed yet",
        };
        Err(Error::unknown(message))
    }

    /// Whether the key now belongs to another claim. A revoker always attaches it to a new lease.
    fn is_revoked(&self, seen: &KeyValue) -> bool {
        self.tenancy.leases().all(|lease| lease.id != seen.lease)
            && claim_in(&seen.value) != Some(self.held.id)
    }

    /// Returns the key if its create revision matches the grant.
    fn granted_key(&self, kv: Option<KeyValue>) -> Option<KeyValue> {
        let created = self.held.token.or_else(|| self.entry.created().map(token));
        kv.filter(|kv| created == Some(token(kv.create_revision)))
    }
}
