//! A release that overlaps with an acquire of the same claim, while its name migrates.

use std::sync::Arc;

use leasehold::Held;
use leasehold::store::Store;
use leasehold::stores::memory::MemoryStore;
use leasehold::stores::ring::{Node, RingStore};

use crate::gated::{Gated, arrives, claim};
use crate::support::hooked::Hooked;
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
