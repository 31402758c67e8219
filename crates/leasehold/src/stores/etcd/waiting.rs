//! Waiting in a queue: a watch of the one key before the claim's own, and now and then a read of a few single keys.

use std::sync::Arc;
use std::time::Duration;

use super::claims::Entry;
use super::connection::Effect;
use super::error::Trouble;
use super::keys::{Place, token};
use super::messages::{Compare, KeyValue, PutRequest, RangeRequest, TxnRequest, TxnResponse};
use super::queue::Ahead;
use super::watches::Watch;
use super::{EtcdStore, TXN};
use crate::clock::{self, Instant};
use crate::store::Woken;
use crate::types::{Error, Grant, Result, Ticket};

/// From one read without a reason to the next: at least this, and up to twice as long. A server can lose an event.
const LOOK_EVERY: Duration = Duration::from_secs(4);
/// After a read that failed.
const AFTER_FAILURE: Duration = Duration::from_millis(200);

fn next_check() -> Instant {
    clock::now().plus(LOOK_EVERY + clock::jitter(LOOK_EVERY))
}

/// What a read of single keys found.
struct Seen {
    own: Option<KeyValue>,
    ahead: Ahead,
    revision: i64,
}

impl EtcdStore {
    /// Waits until the claim's key is the first of its name.
    pub(super) async fn wait(&self, ticket: &Ticket) -> Woken {
        let Some(entry) = self.claims.get(ticket.id).filter(|entry| entry.name == ticket.name) else {
            return Woken::Look;
        };
        // From now on, and as long as this waits, its lease is kept alive.
        let Some(_watched) = entry.watched() else { return Woken::Look };
        self.tending.notify_one();
        self.announce_owner(&entry);
        // The queue is read as of then at least, if it must be.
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
                // To be told by a presentation.
                Err(_) => return Woken::Look,
            };
            // On another lease it was taken away as soon as it was the first.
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
                // All that it knew of are gone, and there may be others.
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

    /// Waits until the key before the claim's own is deleted, or something else may have changed. Gives the watch that told.
    async fn reason_to_look(&self, entry: &Entry, own: Place, lease: i64) -> Option<Arc<Watch>> {
        loop {
            let (ahead, watching) = {
                let state = entry.state();
                (state.ahead.clone()?, state.watching.clone())
            };
            let (watch, check_at) = if let Some(watching) = watching {
                watching
            } else {
                // It rings when it stands, too.
                let watch = self.watches.watch(&self.keyspace.key_at(&entry.name, ahead.next()?));
                let watching = (Arc::new(watch), next_check());
                entry.state().watching = Some(watching.clone());
                watching
            };
            let rang = clock::timeout_at(check_at, watch.rings()).await.is_some();
            // At once: a ring is heard once, and this may be dropped at the next await.
            entry.state().watching = None;
            if !rang {
                watch.must_stand();
                match ahead.direct().filter(|_| watch.goes_on()) {
                    Some(direct) if self.are_there(entry, own, lease, direct).await => {
                        entry.state().watching = Some((watch, next_check()));
                        continue;
                    }
                    Some(_) => {}
                    // Which one is directly before it: one read tells all claims of the process.
                    None => entry.state().ahead = None,
                }
            }
            if !watch.goes_on() {
                // Its stream has ended, for many at once, or the server ended it and may do so again.
                clock::sleep(clock::jitter(AFTER_FAILURE)).await;
            }
            return Some(watch);
        }
    }

    /// Whether the claim's own key is as it was, and the one directly before it is there. What cannot be read is not.
    async fn are_there(&self, entry: &Entry, own: Place, lease: i64, direct: Place) -> bool {
        let read = |place| self.checks.read(&self.link, self.keyspace.key_at(&entry.name, place));
        let (own_read, direct_read) = (read(own), read(direct));
        let is_own = |kv: KeyValue| kv.create_revision == own.created && kv.lease == lease;
        own_read.await.ok().flatten().is_some_and(is_own)
            && direct_read.await.ok().flatten().is_some_and(|kv| kv.create_revision == direct.created)
    }

    /// Reads the claim's own key and those that it knows to be before it. `deleted`: a key that was, and when.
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
        // If the one directly before it said that it held the lock, nobody else is there.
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

    /// Notes that a claim was handed the lock. After a long queue it also says so at the server, in the background: the next waiter
    /// and a search for a deadlock then need not read the queue.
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
                    // There is no such key, and a release that deleted it would be refused too.
                    entry.state().is_published = false;
                }
                tracing::debug!(error = %Error::from(trouble), "could not say who holds a lock");
            }
        });
    }
}
