//! Waiting for a read lock or permits. One task per lock keeps a copy of the queue, and wakes only the waiters that a
//! deletion admits.
//!
//! Any holder may leave first, so near the head of the queue the task watches all keys. Further back it watches a few
//! keys that block its waiters. Each deletion therefore reaches only a few processes, however many wait.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use futures_util::future::{join_all, select_all};
use tokio::sync::{mpsc, watch};

use super::waiting::{hand_off, next_poll, pause_before_retry};
use crate::clock;
use crate::clock::task::{locked, spawn_boxed};
use crate::store::Woken;
use crate::store::connect::flight::runtime_shut_down;
use crate::stores::etcd::EtcdStore;
use crate::stores::etcd::client::connection::MAX_BATCH;
use crate::stores::etcd::format::keys::Position;
use crate::stores::etcd::queue::cache::{Subscriber, Subscription};
use crate::stores::etcd::queue::holders::LiveQueue;
use crate::stores::etcd::queue::snapshot::Queue;
use crate::stores::etcd::queue::watches::Watch;
use crate::stores::etcd::state::claims::Entry;
use crate::types::{Mode, Name, Result};

/// A waiter is far from the head if the waiters ahead outnumber the keys that it would watch by this factor.
const FAR: usize = 2;
/// The factor that replaces `FAR` for a task that already watches all keys. It is larger, because each change
/// of watches costs requests.
const VERY_FAR: usize = 4;
/// How many keys behind its first waiter a task reads in advance.
const READ_AHEAD: usize = 16;
/// Under overload, a waiter that is far from the head gets its watches only after this long. Most such
/// waiters time out sooner.
const WATCH_DELAY: Duration = Duration::from_millis(100);

impl EtcdStore {
    /// Waits until a member holds the lock. Returns `None` if its claim must be resubmitted.
    pub(crate) async fn wait_for_admission(&self, entry: &Entry) -> Option<Woken> {
        let own = entry.progress().position()?;
        let key = self.keyspace.key_at(&entry.name, own);
        let known = entry.progress().place.subscription().filter(|known| known.position == own);
        let mut subscription = known.unwrap_or_else(|| self.subscribe(entry, own));
        entry.progress().place.subscribe(subscription.clone());
        loop {
            let admitted = subscription.is_admitted.wait_for(|is_admitted| *is_admitted);
            match clock::timeout_at(subscription.poll_at, admitted).await.map(|result| result.is_ok()) {
                Some(true) => break,
                Some(false) => return None,
                None => subscription.poll_at = next_poll(),
            }
            entry.progress().place.subscribe(subscription.clone());
            let basis = entry.basis()?;
            if let Ok(found) = self.poller.read(&self.client, key.clone()).await {
                found.filter(|kv| entry.owns(&basis, kv))?;
            }
        }
        loop {
            let basis = entry.basis()?;
            match self.prove(entry, own, &basis).await {
                Err(error) if error.is_transient() => pause_before_retry().await,
                proof => return hand_off(entry, &proof.ok()??, &basis),
            }
        }
    }

    /// Registers a waiter with the lock's task, and starts the task if it is not running.
    fn subscribe(&self, entry: &Entry, position: Position) -> Subscription {
        let cache = entry.queue(&self.queues);
        let mut known = locked(&cache.watcher);
        let running = known.as_ref().and_then(mpsc::WeakUnboundedSender::upgrade);
        let watcher = running.filter(|watcher| !watcher.is_closed()).unwrap_or_else(|| {
            let (sender, inbox) = mpsc::unbounded_channel();
            let (store, name) = (self.this.clone(), entry.name.clone());
            let queue = Arc::<Mutex<LiveQueue>>::default();
            *locked(&cache.live) = queue.clone();
            spawn_boxed(
                &self.client.runtime,
                QueueWatcher { store, name, inbox, queue, waiters: BTreeMap::new() }.run(),
            );
            *known = Some(sender.downgrade());
            sender
        });
        let (admit, is_admitted) = watch::channel(false);
        let _ = watcher.send((position, admit));
        Subscription { position, is_admitted, poll_at: next_poll(), _watcher: watcher }
    }
}

/// The task that serves this store's waiting members of one lock. The task ends when the last of their
/// subscriptions is dropped.
struct QueueWatcher {
    store: Weak<EtcdStore>,
    name: Name,
    inbox: mpsc::UnboundedReceiver<Subscriber>,
    queue: Arc<Mutex<LiveQueue>>,
    waiters: BTreeMap<Position, watch::Sender<bool>>,
}

/// Why the task needs new watches.
enum Ended {
    /// The queue has moved, or another waiter is this process's first.
    Moved,
    /// The server has ended a watch.
    Interrupted,
}

