//! The default grace period, which each master has for itself. No prefix has a hash tag.

use std::process::Command;

use leasehold::store::Store as _;
use leasehold::{Mode, NoneIfBusy};
use leasehold_chaos::cluster::Cluster;
use leasehold_chaos::{eventually, tool};

use crate::helpers::store;
use crate::support::default_grace::{
    PERMIT, assert_kept, assert_new_client_gets_its_locks, await_reclaims, await_refusal, hold_all,
};
use crate::support::faults::{connect, in_time, lock_soon, unlock};
use crate::support::redis_server::{claim, runtime};

/// Whether a period refuses the first claim of a new client.
fn is_refused(cluster: &Cluster, name: &str) -> bool {
    let reply = runtime().block_on(async { store(cluster).await.acquire(&claim(name)).await });
    reply.inspect_err(|error| assert!(error.grace_left().is_some(), "{error}")).is_err()
}

#[test]
fn short_limits_fail_no_call_of_a_new_client() {
    assert_new_client_gets_its_locks(&Cluster::fresh().without_failover().url());
}

#[test]
fn every_mode_outlasts_the_promotion_of_a_lagging_replica() {
    let mut cluster = Cluster::start().without_failover();
    assert_eq!(cluster.nodes[3].cli(&["CONFIG", "SET", "masterauth", "prevents-reconnecting"]), "OK");
    assert_eq!(cluster.nodes[0].cli(&["CLIENT", "KILL", "TYPE", "replica"]), "1");
    let [x, s, p] = ["x", "s", "p"].map(|prefix| cluster.name_at(0, prefix));
    let holds = [(&*x, Mode::Exclusive), (&s, Mode::Shared), (&s, Mode::Shared), (&p, PERMIT)];
    let guards = hold_all(&connect(&cluster.url()), &holds);
    cluster.nodes[0].kill9();
    assert_eq!(cluster.nodes[3].cli(&["CLUSTER", "FAILOVER", "TAKEOVER"]), "OK");
    await_reclaims(&connect(&(cluster.url() + "?grace=off")), &guards);
    assert_kept(&cluster.url(), guards);
}

#[test]
fn planned_failover_delays_only_the_locks_of_its_shard() {
    let cluster = Cluster::start().without_failover();
    let (locks, name, elsewhere) =
        (connect(&cluster.url()), cluster.name_at(0, "x"), cluster.name_at(1, "x"));
    unlock(lock_soon(&locks.mutex(&name)));
    eventually("the replica is promoted", || {
        // An attempt fails until the masters have heard of the replica.
        cluster.nodes[3].cli(&["CLUSTER", "FAILOVER"]);
        unlock(lock_soon(&locks.mutex(&elsewhere)));
        cluster.nodes[3].cli(&["ROLE"]).starts_with("master")
    });
    let refusal = await_refusal(&locks, &name);
    assert!(refusal.to_string().contains("has taken over"), "{refusal}");
    assert!(!is_refused(&cluster, &elsewhere));
    assert!(in_time("the period ends", locks.mutex(&name).try_lock()).none_if_busy().unwrap().is_some());
}

#[test]
fn resharding_causes_no_period() {
    let cluster = Cluster::fresh().without_failover();
    for master in 0..2 {
        eventually("the first period is over", || !is_refused(&cluster, &cluster.name_at(master, "first")));
    }
    // The lowest and highest slots of both masters change.
    for (slot, from, to) in [(5461, 1, 0), (5462, 1, 0), (0, 0, 1), (1, 0, 1)] {
        cluster.migrate_slot(slot, from, to);
        for master in 0..2 {
            assert!(
                !is_refused(&cluster, &cluster.name_at(master, &format!("after-{slot}-"))),
                "slot {slot}"
            );
        }
    }
}

#[test]
fn operator_can_drain_and_remove_a_node() {
    let cluster = Cluster::fresh().without_failover();
    let address = cluster.nodes[0].address();
    let [heir, _, leaving] = [0, 1, 2].map(|node| cluster.nodes[node].cli(&["CLUSTER", "MYID"]));
    // Moving thousands of slots one by one would take minutes, so the node begins with few.
    for node in &cluster.nodes {
        assert_eq!(node.cli(&["CLUSTER", "DELSLOTSRANGE", "10922", "16379"]), "OK");
    }
    assert_eq!(cluster.nodes[1].cli(&["CLUSTER", "ADDSLOTSRANGE", "10922", "16379"]), "OK");
    assert!(cluster.nodes[1].cli(&["CLUSTER", "BUMPEPOCH"]).starts_with("BUMPED"));
    let redis_cli = |arguments: &str| {
        let output = Command::new(tool("redis-cli")).arg("--cluster").args(arguments.split(' ')).output();
        output.unwrap().status.success()
    };
    eventually("the nodes agree", || redis_cli(&format!("check {address}")));
    cluster.wait_until_ok();
    let name = (0..100_000)
        .map(|number| format!("x{number}"))
        .find(|it| cluster.slot(it.as_bytes()) > 16379)
        .unwrap();
    let locks = connect(&cluster.url());
    unlock(lock_soon(&locks.mutex(&name)));
    assert!(cluster.nodes[2].cli(&["KEYS", "*"]).contains(":restart"));

    let moves = format!("--cluster-from {leaving} --cluster-to {heir} --cluster-slots 4 --cluster-yes");
    assert!(redis_cli(&format!("reshard {address} {moves}")));
    eventually("the nodes agree", || redis_cli(&format!("check {address}")));
    assert!(redis_cli(&format!("del-node {address} {leaving}")));
    assert_eq!(cluster.nodes[2].cli(&["DBSIZE"]), "0");
    unlock(lock_soon(&locks.mutex(&name).wait_for_store(true)));
}

/// No client has cached the script there that would stand in for it.
#[test]
fn record_of_an_unused_master_does_not_expire() {
    let cluster = Cluster::fresh().without_failover();
    let locks = connect(&cluster.url());
    unlock(lock_soon(&locks.mutex(cluster.name_at(0, "x"))));
    let record = || cluster.nodes[1].cli(&["KEYS", "leasehold:*:restart"]);
    eventually("the period has begun there too", || record().contains("restart"));
    assert_eq!(cluster.nodes[1].cli(&["PTTL", &record()]), "-1");
}
