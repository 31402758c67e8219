//! Reads of a lock with its queue, shared among the waiters of one `Locks`.
//!
//! Such a read costs the store time in proportion to the queue, so one read per waiter would be quadratic.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::SetOnce;

use crate::clock::collections::HashMap;
use crate::clock::task::{Cancelled, locked, spawn_boxed, spawn_on};
use crate::clock::{Clock, Instant};
use crate::store::Store;
use crate::types::{Error, ErrorKind, LockView, Name, Query, Result};

/// How long a reply is shared after it arrives.
const SHARED_FOR: Duration = Duration::from_secs(1);
const READ_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone)]
pub(crate) struct SharedReads {
    store: Arc<dyn Store>,
    clock: Clock,
    runtime: Handle,
    /// The latest read of each lock, while it is in flight or shared.
    latest: Arc<Mutex<HashMap<Name, Arc<Read>>>>,
}

struct Read {
    started: Instant,
    reply: SetOnce<Result<Arc<LockView>>>,
}

impl SharedReads {
    pub(super) fn new(store: Arc<dyn Store>, clock: Clock, runtime: Handle) -> Self {
        Self { store, clock, runtime, latest: Arc::default() }
    }

    /// The lock as seen by a recent read that started later than `after`. Starts one if there is none.
    pub(crate) async fn view(&self, name: &Name, after: Instant) -> Result<Arc<LockView>> {
        self.join_or_start(name, after).reply.wait().await.clone()
    }

    /// A read runs on the keeper's thread, so that no caller can cancel or stall it for the others.
    fn join_or_start(&self, name: &Name, after: Instant) -> Arc<Read> {
        let mut latest = locked(&self.latest);
        if let Some(read) = latest.get(name).filter(|read| read.started > after) {
            return read.clone();
        }
        let read = Arc::new(Read { started: self.clock.now(), reply: SetOnce::new() });
        latest.insert(name.clone(), read.clone());
        drop(latest);
        spawn_boxed(&self.runtime, self.clone().run(name.clone(), read.clone()));
        read
    }

    async fn run(self, name: Name, read: Arc<Read>) {
        let (clock, query) = (&self.clock, Query::One(name.clone()));
        // In a task of its own, so that a store that panics leaves no unanswered read behind.
        let store = self.store.clone();
        let inspect = spawn_on(&self.runtime, async move { store.inspect(&query).await });
        let page = match clock.timeout_at(read.started.plus(READ_TIMEOUT), inspect).await {
            Some(Ok(page)) => page,
            Some(Err(Cancelled)) | None => Err(Error::new(ErrorKind::Unavailable, "the read did not finish")),
        };
        let view = page.map(|mut page| page.items.pop().unwrap_or_else(|| LockView::free(name.clone())));
        let _ = read.reply.set(view.map(Arc::new));
        // Keep no reference, so that the queue is freed as soon as a newer read replaces this one.
        let started = read.started;
        drop(read);
        clock.sleep(SHARED_FOR).await;
        let mut latest = locked(&self.latest);
        if latest.get(&name).is_some_and(|latest| latest.started == started) {
            latest.remove(&name);
        }
    }
}
