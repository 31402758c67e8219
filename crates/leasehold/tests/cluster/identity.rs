//! A connection carries locks only if it leads to the client's own cluster.

use leasehold::NoneIfBusy;
use leasehold_chaos::cluster::Cluster;
use leasehold_chaos::eventually;
use leasehold_chaos::servers::RedisServer;
use pollster::block_on;

use crate::support::faults::{connect, lock, unlock};

#[test]
fn stranger_at_a_masters_address_grants_nothing() {
    let cluster = Cluster::behind_proxies().without_failover();
    let (proxy, mutex) = (&cluster.proxies[1], connect(&cluster.url()).mutex(cluster.name_at(1, "a")));
    for stranger in [RedisServer::enforcing_slots(), RedisServer::fresh()] {
        proxy.set_upstream(stranger.port());
        proxy.cut_all();
        eventually("the stranger is refused", || {
            block_on(mutex.try_lock())
                .none_if_busy()
                .unwrap_err()
                .to_string()
                .contains("does not belong to the cluster")
        });
        assert_eq!(stranger.cli(&["DBSIZE"]), "0");
    }
    proxy.set_upstream(cluster.nodes[1].port());
    unlock(lock(&mutex.wait_for_store(true)));
}

#[test]
fn cluster_that_is_reset_and_rebuilt_in_place_is_accepted() {
    let node = RedisServer::enforcing_slots();
    let locks = connect(&node.url().replace("redis:", "redis+cluster:"));
    assert_eq!(node.cli(&["CLUSTER", "RESET", "HARD"]), "OK");
    let slots: Vec<_> = (0..16_384).map(|slot| slot.to_string()).collect();
    let add: Vec<_> = ["CLUSTER", "ADDSLOTS"].into_iter().chain(slots.iter().map(String::as_str)).collect();
    assert_eq!(node.cli(&add), "OK");
    assert_ne!(node.cli(&["CLIENT", "KILL", "TYPE", "normal"]), "0");
    unlock(lock(&locks.mutex("a").wait_for_store(true)));
}
