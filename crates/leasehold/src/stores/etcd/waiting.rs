//! Waiting in a queue: watch the preceding key, and occasionally poll a few individual keys.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use super::EtcdStore;
use super::claims::{Basis, Entry, HolderHint};
use super::error::CallError;
use super::keys::{Position, token};
use super::messages::{Compare, KeyValue, RangeRequest, RequestOp, TxnRequest};
use super::queue::Ahead;
use super::watches::Watch;
use crate::clock::task::{locked, spawn_boxed};
use crate::clock::{self, Instant};
use crate::store::Woken;
use crate::stores::shared_lease::Term;
use crate::types::{Error, Grant, Result, Ticket};

/// Waiters poll because the server can lose events. Jitter makes the interval up to twice as long.
const POLL_INTERVAL: Duration = Duration::from_secs(4);
/// The pause after a failed read.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

pub(super) async fn pause_before_retry() {
    clock::sleep(RETRY_PAUSE + clock::jitter(RETRY_PAUSE)).await;
}

pub(super) fn next_poll() -> Instant {
    clock::now().plus(POLL_INTERVAL + clock::jitter(POLL_INTERVAL))
}

/// The lease of a waiter's key as a read has `found` it, or `None` if the key is gone or has been revoked.
pub(super) fn own_lease(entry: &Entry, own: Position, basis: &Basis, found: Option<KeyValue>) -> Option<i64> {
    let lease = found.filter(|kv| kv.create_revision == own.created)?.lease;
    entry.is_own_lease(basis, lease).then_some(lease)
}

/// Hands the lock to a waiter. A read that began after `term` was taken has found its key on `lease`.
pub(super) fn hand_off(entry: &Entry, own: Position, lease: i64, term: Term) -> Woken {
    let mut progress = entry.progress();
    if progress.life.extend(term.end()).is_none() {
        return Woken::Look;
    }
    progress.place.hold(own.created);
    let ttl = progress.limit(term.ttl, term.sent.boot);
    let grant = Grant { token: token(own.created), ttl, session: lease.cast_unsigned() };
    Woken::Granted { grant, sent: term.sent }
}

/// The result of reading a waiter's key and those ahead of it.
struct Observation {
    own: Option<KeyValue>,
    ahead: Ahead,
    revision: i64,
}

impl EtcdStore {
    /// Waits until the claim holds the lock.
    pub(super) async fn wait(&self, ticket: &Ticket) -> Woken {
        let Some(entry) = self.claims.get(&ticket.name, ticket.id) else { return Woken::Look };
        // The lease is kept alive while this guard exists, unless a wake-up is ignored for a whole lease.
        let Some(guard) = entry.start_waiting() else { return Woken::Look };
        self.new_waiter.notify_one();
        self.announce_owner(&entry);
        let mut woken = pin!(async {
            if entry.mode.is_exclusive() {
                return self.wait_for_turn(&entry).await;
            }
            let woken = self.wait_for_admission(&entry).await;
            entry.progress().place.forget_blockers();
            woken.unwrap_or(Woken::Look)
        });
        poll_fn(|cx| match guard.polled(cx.waker()) {
            Some(waker) => woken.as_mut().poll(&mut Context::from_waker(&waker)),
            None => Poll::Ready(Woken::Look),
        })
        .await
    }

