//! A quorum has only exclusive locks.

use std::sync::Arc;

use leasehold::store::{Claim, Held, Name, Store};
use leasehold::stores::memory::{MemoryStore, Verb};
use leasehold::stores::ring::{Node, RingStore};
use leasehold::{Connector, ErrorKind, Mode, NoneIfBusy, clock, connect};

use super::helpers::{Nodes, quorum_over};
use crate::support::faults::ms;

const MODES: [Mode; 2] = [Mode::Shared, Mode::Permit { count: 1, of: 2 }];

#[tokio::test]
async fn quorum_and_a_ring_with_one_reject_other_modes_without_a_request() {
    let nodes: [Arc<MemoryStore>; 3] = Default::default();
    let quorum = quorum_over(&nodes).await;
    let ring = RingStore::new(vec![Node::new(nodes[0].clone()), Node::new(quorum.clone())]).unwrap();
    assert!(!quorum.guarantees().all_modes && !ring.guarantees().all_modes);
    for (number, mode) in (0..20).zip(MODES.into_iter().cycle()) {
        let name = Name::new(format!("name-{number}")).unwrap();
        let claim = Claim::new(name, clock::claim_id(), ms(60_000)).with_mode(mode);
        for error in [
            quorum.acquire(&claim).await.unwrap_err(),
            quorum.revoke(&Held::unanswered(&claim), &claim).await.unwrap_err(),
            ring.acquire(&claim).await.unwrap_err(),
        ] {
            assert_eq!(error.kind(), ErrorKind::Unsupported, "{error}");
        }
    }
    assert!(nodes.iter().all(|node| node.calls(Verb::Acquire) == 0));
}

#[tokio::test]
async fn lazy_connection_passes_on_the_answer_of_its_store() {
    let nodes = Nodes::start(3);
    let lazy = |url: &str| Connector::new(url).connect_lazy().unwrap();
    for mode in MODES {
        let error = lazy(&nodes.url()).mutex("a").mode(mode).try_lock().await.none_if_busy().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unsupported);
        assert!(error.to_string().contains("cannot count") && error.to_string().contains("etcd"), "{error}");

        let single = lazy(&nodes.servers[0].url());
        let guard = single.mutex("a").mode(mode).try_lock().await.unwrap();
        assert!(single.guarantees().all_modes);
        guard.unlock().await.unwrap();
    }
}

#[tokio::test]
async fn node_with_a_group_is_busy() {
    let nodes = Nodes::start(3);
    let quorum = connect(&nodes.url()).await.unwrap();
    for (name, mode) in ["readers", "permits"].into_iter().zip(MODES) {
        let mut members = Vec::new();
        for server in [0, 0, 1, 1] {
            let locks = connect(&nodes.servers[server].url()).await.unwrap();
            members.push(locks.mutex(name).mode(mode).try_lock().await.unwrap());
        }
        for _ in 0..2 {
            assert!(quorum.mutex(name).try_lock().await.none_if_busy().unwrap().is_none());
            members.pop().unwrap().unlock().await.unwrap();
        }
        assert!(
            quorum.mutex(name).lock_for(ms(20_000)).await.none_if_busy().unwrap().is_some(),
            "a majority is free"
        );
    }
}
