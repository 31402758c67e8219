//! Renewal: one keep-alive per lease, and one read per batch of keys.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;

use super::EtcdStore;
use super::claims::Entry;
use super::connection::Effect;
use super::error::Trouble;
use super::keys::{claim_in, token};
use super::leases::{Lease, seconds};
use super::messages::{
    Compare, KeyValue, PutRequest, RANGE, RangeRequest, RangeResponse, TXN, TxnRequest, TxnResponse,
};
use crate::clock::{self, Instant};
use crate::store::check_ttl;
use crate::types::{Binding, Error, ErrorKind, Held, Renewal, Result};

/// Keys in one look: a server takes up to 128 operations in a transaction.
const BATCH: usize = 100;

/// A lock being renewed.
#[derive(Debug)]
struct Item<'a> {
    held: &'a Held,
    entry: Arc<Entry>,
    key: Vec<u8>,
    lease: Arc<Lease>,
    /// Other leases that the key may be attached to.
    moves: Vec<Arc<Lease>>,
}

impl EtcdStore {
    pub(super) async fn renew_all(&self, held: &[Held]) -> Vec<Result<Renewal>> {
        // Use the longest TTL: a lock near its maximum hold time must not shorten the others' deadline.
        let longest = held.iter().filter_map(|held| held.extend).max();
        let deadline = self.link.deadline(longest.map(|ttl| ttl.max(self.guarantees.least_ttl)));
        let items = join_all(held.iter().map(|held| self.item(held, deadline))).await;
        let mut beats: HashMap<i64, Arc<Lease>> = HashMap::new();
        for item in items.iter().flatten().flatten().filter(|item| item.held.extend.is_some()) {
            for lease in item.moves.iter().chain([&item.lease]) {
                beats.insert(lease.id, lease.clone());
            }
        }
        let beats = join_all(
            beats
                .into_values()
                .map(|lease| async move { (lease.id, self.leases.keep_alive(&lease, deadline).await) }),
        );
        let beats: HashMap<i64, Result<bool>> = beats.await.into_iter().collect();
        for item in items.iter().flatten().flatten() {
            if let Some(Ok(false)) = beats.get(&item.lease.id) {
                self.has_ended(&item.lease);
            }
            for lease in item.moves.iter().filter(|lease| matches!(beats.get(&lease.id), Some(Ok(false)))) {
                item.entry.gives_up_move(lease);
            }
        }
        // Read the keys after the keep-alives. A deposed leader may accept a keep-alive, but only the real
        // leader can serve the read.
        let looked_for: Vec<&Item<'_>> = items.iter().flatten().flatten().collect();
        let looks = join_all(looked_for.chunks(BATCH).map(|batch| self.keys_of(batch, deadline))).await;
        let mut looks = looks.into_iter().flatten();
        let missing = || Err(Error::new(ErrorKind::Unknown, "no answer"));
        let settled = items.into_iter().map(|item| {
            let looked = matches!(item, Ok(Some(_))).then(|| looks.next().unwrap_or_else(missing));
            let beats = &beats;
            async move {
                match (item?, looked) {
                    (Some(item), Some(looked)) => {
                        // A new deadline per lock, because it may have to move to another lease.
                        let deadline = self
                            .link
                            .deadline(item.held.extend.map(|ttl| ttl.max(self.guarantees.least_ttl)));
                        self.settle(&item, looked, beats, deadline).await
                    }
                    _ => Ok(Renewal::Lost),
                }
            }
        });
        join_all(settled).await
    }

    /// Records that the server no longer has `lease`, and triggers revalidation of the other locks.
    pub(super) fn has_ended(&self, lease: &Lease) {
        if lease.end() {
            self.link.disturb();
        }
    }

