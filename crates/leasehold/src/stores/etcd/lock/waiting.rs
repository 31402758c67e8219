//! Waiting in a queue: watch the preceding key, and occasionally poll a few individual keys.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use crate::clock::{self, Instant};
use crate::store::Woken;
use crate::stores::etcd::EtcdStore;
use crate::stores::etcd::format::keys::{Position, token};
use crate::stores::etcd::format::messages::{RangeRequest, RequestOp, TxnRequest};
use crate::stores::etcd::queue::proof::{Evidence, Proof};
use crate::stores::etcd::queue::snapshot::{Ahead, Queue};
use crate::stores::etcd::queue::watches::Watch;
use crate::stores::etcd::state::claims::{Basis, Entry};
use crate::types::{Grant, Result, Ticket};

/// Waiters poll because the server can lose events. Jitter makes the interval up to twice as long.
const POLL_INTERVAL: Duration = Duration::from_secs(4);
/// The pause after a failed read.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

pub(crate) async fn pause_before_retry() {
    clock::sleep(RETRY_PAUSE + clock::jitter(RETRY_PAUSE)).await;
}

pub(crate) fn next_poll() -> Instant {
    clock::now().plus(POLL_INTERVAL + clock::jitter(POLL_INTERVAL))
}

/// Hands the lock to a waiter. Returns `None` if its claim must be resubmitted.
pub(crate) fn hand_off(entry: &Entry, proof: &Proof, basis: &Basis) -> Option<Woken> {
    entry.accept(proof, basis)?;
    let (key, term) = (proof.key(), basis.term);
    let ttl = entry.progress().limit(term.ttl, term.sent.boot);
    let grant = Grant { token: token(key.create_revision), ttl, session: key.lease.cast_unsigned() };
    Some(Woken::Granted { grant, sent: term.sent })
}

/// The result of reading a waiter's key and those ahead of it.
enum Observation {
    Holds(Proof),
    /// These keys were still ahead at this revision.
    Behind(Ahead, i64),
    /// The waiter's key is gone, or has been revoked.
    Missing,
}

impl EtcdStore {
    /// Waits until the claim holds the lock.
    pub(crate) async fn wait(&self, ticket: &Ticket) -> Woken {
        let Some(entry) = self.claims.get(&ticket.name, ticket.id) else { return Woken::Look };
        // The lease is kept alive while this guard exists, unless a wake-up is ignored for a whole lease.
        let Some(guard) = entry.start_waiting() else { return Woken::Look };
        self.new_waiter.notify_one();
        self.announce_owner(&entry);
        let mut woken = pin!(async {
            if entry.mode.is_exclusive() {
                return self.wait_for_turn(&entry).await.unwrap_or(Woken::Look);
            }
            self.wait_for_admission(&entry).await.unwrap_or_else(|| {
                // The process's copy of the queue may lack the member's key, or a key that blocks it.
                entry.discard_queue();
                Woken::Look
            })
        });
        poll_fn(|cx| match guard.polled(cx.waker()) {
            Some(waker) => woken.as_mut().poll(&mut Context::from_waker(&waker)),
            None => Poll::Ready(Woken::Look),
        })
        .await
    }

