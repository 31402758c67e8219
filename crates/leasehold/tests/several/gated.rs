//! A node whose requests a test can hold up, to force calls to overlap.

use std::sync::{Condvar, Mutex};

use leasehold::store::{Acquired, Claim, Held, Name, Store, Withdrawal};
use leasehold::stores::memory::MemoryStore;
use leasehold::{Released, Result, clock};
use tokio::sync::watch;

use crate::support::faults::ms;
use crate::support::hooked::Hooks;

#[derive(Debug, Default)]
pub(crate) struct Gated {
    pub(crate) memory: MemoryStore,
    /// While set, an acquire blocks its thread, as if the operating system had preempted it.
    preempts: (Mutex<bool>, Condvar),
    pub(crate) delays_acquires: watch::Sender<bool>,
    pub(crate) delays_releases: watch::Sender<bool>,
    /// The number of acquires that have arrived.
    pub(crate) acquires: watch::Sender<usize>,
    pub(crate) releases: watch::Sender<usize>,
}

impl Gated {
    pub(crate) fn preempt(&self, preempts: bool) {
        *self.preempts.0.lock().unwrap() = preempts;
        self.preempts.1.notify_all();
    }
}

#[async_trait::async_trait]
impl Hooks for Gated {
    fn inner(&self) -> &dyn Store {
        &self.memory
    }
    async fn acquire(&self, claim: &Claim) -> Result<Acquired> {
        self.acquires.send_modify(|count| *count += 1);
        let (preempts, changed) = &self.preempts;
        drop(changed.wait_timeout_while(preempts.lock().unwrap(), ms(30_000), |preempts| *preempts).unwrap());
        self.delays_acquires.subscribe().wait_for(|delays| !delays).await.unwrap();
        let reply = self.memory.acquire(claim).await;
        if claim.queue {
            // As on a network, the caller can be cancelled before it sees the reply.
            tokio::task::yield_now().await;
        }
        reply
    }
    async fn release(&self, held: &Held) -> Result<Released> {
        self.releases.send_modify(|count| *count += 1);
        self.delays_releases.subscribe().wait_for(|delays| !delays).await.unwrap();
        self.memory.release(held).await
    }
    async fn withdraw(&self, held: &Held) -> Result<Withdrawal> {
        self.releases.send_modify(|count| *count += 1);
        self.delays_releases.subscribe().wait_for(|delays| !delays).await.unwrap();
        self.memory.withdraw(held).await
    }
}

pub(crate) fn claim() -> Claim {
    Claim::new(Name::new("a").unwrap(), clock::claim_id(), ms(600_000))
}

/// Returns whether a request is counted within `millis`.
pub(crate) async fn arrives(requests: &watch::Sender<usize>, millis: u64) -> bool {
    let mut requests = requests.subscribe();
    clock::timeout_at(clock::now().plus(ms(millis)), requests.wait_for(|count| *count > 0)).await.is_some()
}
