//! Waiting in a queue: watch the preceding key, and occasionally poll a few individual keys.

use std::sync::Arc;
use std::time::Duration;

use super::EtcdStore;
use super::claims::Entry;
use super::connection::Effect;
use super::error::Trouble;
use super::keys::{Place, token};
use super::messages::{Compare, KeyValue, PutRequest, RangeRequest, TXN, TxnRequest, TxnResponse};
use super::queue::Ahead;
use super::watches::Watch;
use crate::clock::{self, Instant};
use crate::store::Woken;
use crate::types::{Error, Grant, Result, Ticket};

/// Waiters poll because the server can lose events. Jitter makes the interval up to twice as long.
const LOOK_EVERY: Duration = Duration::from_secs(4);
/// The pause after a failed read.
const AFTER_FAILURE: Duration = Duration::from_millis(200);

fn next_check() -> Instant {
    clock::now().plus(LOOK_EVERY + clock::jitter(LOOK_EVERY))
}

/// The result of reading a waiter's key and those ahead of it.
struct Seen {
    own: Option<KeyValue>,
    ahead: Ahead,
    revision: i64,
}

impl EtcdStore {
    /// Waits until the claim's key heads the queue.
    pub(super) async fn wait(&self, ticket: &Ticket) -> Woken {
        let Some(entry) = self.claims.get(ticket.id).filter(|entry| entry.name == ticket.name) else {
            return Woken::Look;
        };
        // The lease is kept alive while this guard exists.
        let Some(_watched) = entry.watched() else { return Woken::Look };
        self.tending.notify_one();
        self.announce_owner(&entry);
        // The minimum revision of the next snapshot.
        let mut read_from = 0;
        loop {
            let state = entry.state().clone();
            let (Some(named), Some(created), Some(lease)) = (state.named, state.created, state.lease) else {
                return Woken::Look;
            };
            let own = Place { created, suffix: named.id };
            let watch = self.reason_to_look(&entry, own, lease.id).await;
            let deleted = watch.as_ref().and_then(|watch| Some((watch.key.clone(), watch.deleted()?)));
            let deadline = self.link.deadline(Some(lease.ttl()));
            let seen = async {
                let known = entry.state().ahead.clone();
                let ahead = if let Some(ahead) = known {
                    ahead
                } else {
                    let shared = entry.queue(&self.queues);
                    self.queue_at(&shared, created.max(read_from), deadline).await?.ahead_of(created)
                };
                self.look_ahead(&entry, own, ahead, deleted, deadline).await
            };
            let seen = match seen.await {
                Ok(seen) => seen,
                Err(error) if error.is_transient() => {
                    let pause = AFTER_FAILURE + clock::jitter(AFTER_FAILURE);
                    clock::sleep(pause).await;
                    continue;
                }
                // Resubmitting the claim reports the error.
                Err(_) => return Woken::Look,
            };
            // A different lease means that the lock was revoked as soon as the key reached the head.
            if seen.own.is_none_or(|own| own.create_revision != created || own.lease != lease.id) {
                return Woken::Look;
            }
            if seen.ahead.is_nobody() {
                self.has_been_handed(&entry, own, lease.id);
                let grant =
                    Grant { token: token(created), ttl: lease.ttl(), session: lease.id.cast_unsigned() };
                return Woken::Granted { grant, sent: lease.sent() };
            }
            let Some(next) = seen.ahead.next() else {
                // All tracked keys are gone, but there may be others.
                entry.state().ahead = None;
                read_from = seen.revision;
                continue;
            };
            let next = self.keyspace.key_at(&entry.name, next);
            let stays = watch.filter(|watch| watch.key == next && watch.goes_on());
            let watching = stays.unwrap_or_else(|| Arc::new(self.watches.watch(&next)));
            let mut state = entry.state();
            (state.ahead, state.watching) = (Some(seen.ahead), Some((watching, next_check())));
        }
    }

