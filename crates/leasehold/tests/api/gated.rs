//! A memory store that counts reads and can hold back renewals.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use leasehold::admin::{LockView, Page, Query};
use leasehold::store::{Held, Renewal, Store};
use leasehold::stores::memory::MemoryStore;
use leasehold::{Locks, Result};
use tokio::sync::Semaphore;

use crate::common::{locks_over, until_true};
use crate::support::hooked::{Hooked, Hooks};

#[derive(Debug)]
pub(crate) struct Gated {
    pub(crate) memory: MemoryStore,
    pub(crate) inspects: AtomicUsize,
    /// Renewals proceed while a permit is available.
    pub(crate) renewals: Semaphore,
    pub(crate) renewals_started: AtomicUsize,
}

impl Gated {
    pub(crate) fn open() -> (Arc<Hooked<Self>>, Locks) {
        locks_over(Hooked(Self {
            memory: MemoryStore::new(),
            inspects: AtomicUsize::new(0),
            renewals: Semaphore::new(1),
            renewals_started: AtomicUsize::new(0),
        }))
    }

    /// Blocks renewals until a permit is added.
    pub(crate) async fn block_renewals(&self) {
        self.renewals.acquire().await.unwrap().forget();
    }

    pub(crate) async fn wait_for_renewal(&self) {
        until_true("a renewal is in flight", || self.renewals_started.load(Ordering::SeqCst) > 0).await;
    }
}

#[async_trait::async_trait]
impl Hooks for Gated {
    fn inner(&self) -> &dyn Store {
        &self.memory
    }
    async fn renew(&self, held: &[Held]) -> Vec<Result<Renewal>> {
        self.renewals_started.fetch_add(1, Ordering::SeqCst);
        let _permit = self.renewals.acquire().await;
        self.memory.renew(held).await
    }
    async fn inspect(&self, query: &Query) -> Result<Page<LockView>> {
        self.inspects.fetch_add(1, Ordering::SeqCst);
        self.memory.inspect(query).await
    }
}
