//! A release that overlaps with an acquire of the same claim, while its name migrates.

use std::sync::{Arc, OnceLock, Weak};

use leasehold::Result;
use leasehold::store::{Acquired, Claim, Held, Store};
use leasehold::stores::memory::MemoryStore;
use leasehold::stores::ring::{Node, RingStore};

use crate::gated::{Gated, arrives, claim};
use crate::support::hooked::{Hooked, Hooks};
use crate::support::store_calls::view;

#[tokio::test]
async fn claim_that_is_released_on_its_old_node_does_not_take_the_new_one() {
    let (old, new) = (Arc::new(Hooked(Gated::default())), Arc::new(MemoryStore::new()));
    let nodes =
        vec![Node::new(old.clone()).named("old").removing(), Node::new(new.clone()).named("new").adding()];
    let (ring, mine) = (RingStore::new(nodes).unwrap(), claim());
    old.delays_acquires.send_replace(true);
    old.delays_releases.send_replace(true);
    let acquire = async {
        let reply = ring.acquire(&mine).await;
        old.delays_releases.send_replace(false);
        reply
    };
    let withdraw = async {
        assert!(arrives(&old.acquires, 30_000).await);
        ring.release(&Held::unanswered(&mine)).await.unwrap();
    };
    let (reply, (), ()) = tokio::join!(acquire, withdraw, async {
        assert!(arrives(&old.releases, 30_000).await);
        old.delays_acquires.send_replace(false);
    });
    assert!(reply.is_err(), "{reply:?}");
    assert_eq!((view(&old, &mine.name).await.holder, view(&new, &mine.name).await.holder), (None, None));
}

/// Releases the claim through the ring in the middle of a poll, as another thread could.
#[derive(Debug, Default)]
struct ReleasesMeanwhile {
    memory: MemoryStore,
    ring: OnceLock<Weak<RingStore>>,
}

#[async_trait::async_trait]
impl Hooks for ReleasesMeanwhile {
    fn inner(&self) -> &dyn Store {
        &self.memory
    }
    async fn acquire(&self, claim: &Claim) -> Result<Acquired> {
        let reply = self.memory.acquire(claim).await;
        self.ring.get().and_then(Weak::upgrade).unwrap().release(&Held::unanswered(claim)).await?;
        reply
    }
}

#[tokio::test]
async fn claim_that_is_released_between_its_two_nodes_does_not_take_the_new_one() {
    let (old, new) = (Arc::new(Hooked(ReleasesMeanwhile::default())), Arc::new(MemoryStore::new()));
    let nodes =
        vec![Node::new(old.clone()).named("old").removing(), Node::new(new.clone()).named("new").adding()];
    let (ring, mine) = (Arc::new(RingStore::new(nodes).unwrap()), claim());
    old.ring.set(Arc::downgrade(&ring)).unwrap();
    assert!(ring.acquire(&mine).await.unwrap_err().needs_new_claim());
    assert_eq!((view(&old, &mine.name).await.holder, view(&new, &mine.name).await.holder), (None, None));
}
