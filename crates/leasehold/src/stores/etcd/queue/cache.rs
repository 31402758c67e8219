//! What the claims of one process share about a lock's queue.
//!
//! A restore makes a cached queue wrong, so the cache only tells a claim when to ask for its [proof](super::proof).

use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tokio::sync::{Semaphore, mpsc, oneshot, watch};

use super::holders::LiveQueue;
use super::proof::Proof;
use super::snapshot::Queue;
use crate::clock::collections::HashMap;
use crate::clock::task::locked;
use crate::clock::{self, Instant};
use crate::stores::etcd::format::keys::Position;
use crate::stores::etcd::format::messages::KeyValue;
use crate::types::{Name, Result};

/// How many reads of proofs may be in flight for one lock. Further claims share the next one.
const MAX_PROOF_READS: usize = 4;
/// How long a cached holder is reported to claims that join a long queue.
const HOLDER_CACHE_TTL: Duration = Duration::from_secs(1);
/// How long a lock counts as overloaded after a member has timed out.
const OVERLOAD_MEMORY: Duration = Duration::from_secs(1);

/// A claim that waits for its proof to be read.
#[derive(Debug)]
pub(crate) struct ProofRequest {
    pub(crate) own: Position,
    pub(crate) ttl: Duration,
    pub(crate) reply: oneshot::Sender<Result<Option<Proof>>>,
}

/// A waiting member, and where to report its admission. Dropping the sender makes it resubmit its claim.
pub(crate) type Subscriber = (Position, watch::Sender<bool>);

/// A member's registration with the task that watches its queue.
#[derive(Clone, Debug)]
pub(crate) struct Subscription {
    pub(crate) position: Position,
    pub(crate) is_admitted: watch::Receiver<bool>,
    /// When to check that the member's key still exists.
    pub(crate) poll_at: Instant,
    /// Keeps the task running.
    pub(crate) _watcher: mpsc::UnboundedSender<Subscriber>,
}

type Table = Mutex<HashMap<Name, Weak<QueueCache>>>;

/// One cache per queue, kept for as long as a claim uses it.
#[derive(Debug, Default)]
pub(crate) struct Queues(Arc<Table>);

#[derive(Debug)]
pub(crate) struct QueueCache {
    pub(crate) name: Name,
    queues: Weak<Table>,
    /// The latest snapshot, and when its holder was last confirmed.
    last: Mutex<Option<(Arc<Queue>, Instant)>>,
    /// When a member of this process last timed out.
    timed_out: Mutex<Option<Instant>>,
    /// Held while the queue is being read.
    pub(crate) reading: tokio::sync::Mutex<()>,
    /// The claims whose proofs have not been requested yet.
    pub(crate) unproved: Mutex<Vec<ProofRequest>>,
    /// Limits the reads of proofs.
    pub(crate) proving: Semaphore,
    /// The inbox of the task that watches the queue while members wait.
    pub(crate) watcher: Mutex<Option<mpsc::WeakUnboundedSender<Subscriber>>>,
    /// That task's copy of the queue. Each task has its own, because one that is ending may overlap the next.
    pub(crate) live: Mutex<Arc<Mutex<LiveQueue>>>,
}

impl Queues {
    pub(crate) fn of(&self, name: &Name) -> Arc<QueueCache> {
        let mut queues = locked(&self.0);
        if let Some(known) = queues.get(name).and_then(Weak::upgrade) {
            return known;
        }
        let new = Arc::new(QueueCache {
            name: name.clone(),
            queues: Arc::downgrade(&self.0),
            last: Mutex::default(),
            timed_out: Mutex::default(),
            reading: tokio::sync::Mutex::default(),
            unproved: Mutex::default(),
            proving: Semaphore::new(MAX_PROOF_READS),
            watcher: Mutex::default(),
            live: Mutex::default(),
        });
        queues.insert(name.clone(), Arc::downgrade(&new));
        new
    }

    /// The cache, if a claim is using it.
    pub(crate) fn get(&self, name: &Name) -> Option<Arc<QueueCache>> {
        locked(&self.0).get(name).and_then(Weak::upgrade)
    }

    pub(crate) fn count(&self) -> usize {
        locked(&self.0).len()
    }
}

impl Drop for QueueCache {
    fn drop(&mut self) {
        let Some(queues) = self.queues.upgrade() else { return };
        let mut queues = locked(&queues);
        // A new cache may have replaced this one.
        if queues.get(&self.name).is_some_and(|known| known.strong_count() == 0) {
            queues.remove(&self.name);
        }
    }
}

impl QueueCache {
    /// Keeps further claims from using this cache. Those that already use it find out for themselves that it is wrong,
    /// and then share one successor.
    pub(crate) fn discard(&self) {
        let Some(queues) = self.queues.upgrade() else { return };
        let mut queues = locked(&queues);
        if queues.get(&self.name).is_some_and(|known| std::ptr::eq(known.as_ptr(), self)) {
            queues.remove(&self.name);
        }
    }

    pub(crate) fn last(&self) -> Option<Arc<Queue>> {
        locked(&self.last).as_ref().map(|(queue, _)| queue.clone())
    }

    pub(crate) fn update(&self, queue: Arc<Queue>) {
        *locked(&self.last) = Some((queue, clock::now()));
    }

    pub(crate) fn live(&self) -> Arc<Mutex<LiveQueue>> {
        locked(&self.live).clone()
    }

    pub(crate) fn record_timeout(&self) {
        *locked(&self.timed_out) = Some(clock::now());
    }

    /// Whether members of this process are timing out in a long queue.
    pub(crate) fn is_overloaded(&self) -> bool {
        let timed_out = *locked(&self.timed_out);
        timed_out.is_some_and(|at| clock::now().since(at) < OVERLOAD_MEMORY)
            && self.last().is_some_and(|queue| queue.is_long() && queue.has_waiters())
    }

    /// A recent snapshot, if the lock is overloaded and members of this process still wait for it.
    pub(crate) fn overloaded_queue(&self) -> Option<Arc<Queue>> {
        let has_waiters = locked(&self.watcher).as_ref().is_some_and(|inbox| inbox.strong_count() > 0);
        let (queue, seen) = locked(&self.last).clone()?;
        (has_waiters && clock::now().since(seen) < HOLDER_CACHE_TTL && self.is_overloaded()).then_some(queue)
    }

    /// The holder, if it was confirmed within [`HOLDER_CACHE_TTL`].
    pub(crate) fn recent_holder(&self) -> Option<KeyValue> {
        let last = locked(&self.last);
        let (queue, seen) = last.as_ref()?;
        queue.holder.clone().filter(|_| clock::now().since(*seen) < HOLDER_CACHE_TTL)
    }

    /// Records that `holder` holds the lock now.
    pub(crate) fn confirm_holder(&self, holder: &KeyValue) {
        if let Some((queue, seen)) = &mut *locked(&self.last)
            && queue.holder.as_ref().is_some_and(|known| known.create_revision == holder.create_revision)
        {
            *seen = clock::now();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unused_queue_cache_is_dropped() {
        let queues = Queues::default();
        let (a, b) = (Name::new("a").unwrap(), Name::new("b").unwrap());
        let (first, second) = (queues.of(&a), queues.of(&a));
        assert!(Arc::ptr_eq(&first, &second));
        let other = queues.of(&b);
        drop((first, other));
        assert_eq!(queues.count(), 1);
        drop(second);
        assert_eq!(queues.count(), 0);
    }
}
