//! A client of Redis Cluster has an open connection to a node of another cluster.

use std::rc::Rc;

use leasehold::clock::sleep;
use leasehold::store::Name;
use leasehold::stores::redis::{ClusterConfig, ClusterStore};
use leasehold::{Locks, NoneIfBusy};
use leasehold_sim::backend::Backend as _;
use leasehold_sim::machine::Role;
use leasehold_sim::network::swap_addresses;
use leasehold_sim::plan::plan;
use leasehold_sim::random::secs;
use leasehold_sim::scheduler::{Executor, start};
use leasehold_sim::scripted;
use leasehold_sim::stores::redis::{Cluster, Server};

use crate::setup::holders;

/// A lock of the first shard.
const NAME: &str = "b";

fn with_two_clusters(script: impl AsyncFnOnce(Rc<Cluster>, Rc<Cluster>) + 'static) {
    let client = async { script(Cluster::start(), Cluster::start()).await };
    scripted(async { start(plan().machine(Role::Client), client).await });
}

async fn connect(seeds: &[&Server]) -> Locks {
    let hosts: Vec<_> = seeds.iter().map(|seed| seed.address.to_string()).collect();
    let config = ClusterConfig::from_url(&format!("redis+cluster://{}", hosts.join(","))).unwrap();
    Locks::over(ClusterStore::connect(config, Executor::Keeper.runtime()).await.unwrap()).unwrap()
}

#[test]
fn slot_map_of_a_node_that_has_joined_another_cluster_is_not_used() {
    with_two_clusters(async |ours, theirs| {
        let removed = ours.shards[0].master().clone();
        let locks = connect(&[&removed]).await;
        ours.switch_over(0).await;
        removed.join_cluster_of(theirs.shards[0].master());
        let guard = locks.mutex(NAME).wait_for_store(true).lock_for(secs(20)).await.unwrap();
        assert_eq!(holders(&*ours, guard.name()), [guard.claim_id()]);
        assert_eq!(theirs.holds(guard.name()), []);
    });
}

/// The client connects to that seed before it knows which cluster is its own.
#[test]
fn seed_of_another_cluster_grants_nothing_once_it_has_recovered() {
    with_two_clusters(async |ours, theirs| {
        let (master, stranger) = (ours.shards[0].master(), theirs.shards[0].master());
        swap_addresses(master.address, stranger.address);
        stranger.set_cluster_down(true);
        let locks = connect(&[master, ours.shards[1].master()]).await;
        stranger.set_cluster_down(false);
        let error = locks.mutex(NAME).try_lock().await.none_if_busy().unwrap_err();
        assert!(error.to_string().contains("does not belong to the cluster"), "{error}");
        sleep(secs(1)).await;
        assert_eq!(theirs.holds(&Name::new(NAME).unwrap()), []);
    });
}
