//! Renewal: one keep-alive per lease, and one read per batch of keys.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;

use super::EtcdStore;
use super::claims::Entry;
use super::connection::MAX_BATCH;
use super::error::CallError;
use super::keys::{claim_in, token};
use super::leases::{Lease, Term, seconds};
use super::messages::{Compare, KeyValue, PutRequest, RangeRequest, TxnRequest};
use crate::clock::collections::HashMap;
use crate::clock::{self, Instant};
use crate::store::check_ttl;
use crate::types::{Binding, Error, ErrorKind, Held, Renewal, Result};

/// A lock being renewed.
#[derive(Debug)]
struct Item<'a> {
    held: &'a Held,
    entry: Arc<Entry>,
    key: Vec<u8>,
    lease: Arc<Lease>,
    /// That lease's term before the renewal.
    term: Term,
    /// Other leases that the key may be attached to.
    pending_moves: Vec<Arc<Lease>>,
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
        let missing = || Err(Error::new(ErrorKind::Unknown, "etcd's reply is incomplete"));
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
    async fn send_keep_alives(&self, items: &[&Item<'_>], deadline: Instant) -> HashMap<i64, Result<bool>> {
        let mut leases = HashMap::default();
        for item in items.iter().filter(|item| item.held.extend.is_some()) {
            leases.extend(
                item.pending_moves.iter().chain([&item.lease]).map(|lease| (lease.id, lease.clone())),
            );
        }
        let replies = leases
            .into_values()
            .map(|lease| async move { (lease.id, self.leases.keep_alive(&lease, deadline).await) });
        let replies: HashMap<_, _> = join_all(replies).await.into_iter().collect();
        let is_gone = |lease: &Lease| matches!(replies.get(&lease.id), Some(Ok(false)));
        for item in items {
            if is_gone(&item.lease) {
                self.lease_expired(&item.lease);
            }
            for lease in item.pending_moves.iter().filter(|lease| is_gone(lease)) {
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
        if lease.mark_expired() {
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
        let state = entry.state().clone();
        let is_other_grant =
            held.token.zip(state.created).is_some_and(|(held, created)| held != token(created));
        let key = entry.key(&self.keyspace);
        let (Some(key), Some(lease), false) = (key, state.lease, is_other_grant) else { return Ok(None) };
        Ok(Some(Item { held, entry, key, term: lease.term(), lease, pending_moves: state.pending_moves }))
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
        keep_alives: &HashMap<i64, Result<bool>>,
        deadline: Instant,
    ) -> Result<Renewal> {
        let Item { held, entry, .. } = item;
        // A key that was overwritten without a lease is no longer a lock.
        let Some(key) = read?.filter(|key| key.lease != 0) else {
            self.forget_unless_doubtful(entry);
            return Ok(Renewal::Lost);
        };
        if item.is_revoked(&key) {
            self.forget_unless_doubtful(entry);
            return Ok(Renewal::Lost);
        }
        let lease = &self.observe_lease(item, key.lease);
        if held.extend.is_none() {
            return self.confirm(item, lease, deadline).await;
        }
        item.check_keep_alives(lease, keep_alives)?;
        let wanted = held.extend.unwrap_or_default();
        let is_too_short = seconds(wanted) > seconds(lease.ttl());
        // A lock that is left to expire must leave the shared lease, which others keep alive.
        let must_unshare = held.binding == Binding::Expiry && lease.is_shared;
        if is_too_short || must_unshare {
            let ttl = wanted.max(lease.ttl());
            let Some((lease, term)) = self.move_key(item, lease, &key, ttl, !must_unshare, deadline).await?
            else {
                return Ok(Renewal::Lost);
            };
            // The new lease may be a shared one that has less than its full TTL left.
            let now = clock::now();
            let until = if lease.is_shared { now.plus(wanted) } else { Instant::FAR };
            let remaining = term.rest(now).min(until.since(now));
            return Ok(if entry.extend(until) { Renewal::Renewed(remaining) } else { Renewal::Lost });
        }
        let now = clock::now();
        if !entry.extend(if lease.is_shared { now.plus(wanted) } else { Instant::FAR }) {
            return Ok(Renewal::Lost);
        }
        // The caller counts from before the keep-alive was sent. Locks with the same TTL get the same value,
        // which keeps them in one renewal batch.
        Ok(Renewal::Renewed(lease.ttl().min(entry.remaining(now))))
    }

    /// Reports the remaining time of a lock that is not extended, and whose key was just seen on `lease`.
    async fn confirm(&self, item: &Item<'_>, lease: &Lease, deadline: Instant) -> Result<Renewal> {
        let now = clock::now();
        let limit = if lease.is_shared { item.entry.remaining(now) } else { Duration::MAX };
        if lease.id == item.lease.id && !item.term.ttl.is_zero() {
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
        if id == item.lease.id {
            return item.lease.clone();
        }
        // Either an unanswered move took effect or another process moved the key.
        let known = item.pending_moves.iter().find(|lease| lease.id == id).cloned();
        let lease = known.unwrap_or_else(|| Lease::foreign(id));
        self.record_move(&item.entry, &item.lease, &lease);
        lease
    }

    fn record_move(&self, entry: &Entry, old: &Arc<Lease>, to: &Arc<Lease>) {
        for lease in entry.record_move(old, to) {
            self.leases.revoke(&lease);
        }
    }

    /// Returns a lease to move to. It lasts at least as long as the holder may already rely on `old`.
    async fn prepare_move(
        &self,
        entry: &Entry,
        old: &Lease,
        ttl: Duration,
        is_shared: bool,
        deadline: Instant,
    ) -> Result<Arc<Lease>> {
        let fits = |lease: &&Arc<Lease>| {
            let is_live = !lease.remaining(clock::now()).is_zero();
            lease.is_shared == is_shared && seconds(lease.ttl()) == seconds(ttl) && is_live
        };
        let pending = entry.state().pending_moves.iter().find(fits).cloned();
        let lease = if let Some(lease) = pending {
            lease
        } else {
            let lease = self.leases.take(&entry.reservation, ttl, is_shared, deadline).await?;
            // Recorded before sending: if the reply is lost, both leases are kept alive until the key is
            // read.
            entry.state().pending_moves.push(lease.clone());
            lease
        };
        // A lease with a longer TTL may still have less time left.
        let ends_sooner = lease.ttl() > old.ttl() && lease.remaining(clock::now()) < old.ttl();
        if ends_sooner && !self.leases.keep_alive(&lease, deadline).await? {
            self.lease_expired(&lease);
            entry.cancel_move(&lease);
            return Err(CallError::NoLease.into());
        }
        Ok(lease)
    }

    /// Moves the key to another lease, preserving its create revision. Returns that lease and its term before
    /// the move, or `None` if the key is gone.
    async fn move_key(
        &self,
        item: &Item<'_>,
        old: &Arc<Lease>,
        seen: &KeyValue,
        ttl: Duration,
        is_shared: bool,
        deadline: Instant,
    ) -> Result<Option<(Arc<Lease>, Term)>> {
        let Item { entry, key, .. } = item;
        let lease = self.prepare_move(entry, old, ttl, is_shared && old.is_shared, deadline).await?;
        let term = lease.term();
        let put =
            PutRequest { key: key.clone(), lease: lease.id, ignore_value: true, ..PutRequest::default() };
        let request = TxnRequest {
            // Ensures that only one of several in-flight moves takes effect.
            compare: vec![Compare::modified_at(key, seen.mod_revision)],
            success: vec![put.into()],
            failure: vec![RangeRequest::one(key).without_values().into()],
        };
        let reply = self.client.write(request, deadline).await;
        match reply {
            Ok(reply) if reply.succeeded => {
                self.record_move(entry, old, &lease);
                Ok(Some((lease, term)))
            }
            Ok(reply) => {
                if item.granted_key(reply.into_reads().next().flatten()).is_some() {
                    return Err(moved_concurrently());
                }
                self.forget_unless_doubtful(entry);
                Ok(None)
            }
            Err(error) => {
                if matches!(error, CallError::NoLease) {
                    self.lease_expired(&lease);
                    entry.cancel_move(&lease);
                }
                // The key may be on either lease. The next renewal keeps both alive and finds out.
                Err(error.into())
            }
        }
    }
}

fn moved_concurrently() -> Error {
    Error::new(ErrorKind::Unknown, "the lock was concurrently moved to another lease")
}

impl Item<'_> {
    /// Fails unless the key's `lease` was kept alive, and every lease that a late request may move it to.
    fn check_keep_alives(&self, lease: &Lease, replies: &HashMap<i64, Result<bool>>) -> Result<()> {
        let mut targets = self.pending_moves.iter().filter(|_| lease.id == self.lease.id);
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
        Err(Error::new(ErrorKind::Unknown, message))
    }

    fn expects_lease(&self, lease: i64) -> bool {
        self.lease.id == lease || self.pending_moves.iter().any(|known| known.id == lease)
    }

    /// Whether the key now belongs to another claim. A revoker always attaches it to a new lease.
    fn is_revoked(&self, seen: &KeyValue) -> bool {
        !self.expects_lease(seen.lease) && claim_in(&seen.value) != Some(self.held.id)
    }

    /// Returns the key if its create revision matches the grant.
    fn granted_key(&self, kv: Option<KeyValue>) -> Option<KeyValue> {
        let created = self.held.token.or_else(|| self.entry.state().created.map(token));
        kv.filter(|kv| created == Some(token(kv.create_revision)))
    }
}