    /// Waits until the preceding key is deleted or the queue may have changed. Returns the watch used.
    async fn reason_to_look(&self, entry: &Entry, own: Place, lease: i64) -> Option<Arc<Watch>> {
        loop {
            let (ahead, watching) = {
                let state = entry.state();
                (state.ahead.clone()?, state.watching.clone())
            };
            let (watch, check_at) = if let Some(watching) = watching {
                watching
            } else {
                // The watch also fires once it is established.
                let watch = self.watches.watch(&self.keyspace.key_at(&entry.name, ahead.next()?));
                let watching = (Arc::new(watch), next_check());
                entry.state().watching = Some(watching.clone());
                watching
            };
            let rang = clock::timeout_at(check_at, watch.rings()).await.is_some();
            // Clear it now: the notification is consumed, and this future may be dropped at the next await.
            entry.state().watching = None;
            if !rang {
                watch.must_stand();
                match ahead.direct().filter(|_| watch.goes_on()) {
                    Some(direct) if self.are_there(entry, own, lease, direct).await => {
                        entry.state().watching = Some((watch, next_check()));
                        continue;
                    }
                    Some(_) => {}
                    // Find the key directly ahead. One snapshot serves all claims of this process.
                    None => entry.state().ahead = None,
                }
            }
            if !watch.goes_on() {
                // Back off: a closed stream wakes many waiters at once, and the server may cancel the watch
                // again.
                clock::sleep(clock::jitter(AFTER_FAILURE)).await;
            }
            return Some(watch);
        }
    }

    /// Whether the claim's key is unchanged and the one directly ahead still exists. False if a read fails.
    async fn are_there(&self, entry: &Entry, own: Place, lease: i64, direct: Place) -> bool {
        let read = |place| self.checks.read(&self.link, self.keyspace.key_at(&entry.name, place));
        let (own_read, direct_read) = (read(own), read(direct));
        let is_own = |kv: KeyValue| kv.create_revision == own.created && kv.lease == lease;
        own_read.await.ok().flatten().is_some_and(is_own)
            && direct_read.await.ok().flatten().is_some_and(|kv| kv.create_revision == direct.created)
    }

    /// Reads the claim's key and the tracked keys ahead. `deleted` is the key and revision of a delete event.
    async fn look_ahead(
        &self,
        entry: &Entry,
        own: Place,
        mut ahead: Ahead,
        deleted: Option<(Vec<u8>, i64)>,
        deadline: Instant,
    ) -> Result<Seen> {
        let name = &entry.name;
        let known: Vec<Place> = ahead.known().collect();
        let places = [own].into_iter().chain(known.iter().copied());
        let reads: Vec<_> = places
            .map(|place| RangeRequest::one(&self.keyspace.key_at(name, place)).without_values().into())
            .collect();
        // If the hint shows that the deleted key directly ahead held the lock, no other key is ahead.
        let left = ahead.direct().filter(|_| !ahead.is_whole()).zip(deleted);
        let left = left.filter(|(direct, (key, _))| self.keyspace.key_at(name, *direct) == *key);
        let holder = left.as_ref().map(|(_, (_, revision))| {
            RangeRequest::one(&self.keyspace.holder(name)).at_revision(revision - 1)
        });
        let answer = self.read_with_holder(reads, holder, deadline).await?;
        let revision = answer.revision();
        let mut found = answer.into_reads().map(|kvs| kvs.into_iter().next());
        let own = found.next().flatten();
        let there: Vec<Place> = known
            .into_iter()
            .zip(found.by_ref())
            .filter(|(place, kv)| kv.as_ref().is_some_and(|kv| kv.create_revision == place.created))
            .map(|(place, _)| place)
            .collect();
        ahead.retain(|place| there.contains(&place));
        let held = found.next().flatten().and_then(|kv| Place::decode(&kv.value));
        if left.is_some_and(|(direct, _)| held == Some(direct) && !there.contains(&direct)) {
            ahead = Ahead::nobody();
        }
        Ok(Seen { own, ahead, revision })
    }

    /// Records a hand-off. After a long queue, also writes the holder hint in the background, so that the
    /// next waiter and deadlock detection need not read the queue.
    fn has_been_handed(&self, entry: &Arc<Entry>, own: Place, lease: i64) {
        {
            let mut state = entry.state();
            (state.granted, state.ahead) = (Some(own.created), None);
            if !state.was_far {
                return;
            }
            state.is_published = true;
        }
        let put = PutRequest {
            key: self.keyspace.holder(&entry.name),
            value: own.encode().into_bytes(),
            lease,
            ignore_value: false,
        };
        let request = TxnRequest {
            compare: vec![Compare::created_at(&self.keyspace.key_at(&entry.name, own), own.created)],
            success: vec![put.into()],
            failure: Vec::new(),
        };
        let (link, entry) = (self.link.clone(), entry.clone());
        self.link.runtime.spawn(async move {
            let deadline = link.deadline(None);
            if let Err(trouble) = link.call::<_, TxnResponse>(TXN, request, Effect::Writes, deadline).await {
                if matches!(trouble, Trouble::Denied(_)) {
                    // The hint was not written, and a release that tried to delete it would be denied too.
                    entry.state().is_published = false;
                }
                tracing::debug!(error = %Error::from(trouble), "could not say who holds a lock");
            }
        });
    }
}