    /// Returns `None` if the lock is known to be lost.
    async fn item<'a>(&self, held: &'a Held, deadline: Instant) -> Result<Option<Item<'a>>> {
        if let Some(ttl) = held.extend {
            // A TTL below the minimum is valid here: it is the remainder of the maximum hold time.
            check_ttl(&self.guarantees, ttl.max(self.guarantees.least_ttl))?;
        }
        let Some(entry) = self.entry_of(held, deadline).await? else { return Ok(None) };
        let state = entry.state().clone();
        let is_other = held.token.zip(state.created).is_some_and(|(held, created)| held != token(created));
        let key = entry.key(&self.keyspace);
        let (Some(key), Some(lease), false) = (key, state.lease, is_other) else { return Ok(None) };
        Ok(Some(Item { held, entry, key, lease, moves: state.moves }))
    }

    /// Reads each lock's key. `None` means that it was deleted or recreated.
    async fn keys_of(&self, batch: &[&Item<'_>], deadline: Instant) -> Vec<Result<Option<KeyValue>>> {
        let request = TxnRequest {
            success: batch.iter().map(|item| RangeRequest::one(&item.key).without_values().into()).collect(),
            ..TxnRequest::default()
        };
        let answer = self.link.call::<_, TxnResponse>(TXN, request, Effect::Reads, deadline).await;
        match answer {
            Ok(answer) => {
                let own = |(item, kvs): (&&Item<'_>, Vec<KeyValue>)| Ok(item.own(kvs));
                batch.iter().zip(answer.into_reads()).map(own).collect()
            }
            Err(trouble) => vec![Err(trouble.into()); batch.len()],
        }
    }

    async fn settle(
        &self,
        item: &Item<'_>,
        looked: Result<Option<KeyValue>>,
        beats: &HashMap<i64, Result<bool>>,
        deadline: Instant,
    ) -> Result<Renewal> {
        let Item { held, entry, .. } = item;
        // A key that was overwritten without a lease is no longer a lock.
        let Some(key) = looked?.filter(|key| key.lease != 0) else {
            self.forget(entry);
            return Ok(Renewal::Lost);
        };
        if self.is_taken_away(item, &key, deadline).await? {
            self.forget(entry);
            return Ok(Renewal::Lost);
        }
        let lease = &self.lease_under(item, key.lease);
        if held.extend.is_none() {
            return Ok(Renewal::Renewed(self.remaining(entry, lease, deadline).await));
        }
        match beats.get(&lease.id) {
            Some(Ok(true)) => {}
            Some(Err(error)) => return Err(error.clone()),
            // The server is about to delete the key.
            Some(Ok(false)) => {
                let what = "etcd has ended the lease of the lock, and its key goes with it";
                return Err(Error::new(ErrorKind::Unknown, what));
            }
            // The next renewal will keep the new lease alive.
            None => {
                let what = "another has put the lock on another lease, which is not kept alive from here yet";
                return Err(Error::new(ErrorKind::Unknown, what));
            }
        }
        let wanted = held.extend.unwrap_or_default();
        let is_short = seconds(wanted) > seconds(lease.ttl());
        // A lock that is left to expire must leave the shared lease, which others keep alive.
        let is_alone = held.binding == Binding::Expiry && lease.is_shared;
        if is_short || is_alone {
            let ttl = wanted.max(lease.ttl());
            let Some(lease) = self.move_over(item, lease, &key, ttl, !is_alone, deadline).await? else {
                return Ok(Renewal::Lost);
            };
            // The new lease may be a shared one that has less than its full TTL left.
            let now = clock::now();
            let until = if lease.is_shared { now.plus(wanted) } else { Instant::FAR };
            let left = lease.left(now).min(until.since(now));
            return Ok(if entry.is_heard(until) { Renewal::Renewed(left) } else { Renewal::Lost });
        }
        let now = clock::now();
        if !entry.is_heard(if lease.is_shared { now.plus(wanted) } else { Instant::FAR }) {
            return Ok(Renewal::Lost);
        }
        // The caller counts from before the keep-alive was sent. Locks with the same TTL get the same value,
        // which keeps them in one renewal batch.
        let until = entry.state().until.since(now);
        Ok(Renewal::Renewed(lease.ttl().min(until)))
    }

    /// Whether the key now belongs to another claim. `seen` was read without its value.
    async fn is_taken_away(&self, item: &Item<'_>, seen: &KeyValue, deadline: Instant) -> Result<bool> {
        if item.is_known_to_rest_on(seen.lease) {
            // A revoker always attaches the key to a new lease.
            return Ok(false);
        }
        let request = RangeRequest::one(&item.key);
        let answer: RangeResponse = self.link.call(RANGE, request, Effect::Reads, deadline).await?;
        let own = answer.kvs.into_iter().next();
        let own = own.filter(|own| own.create_revision == seen.create_revision);
        Ok(own.is_none_or(|own| claim_in(&own.value) != Some(item.held.id)))
    }

    /// The remaining time of a lock that is confirmed but not extended.
    async fn remaining(&self, entry: &Entry, lease: &Lease, deadline: Instant) -> Duration {
        let now = clock::now();
        if lease.ttl().is_zero() {
            // A foreign lease: only the server knows.
            return self.leases.time_to_live(lease.id, deadline).await.unwrap_or_default();
        }
        let left = lease.left(now);
        if lease.is_shared { left.min(entry.state().until.since(now)) } else { left }
    }

    /// Records that the key was seen on lease `id`, and returns that lease.
    fn lease_under(&self, item: &Item<'_>, id: i64) -> Arc<Lease> {
        if id == item.lease.id {
            return item.lease.clone();
        }
        // Either an unanswered move took effect or another process moved the key.
        let known = item.moves.iter().find(|lease| lease.id == id).cloned();
        let lease = known.unwrap_or_else(|| Lease::found(id));
        self.has_moved(&item.entry, &item.lease, &lease);
        lease
    }

    fn has_moved(&self, entry: &Entry, old: &Arc<Lease>, to: &Arc<Lease>) {
        for lease in entry.has_moved(old, to) {
            self.leases.revoke(&lease);
        }
    }

    /// Moves the key to another lease, preserving its create revision. Returns `None` if the key is gone.
    async fn move_over(
        &self,
        item: &Item<'_>,
        old: &Arc<Lease>,
        seen: &KeyValue,
        ttl: Duration,
        is_shared: bool,
        deadline: Instant,
    ) -> Result<Option<Arc<Lease>>> {
        let Item { held, entry, key, .. } = item;
        let is_shared = is_shared && old.is_shared;
        let fits = |lease: &&Arc<Lease>| {
            let is_lasting = !lease.left(clock::now()).is_zero();
            lease.is_shared == is_shared && seconds(lease.ttl()) == seconds(ttl) && is_lasting
        };
        let begun = entry.state().moves.iter().find(fits).cloned();
        let lease = if let Some(lease) = begun {
            lease
        } else {
            let lease = self.leases.take(&held.name, ttl, is_shared, deadline).await?;
            // Recorded before sending: if the reply is lost, both leases are kept alive until the key is
            // read.
            entry.state().moves.push(lease.clone());
            lease
        };
        let put =
            PutRequest { key: key.clone(), lease: lease.id, ignore_value: true, ..PutRequest::default() };
        let request = TxnRequest {
            // Ensures that only one of several in-flight moves takes effect.
            compare: vec![Compare::modified_at(key, seen.mod_revision)],
            success: vec![put.into()],
            failure: vec![RangeRequest::one(key).without_values().into()],
        };
        let answer = self.link.call::<_, TxnResponse>(TXN, request, Effect::Writes, deadline).await;
        match answer {
            Ok(answer) if answer.succeeded => {
                self.has_moved(entry, old, &lease);
                Ok(Some(lease))
            }
            Ok(answer) => {
                if item.own(answer.into_reads().next().unwrap_or_default()).is_some() {
                    let what = "the lock was put on another lease at the same time";
                    return Err(Error::new(ErrorKind::Unknown, what));
                }
                self.forget(entry);
                Ok(None)
            }
            Err(trouble) => {
                if matches!(trouble, Trouble::NoLease) {
                    self.has_ended(&lease);
                    entry.gives_up_move(&lease);
                }
                // The key may be on either lease. The next renewal keeps both alive and finds out.
                Err(trouble.into())
            }
        }
    }
}

impl Item<'_> {
    fn is_known_to_rest_on(&self, lease: i64) -> bool {
        self.lease.id == lease || self.moves.iter().any(|known| known.id == lease)
    }

    /// Returns the key if its create revision matches the grant.
    fn own(&self, kvs: Vec<KeyValue>) -> Option<KeyValue> {
        let created = self.held.token.or_else(|| self.entry.state().created.map(token));
        kvs.into_iter().next().filter(|kv| created == Some(token(kv.create_revision)))
    }
}
