//! The procedures for changing passwords and permissions, taken from the text of the manual.

mod passwords;
mod two_masters;
mod users;

use leasehold_chaos::cluster::Cluster;
use leasehold_chaos::servers::RedisServer;

use super::servers::assert_has;
use crate::common::{TestEnv, eventually};
use crate::grace::rounds::{JOB, RIVAL};
use crate::manual::steps::section;

/// The rule for the sentinels' user in the manual of 0.1.8.
const OLD_WATCH: &str = "watch on >pw allchannels -@all +ping +subscribe +sentinel|master \
                         +sentinel|get-master-addr-by-name +sentinel|replicas +sentinel|ckquorum";

/// The spans between backticks.
fn spans(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

#[track_caller]
fn run_on(servers: &[RedisServer], command: &str) {
    for server in servers {
        let reply = server.cli(&command.split(' ').collect::<Vec<_>>());
        assert!(reply == "OK" || reply.parse::<u32>().is_ok(), "{command}: {reply}");
    }
}

/// The holder of `x` must keep it throughout `steps`, and then hand it to a waiter that has waited all along.
fn beside_a_holder_and_a_waiter(env: &TestEnv, steps: impl FnOnce()) {
    let mut holder = env.launch_with_stdin(["run", "--ttl=10m", "--owner=first", "x", "-c", JOB]);
    let waiter = env.spawn(["run", "--wait=170s", "--owner=second", "x", "-c", RIVAL]);
    env.await_waiters(1);
    steps();
    eventually("the store serves", || env.run(["run", "-n", "y", "--", "true"]).status.success());
    env.exits(124, ["run", "-n", "x", "-c", RIVAL]);
    drop(holder.child.stdin.take());
    holder.exits(0);
    let waiter = waiter.wait_with_output().unwrap();
    assert!(waiter.status.success() && !env.path("overlap").exists(), "{waiter:?}");
}

/// Waits until the server is a master, or a replica that follows one.
fn await_link(server: &RedisServer) {
    eventually("the replica follows its master", || {
        let info = server.ask(&["INFO", "replication"]);
        info.contains("role:master") || info.contains("master_link_status:up")
    });
}

/// Promotes the replica that has the lock `x`. Its former master must then be able to follow it.
fn fail_over_cluster(cluster: &Cluster) {
    let home = cluster.home("lock:x");
    let (master, replica) = (&cluster.nodes[home], &cluster.nodes[home + 3]);
    eventually("the masters know every node", || {
        let mut lists = cluster.nodes[..3].iter().map(|master| master.cli(&["CLUSTER", "NODES"]));
        lists.all(|list| !list.contains("fail") && !list.contains("disconnected"))
    });
    assert_eq!(replica.cli(&["CLUSTER", "FAILOVER"]), "OK");
    eventually("the former master follows", || {
        master.ask(&["INFO", "replication"]).contains("master_link_status:up")
    });
    assert_has(&replica.cli(&["ROLE"]), "master");
}