    /// Waits until no key is ahead of an exclusive claim.
    async fn wait_for_turn(&self, entry: &Arc<Entry>) -> Woken {
        // The minimum revision of the next snapshot.
        let mut read_from = 0;
        loop {
            let Some(own) = entry.progress().position() else { return Woken::Look };
            let created = own.created;
            let watch = self.wait_for_change(entry, own).await;
            let deleted = watch.as_ref().and_then(|watch| Some((watch.key.clone(), watch.deleted()?)));
            let Some(basis) = entry.basis() else { return Woken::Look };
            let deadline = self.client.deadline(Some(basis.lease.ttl()));
            let seen = async {
                let known = entry.progress().place.ahead().cloned();
                let ahead = if let Some(ahead) = known {
                    ahead
                } else {
                    let cache = entry.queue(&self.queues);
                    let ahead =
                        self.queue_at(&cache, created.max(read_from), deadline).await?.ahead_of(created);
                    if !ahead.is_complete() && ahead.direct().is_some() {
                        // Far from the head, it is enough to read the keys once the watch is established.
                        entry.progress().place.wait_behind(created, ahead);
                        return Ok(None);
                    }
                    ahead
                };
                self.read_ahead(entry, own, ahead, deleted, deadline).await.map(Some)
            };
            let seen = match seen.await {
                Ok(Some(seen)) => seen,
                Ok(None) => continue,
                Err(error) if error.is_transient() => {
                    pause_before_retry().await;
                    continue;
                }
                // Resubmitting the claim reports the error.
                Err(_) => return Woken::Look,
            };
            let Some(lease) = own_lease(entry, own, &basis, seen.own) else { return Woken::Look };
            if seen.ahead.is_known_empty() {
                self.write_holder_hint(entry, own, lease);
                return hand_off(entry, own, lease, basis.term);
            }
            let Some(next) = seen.ahead.next() else {
                // All tracked keys are gone, but there may be others.
                entry.progress().place.forget_blockers();
                read_from = seen.revision;
                continue;
            };
            let next = self.keyspace.key_at(&entry.name, next);
            let reusable = watch.filter(|watch| watch.key == next && watch.is_active());
            let watching = reusable.unwrap_or_else(|| Arc::new(self.watches.watch(&next)));
            let place = &mut entry.progress().place;
            place.wait_behind(created, seen.ahead);
            place.set_watching(created, Some((watching, next_poll())));
        }
    }

    /// Waits until the preceding key is deleted or the queue may have changed. Returns the watch used.
    async fn wait_for_change(&self, entry: &Entry, own: Position) -> Option<Arc<Watch>> {
        let set_watching = |watching| entry.progress().place.set_watching(own.created, watching);
        loop {
            let (ahead, watching) = {
                let progress = entry.progress();
                let ahead = progress.place.ahead().filter(|_| progress.position() == Some(own))?;
                (ahead.clone(), progress.place.watching())
            };
            let (watch, poll_at) = if let Some(watching) = watching {
                watching
            } else {
                // The watch also fires once it is established.
                let watch = self.watches.watch(&self.keyspace.key_at(&entry.name, ahead.next()?));
                let watching = (Arc::new(watch), next_poll());
                set_watching(Some(watching.clone()));
                watching
            };
            let fired = clock::timeout_at(poll_at, watch.fired()).await.is_some();
            // Clear it now: the notification is consumed, and this future may be dropped at the next await.
            set_watching(None);
            if !fired {
                watch.close_if_unconfirmed();
                match ahead.direct().filter(|_| watch.is_active()) {
                    Some(direct) if self.is_unchanged(entry, own, direct).await => {
                        set_watching(Some((watch, next_poll())));
                        continue;
                    }
                    Some(_) => {}
                    // Find the key directly ahead. One snapshot serves all claims of this process.
                    None => entry.progress().place.forget_blockers(),
                }
            }
            if watch.deleted().is_some() && ahead.direct().is_none() {
                // All claims that have joined since a snapshot watch its last key. If they went on to its other keys,
                // each of those would wake them all again.
                entry.progress().place.forget_blockers();
            }
            if !watch.is_active() {
                // Back off: a closed stream wakes many waiters at once, and the server may cancel the watch
                // again.
                clock::sleep(clock::jitter(RETRY_PAUSE)).await;
            }
            return Some(watch);
        }
    }