impl QueueWatcher {
    async fn run(mut self) {
        while !self.inbox.is_closed() && self.store.strong_count() > 0 {
            match self.follow().await {
                // The waiters resubmit their claims, which reports the error.
                Err(error) if !error.is_transient() => return,
                Ok(Ended::Moved) => {}
                Ok(Ended::Interrupted) | Err(_) => pause_before_retry().await,
            }
        }
    }

    fn store(&self) -> Result<Arc<EtcdStore>> {
        self.store.upgrade().ok_or_else(runtime_shut_down)
    }

    /// Admits waiters for as long as one set of watches lasts. The watches need no history, so compaction
    /// cannot affect them.
    async fn follow(&mut self) -> Result<Ended> {
        let Some(first) = self.first_waiter() else { return self.follow_all().await };
        let is_overloaded = self.store()?.queues.get(&self.name).is_some_and(|cache| cache.is_overloaded());
        if is_overloaded && !locked(&self.queue).covers(first) {
            // The first waiter will need the keys ahead of it in order to withdraw. Arriving claims have
            // usually read those keys already.
            let store = self.store()?;
            let later = store
                .queue_at(&store.queues.of(&self.name), first.created, store.client.deadline(None))
                .await?;
            locked(&self.queue).merge(later.positions(), later.revision);
        }
        let Some(blockers) = locked(&self.queue).nearby_blockers(first, FAR) else {
            return self.follow_all().await;
        };
        let watch_at = clock::now().plus(WATCH_DELAY);
        if is_overloaded && clock::timeout_at(watch_at, self.replaced(first)).await.is_some() {
            return Ok(Ended::Moved);
        }
        self.follow_blockers(first, &blockers).await
    }

    /// Waits until one of the keys that block all of this process's waiters is gone.
    async fn follow_blockers(&mut self, first: Position, blockers: &[Position]) -> Result<Ended> {
        let watches: Vec<Watch> = {
            let store = self.store()?;
            blockers.iter().map(|key| store.watches.watch(&store.keyspace.key_at(&self.name, *key))).collect()
        };
        establish(&watches).await;
        let mut is_stale = true;
        while self.count_gone(blockers).await? == 0 {
            is_stale = false;
            if !watches.iter().all(Watch::is_active) {
                return Ok(Ended::Interrupted);
            }
            self.waiters.retain(|_, admit| !admit.is_closed());
            let fired = select_all(watches.iter().map(|watch| Box::pin(watch.fired())));
            tokio::select! {
                biased;
                () = self.replaced(first) => return Ok(Ended::Moved),
                _ = clock::timeout_at(next_poll(), fired) => {}
            }
            let deletion =
                blockers.iter().zip(&watches).find_map(|(key, watch)| Some((key.suffix, watch.deleted()?)));
            if let Some((suffix, revision)) = deletion {
                locked(&self.queue).remove(suffix, revision);
                break;
            }
        }
        drop(watches);
        if self.first_waiter() == Some(first) {
            self.catch_up(first, is_stale).await?;
        }
        Ok(Ended::Moved)
    }

    /// Reads the keys from which the next blockers are chosen. `is_stale` means that the copy of the queue is
    /// outdated, because one of the previous blockers was already gone at the first read.
    async fn catch_up(&mut self, first: Position, is_stale: bool) -> Result<()> {
        let (nearest, has_more) = {
            let queue = locked(&self.queue);
            let mut ahead = queue.before(first).rev();
            let mut nearest: Vec<_> = ahead.by_ref().take(READ_AHEAD).collect();
            let competes = |key: &Position| (first.mode(), key.mode()) != (Mode::Shared, Mode::Shared);
            nearest.extend(ahead.filter(competes).take(MAX_BATCH - READ_AHEAD));
            let has_more = queue.before(first).nth(nearest.len()).is_some();
            (nearest, has_more)
        };
        // If most of the nearest keys are gone, assume that the keys further ahead are gone too.
        let is_stale = self.count_gone(&nearest).await? > nearest.len() / 2 || is_stale;
        if is_stale && has_more && self.first_waiter().is_some() {
            self.reload().await?;
        }
        Ok(())
    }

    /// Applies every deletion, until the first waiter is far from the head.
    async fn follow_all(&mut self) -> Result<Ended> {
        if self.inbox.is_closed() {
            return Ok(Ended::Moved);
        }
        let watch = self.store().map(|store| store.watches.watch_span(store.keyspace.span(&self.name)))?;
        establish(std::slice::from_ref(&watch)).await;
        // Keys that were created after this revision may have been deleted before the watch began.
        let mut checked = self.check_head().await?;
        let mut poll_at = next_poll();
        while watch.is_active() {
            let store = self.store()?;
            for kv in watch.take_deletions() {
                if let Some(position) = store.keyspace.position(&self.name, &kv) {
                    locked(&self.queue).remove(position.suffix, kv.mod_revision);
                }
            }
            drop(store);
            let first = self.first_waiter();
            if self.inbox.is_closed()
                || first.is_some_and(|first| locked(&self.queue).nearby_blockers(first, VERY_FAR).is_some())
            {
                return Ok(Ended::Moved);
            }
            if first.is_some_and(|first| first.created > checked || !locked(&self.queue).blocks(first)) {
                checked = checked.max(self.check_head().await?);
            } else if clock::now() >= poll_at {
                poll_at = next_poll();
                self.waiters.retain(|_, admit| !admit.is_closed());
                if first.is_some() && !self.is_still_blocked().await? {
                    self.reload().await?;
                }
            } else {
                tokio::select! {
                    biased;
                    subscriber = self.inbox.recv() => self.waiters.extend(subscriber),
                    _ = clock::timeout_at(poll_at, watch.fired()) => {}
                }
            }
        }
        Ok(Ended::Interrupted)
    }