    /// Waits until no key is ahead of an exclusive claim. Returns `None` if the claim must be resubmitted.
    async fn wait_for_turn(&self, entry: &Arc<Entry>) -> Option<Woken> {
        // The next snapshot must have at least this revision.
        let mut read_from = 0;
        loop {
            let own = entry.progress().position()?;
            let created = own.created;
            let watch = self.wait_for_change(entry, own).await;
            let basis = entry.basis()?;
            let deadline = self.client.deadline(Some(basis.lease.ttl()));
            let seen = async {
                let known = entry.progress().place.ahead();
                let ahead = if let Some(ahead) = known {
                    ahead
                } else {
                    let ahead = self
                        .queue_with(entry, own, created.max(read_from), deadline)
                        .await?
                        .ahead_of(created);
                    if !ahead.is_complete() && ahead.direct().is_some() {
                        // Far from the head, it is enough to read the keys once the watch is established.
                        entry.progress().place.wait_behind(created, ahead);
                        return Ok(None);
                    }
                    ahead
                };
                self.read_ahead(entry, own, &basis, ahead, deadline).await.map(Some)
            };
            let (ahead, revision) = match seen.await {
                Ok(Some(Observation::Holds(proof))) => return hand_off(entry, &proof, &basis),
                Ok(Some(Observation::Behind(ahead, revision))) => (ahead, revision),
                Ok(None) => continue,
                Err(error) if error.is_transient() => {
                    pause_before_retry().await;
                    continue;
                }
                // Resubmitting the claim reports the error.
                Ok(Some(Observation::Missing)) | Err(_) => return None,
            };
            let Some(next) = ahead.next() else {
                // All tracked keys are gone, but others may have joined after them.
                entry.progress().place.forget_blockers();
                read_from = revision;
                continue;
            };
            let next = self.keyspace.key_at(&entry.name, next);
            let reusable = watch.filter(|watch| watch.key == next && watch.is_active());
            let watching = reusable.unwrap_or_else(|| Arc::new(self.watches.watch(&next)));
            let place = &mut entry.progress().place;
            place.wait_behind(created, ahead);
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
                (ahead, progress.place.watching())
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
            // Clear the stored watch now, because its notification is consumed, and this future may be
            // dropped at the next await.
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
                // All claims that have joined since a snapshot watch the snapshot's last key. Make them read
                // a new snapshot: if they went on to the other keys of the old one, each deletion would wake
                // them all again.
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
        own_read.await.ok().flatten().is_some_and(|kv| entry.owns(&basis, &kv))
            && direct_read.await.ok().flatten().is_some_and(|kv| kv.create_revision == direct.created)
    }

    /// Reads the claim's key and the tracked keys ahead. If the tracked keys were directly ahead and are all
    /// gone, the same request searches the queue instead, which gives either the proof or the next keys to
    /// track.
    async fn read_ahead(
        &self,
        entry: &Entry,
        own: Position,
        basis: &Basis,
        mut ahead: Ahead,
        deadline: Instant,
    ) -> Result<Observation> {
        let name = &entry.name;
        let known: Vec<_> = ahead.known().collect();
        let with_own_key = |reads: Vec<RequestOp>| {
            [RangeRequest::one(&self.keyspace.key_at(name, own)).into()].into_iter().chain(reads).collect()
        };
        let checks = with_own_key(self.key_reads(name, &known));
        let request = if ahead.is_direct() {
            let success = with_own_key(self.rival_reads(name, entry.mode, own.created));
            TxnRequest { compare: self.keyspace.are_gone(name, &known), success, failure: checks }
        } else {
            TxnRequest::unconditional(checks)
        };
        let reply = self.client.read_if(request, deadline).await?;
        let (has_searched, revision) = (ahead.is_direct() && reply.succeeded, reply.revision());
        let keys = reply.into_keys();
        if !keys.first().is_some_and(|kv| kv.create_revision == own.created && entry.owns(basis, kv)) {
            return Ok(Observation::Missing);
        }
        if !has_searched {
            let found = Queue::new(&self.keyspace, name, &keys, revision);
            ahead.retain(|position| found.contains(position));
            return Ok(Observation::Behind(ahead, revision));
        }
        let evidence = Evidence::new(&self.keyspace, name, keys, revision);
        if let Some(proof) = evidence.prove(own) {
            return Ok(Observation::Holds(proof));
        }
        if ahead.is_complete() {
            // Only a restore can put a key ahead that the snapshot lacked.
            entry.discard_queue();
        }
        Ok(Observation::Behind(evidence.queue.ahead_of(own.created), revision))
    }
}