    /// Whether the claim's key is unchanged and the one directly ahead still exists. False if a read fails.
    async fn is_unchanged(&self, entry: &Entry, own: Position, direct: Position) -> bool {
        let Some(basis) = entry.basis() else { return false };
        let read = |position| self.poller.read(&self.client, self.keyspace.key_at(&entry.name, position));
        let (own_read, direct_read) = (read(own), read(direct));
        own_lease(entry, own, &basis, own_read.await.ok().flatten()).is_some()
            && direct_read.await.ok().flatten().is_some_and(|kv| kv.create_revision == direct.created)
    }

    /// Reads the claim's key and the tracked keys ahead. `deleted` is the key and revision of a delete event.
    async fn read_ahead(
        &self,
        entry: &Entry,
        own: Position,
        mut ahead: Ahead,
        deleted: Option<(Vec<u8>, i64)>,
        deadline: Instant,
    ) -> Result<Observation> {
        let (name, cache) = (&entry.name, entry.queue(&self.queues));
        // After a brief hold, the release overtakes the holder hint. This then saves reading the whole queue.
        if let Some(head) = *locked(&cache.head) {
            ahead.start_at(head);
        }
        let known: Vec<Position> = ahead.known().collect();
        let read = |position| RangeRequest::one(&self.keyspace.key_at(name, position));
        let others = known.iter().map(|position| read(*position).without_values());
        // Only the lease of the claim's own key matters.
        let reads: Vec<_> = [read(own)].into_iter().chain(others).map(RequestOp::from).collect();
        // If the hint shows that the deleted key directly ahead held the lock, no other key is ahead.
        let departed = ahead.direct().filter(|_| !ahead.is_complete()).zip(deleted);
        let departed = departed.filter(|(direct, (key, _))| self.keyspace.key_at(name, *direct) == *key);
        let holder = departed.as_ref().map(|(_, (_, revision))| {
            RangeRequest::one(&self.keyspace.holder(name)).at_revision(revision - 1)
        });
        let reply = self.read_with_holder(reads, holder, deadline).await?;
        let revision = reply.revision();
        let mut found = reply.into_reads();
        let own_key = found.next().flatten();
        let existing: Vec<Position> = known
            .into_iter()
            .zip(found.by_ref())
            .filter(|(position, kv)| kv.as_ref().is_some_and(|kv| kv.create_revision == position.created))
            .map(|(position, _)| position)
            .collect();
        ahead.retain(|position| existing.contains(&position));
        let held = found.next().flatten().and_then(|kv| Position::decode(&kv.value));
        if departed.is_some_and(|(direct, _)| held == Some(direct) && !existing.contains(&direct)) {
            ahead = Ahead::empty();
        }
        if ahead.is_known_empty() {
            *locked(&cache.head) = Some(own);
        }
        Ok(Observation { own: own_key, ahead, revision })
    }

    /// After a long queue, writes the holder hint in the background, so that the next waiter and deadlock
    /// detection need not read the queue.
    pub(super) fn write_holder_hint(&self, entry: &Arc<Entry>, own: Position, lease: i64) {
        {
            let mut progress = entry.progress();
            if progress.holder_hint == HolderHint::Unneeded {
                return;
            }
            progress.holder_hint = HolderHint::Written;
        }
        let put = RequestOp::put(self.keyspace.holder(&entry.name), own.encode().into_bytes(), lease);
        let request = TxnRequest::guarded(
            Compare::created_at(&self.keyspace.key_at(&entry.name, own), own.created),
            put,
        );
        let (client, entry) = (self.client.clone(), entry.clone());
        spawn_boxed(&self.client.runtime, async move {
            let deadline = client.deadline(None);
            if let Err(error) = client.write(request, deadline).await {
                if matches!(error, CallError::Denied(_)) {
                    // The hint was not written, and a release that tried to delete it would be denied too.
                    entry.progress().holder_hint = HolderHint::Wanted;
                }
                tracing::debug!(error = %Error::from(error), "could not write a lock's holder hint");
            }
        });
    }
}