    /// Wakes the waiters that seem to hold the lock, and returns the first of the others.
    fn first_waiter(&mut self) -> Option<Position> {
        self.waiters.extend(std::iter::from_fn(|| self.inbox.try_recv().ok()));
        self.wake_holders();
        while let Some(left) = self.waiters.first_entry().filter(|first| first.get().is_closed()) {
            left.remove();
        }
        self.waiters.keys().next().copied()
    }

    /// Resolves when `first` is no longer the first waiter.
    async fn replaced(&mut self, first: Position) {
        while self.first_waiter() == Some(first) && !self.inbox.is_closed() {
            let subscriber = tokio::select! {
                biased;
                subscriber = self.inbox.recv() => subscriber,
                () = self.waiters[&first].closed() => None,
            };
            self.waiters.extend(subscriber);
        }
    }

    /// Reads the queue at least up to the first waiter. Returns the create revision up to which the keys were
    /// read.
    async fn check_head(&mut self) -> Result<i64> {
        if let Some(first) = self.first_waiter().filter(|first| locked(&self.queue).covers(*first)) {
            let keys: Vec<_> = {
                let queue = locked(&self.queue);
                queue
                    .before(first)
                    .chain(queue.waiters_from(first).take(READ_AHEAD))
                    .take(MAX_BATCH)
                    .collect()
            };
            if let Some(last) = keys.last().filter(|last| **last >= first) {
                return self.count_gone(&keys).await.map(|_| last.created);
            }
        }
        self.reload().await.map(|()| i64::MAX)
    }

    /// Wakes the waiters that seem to hold the lock. Each woken waiter must still get a proof that it holds
    /// the lock.
    fn wake_holders(&mut self) {
        let queue = locked(&self.queue);
        let mut unblocked = Vec::new();
        let is_unblocked = |position: Position| !queue.blocks(position) && queue.covers(position);
        while let Some(next) = self.waiters.first_entry().filter(|next| is_unblocked(*next.key())) {
            let (position, admit) = next.remove_entry();
            unblocked.push((admit, queue.holds(position)));
        }
        drop(queue);
        for (admit, holds) in unblocked {
            // If the key has been deleted, the waiter sees only that the sender is dropped.
            admit.send_replace(holds);
        }
    }

    /// Reads the queue and wakes the waiters that are no longer blocked.
    async fn reload(&mut self) -> Result<()> {
        self.waiters.extend(std::iter::from_fn(|| self.inbox.try_recv().ok()));
        let store = self.store()?;
        let queue = store.read_positions(&self.name, store.client.deadline(None)).await?.to_live();
        // A cluster that was restored from a backup is at an earlier revision than the keys that it has lost.
        self.waiters.retain(|position, _| queue.covers(*position));
        *locked(&self.queue) = queue;
        self.wake_holders();
        Ok(())
    }

    /// Checks that no lost event keeps the queue waiting.
    async fn is_still_blocked(&self) -> Result<bool> {
        let Some(blockers) = locked(&self.queue).blockers() else { return Ok(false) };
        Ok(self.count_gone(&blockers).await? == 0)
    }

    /// Reads these keys, and removes the missing ones from the copy.
    async fn count_gone(&self, keys: &[Position]) -> Result<usize> {
        let store = self.store()?;
        let reply =
            store.client.read_all(store.key_reads(&self.name, keys), store.client.deadline(None)).await?;
        let revision = reply.revision();
        let kvs: Vec<_> = reply.into_reads().flatten().collect();
        let found = Queue::new(&store.keyspace, &self.name, &kvs, revision);
        locked(&self.queue).apply_read(keys, found.positions());
        Ok(keys.iter().filter(|key| found.positions().binary_search(key).is_err()).count())
    }
}

/// Waits until the watches are established, and closes those that are not confirmed in time. Keys must be
/// read after this call, or a deletion between the read and the watch is missed.
async fn establish(watches: &[Watch]) {
    clock::timeout_at(next_poll(), join_all(watches.iter().map(Watch::fired))).await;
    watches.iter().for_each(Watch::close_if_unconfirmed);
}
