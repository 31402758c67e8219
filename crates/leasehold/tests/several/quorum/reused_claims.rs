//! A claim that is released and submitted again, as a changing ring does when it backs out.

use std::sync::Arc;

use leasehold::store::{Claim, Held, Name, Store};
use leasehold::stores::memory::MemoryStore;
use leasehold::{Released, Result, clock};
use tokio::sync::{Mutex, oneshot};

use super::helpers::quorum_over;
use crate::support::faults::ms;
use crate::support::hooked::{Hooked, Hooks};
use crate::support::store_calls::{busy, hold, release};

/// Delays the next release until `gate` is signalled.
#[derive(Debug, Default)]
struct SlowRelease {
    memory: MemoryStore,
    gate: Mutex<Option<oneshot::Receiver<()>>>,
}

#[async_trait::async_trait]
impl Hooks for SlowRelease {
    fn inner(&self) -> &dyn Store {
        &self.memory
    }
    async fn release(&self, held: &Held) -> Result<Released> {
        let gate = self.gate.lock().await.take();
        if let Some(gate) = gate {
            gate.await.unwrap();
        }
        self.memory.release(held).await
    }
}

#[tokio::test]
async fn id_is_not_reused_while_the_release_of_an_earlier_attempt_is_in_flight() {
    let nodes: [Arc<Hooked<SlowRelease>>; 3] = Default::default();
    let quorum = quorum_over(&nodes).await;
    let [mine, other] = [(); 2].map(|()| Claim::new(Name::new("a").unwrap(), clock::claim_id(), ms(60_000)));
    let (open, gate) = oneshot::channel();
    *nodes[0].gate.lock().await = Some(gate);
    // The first attempt wins only the first node.
    let others = [hold(&nodes[1], &other).await, hold(&nodes[2], &other).await];
    busy(&quorum, &mine).await;
    assert!(nodes[0].gate.lock().await.is_none(), "its release is in flight");
    release(&nodes[1], &others[0]).await;
    release(&nodes[2], &others[1]).await;

    for _ in 0..3 {
        let held = hold(&quorum, &mine).await;
        assert_ne!(quorum.shown_id(&held), mine.id, "the late release would undo this grant");
        release(&quorum, &held).await;
    }
    open.send(()).unwrap();
}
