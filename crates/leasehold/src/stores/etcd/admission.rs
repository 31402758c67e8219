//! Waiting for a read lock or permits. Any holder may leave first, so one task per lock watches all of its
//! keys, and wakes only the waiters that a deletion admits.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};

use tokio::sync::{mpsc, watch};

use super::EtcdStore;
use super::claims::Entry;
use super::holders::LiveQueue;
use super::keys::Position;
use super::messages::RangeRequest;
use super::queue::{Subscriber, Subscription};
use super::waiting::{hand_off, next_poll, own_lease, pause_before_retry};
use crate::clock;
use crate::clock::task::{locked, spawn_boxed};
use crate::store::Woken;
use crate::store::flight::runtime_shut_down;
use crate::types::{Error, Name, Result};

impl EtcdStore {
    /// Waits until a member holds the lock. Returns `None` if its claim must be resubmitted.
    pub(super) async fn wait_for_admission(&self, entry: &Entry) -> Option<Woken> {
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
                own_lease(entry, own, &basis, found)?;
            }
        }
        // Events can be late, so confirm that the key still exists.
        loop {
            let basis = entry.basis()?;
            let deadline = self.client.deadline(Some(basis.lease.ttl()));
            match self.client.read(RangeRequest::one(&key), deadline).await.map_err(Error::from) {
                Err(error) if error.is_transient() => pause_before_retry().await,
                reply => {
                    let lease = own_lease(entry, own, &basis, reply.ok()?.into_first())?;
                    return Some(hand_off(entry, own, lease, basis.term));
                }
            }
        }
    }

    /// Registers a waiter with the lock's task, starting that if necessary.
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

/// The task that serves this store's waiting members of one lock. It ends with their last subscription.
struct QueueWatcher {
    store: Weak<EtcdStore>,
    name: Name,
    inbox: mpsc::UnboundedReceiver<Subscriber>,
    queue: Arc<Mutex<LiveQueue>>,
    waiters: BTreeMap<Position, watch::Sender<bool>>,
}

impl QueueWatcher {
    async fn run(mut self) {
        while !self.inbox.is_closed() && self.store.strong_count() > 0 {
            match self.follow().await {
                // The waiters resubmit their claims, which reports the error.
                Err(error) if !error.is_transient() => return,
                _ => pause_before_retry().await,
            }
        }
    }

    fn store(&self) -> Result<Arc<EtcdStore>> {
        self.store.upgrade().ok_or_else(runtime_shut_down)
    }

    /// Admits waiters for as long as one watch lasts. It needs no history, so compaction cannot affect it.
    async fn follow(&mut self) -> Result<()> {
        let watch = self.store().map(|store| store.watches.watch_span(store.keyspace.span(&self.name)))?;
        // Read after the watch is established, or a deletion in between is missed.
        clock::timeout_at(next_poll(), watch.fired()).await;
        watch.close_if_unconfirmed();
        self.reload().await?;
        let mut poll_at = next_poll();
        while watch.is_active() {
            tokio::select! {
                biased;
                subscriber = self.inbox.recv() => match subscriber {
                    Some((position, admit)) => drop(self.waiters.insert(position, admit)),
                    None => break,
                },
                _ = clock::timeout_at(poll_at, watch.fired()) => {}
            }
            let store = self.store()?;
            for kv in watch.take_deletions() {
                if let Some(position) = store.keyspace.position(&self.name, &kv) {
                    locked(&self.queue).remove(position.suffix, kv.mod_revision);
                }
            }
            let mut is_stale = !self.wake_holders();
            if clock::now() >= poll_at {
                poll_at = next_poll();
                self.waiters.retain(|_, admit| !admit.is_closed());
                is_stale = is_stale || !(self.waiters.is_empty() || self.is_still_blocked().await?);
            }
            if is_stale {
                self.reload().await?;
            }
        }
        Ok(())
    }

    /// Wakes the waiters that hold the lock. Returns whether all others are known to be blocked.
    fn wake_holders(&mut self) -> bool {
        let queue = locked(&self.queue);
        let mut unblocked = Vec::new();
        let is_unblocked = |position: Position| !queue.blocks(position) && queue.covers(position);
        while let Some(next) = self.waiters.first_entry().filter(|next| is_unblocked(*next.key())) {
            let (position, admit) = next.remove_entry();
            unblocked.push((admit, queue.holds(position)));
        }
        let are_blocked = self.waiters.keys().next().is_none_or(|next| queue.blocks(*next));
        drop(queue);
        for (admit, holds) in unblocked {
            // If the key has been deleted, the waiter sees only that the sender is dropped.
            admit.send_replace(holds);
        }
        are_blocked
    }

    /// Reads the queue and wakes the waiters that are no longer blocked.
    async fn reload(&mut self) -> Result<()> {
        self.waiters.extend(std::iter::from_fn(|| self.inbox.try_recv().ok()));
        let store = self.store()?;
        let queue = store.read_positions(&self.name, store.client.deadline(None)).await?.to_live();
        *locked(&self.queue) = queue;
        self.wake_holders();
        Ok(())
    }

    /// Checks that no lost event keeps the queue waiting.
    async fn is_still_blocked(&self) -> Result<bool> {
        let Some(blockers) = locked(&self.queue).blockers() else { return Ok(false) };
        let store = self.store()?;
        let read = |key: &Position| {
            RangeRequest::one(&store.keyspace.key_at(&self.name, *key)).without_values().into()
        };
        let reply =
            store.client.read_all(blockers.iter().map(read).collect(), store.client.deadline(None)).await?;
        let found = reply.into_reads().flatten().map(|kv| kv.create_revision);
        Ok(found.eq(blockers.iter().map(|key| key.created)))
    }
}
