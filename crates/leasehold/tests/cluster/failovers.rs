//! Constant contention for one lock during repeated failovers. `LEASEHOLD_TEST_RESTARTS` sets
//! the number of rounds (default 5).

use std::time::Duration;

use leasehold::clock;
use leasehold_chaos::cluster::Cluster;
use leasehold_chaos::eventually;
use leasehold_chaos::servers::RedisServer;
use pollster::block_on;

use crate::support::contest::{Contest, restart_rounds};

const CLIENTS: usize = 4;
const NAME: &str = "restarts";
const TTL: Duration = Duration::from_secs(2);
/// The number of holds to wait for before and after each fault.
const HOLDS: usize = 5;

/// Whether `by` sees `node` as a master with slots or, if `as_master` is false, as a replica.
fn is_seen(by: &RedisServer, node: &RedisServer, as_master: bool) -> bool {
    let (here, role) = (format!("127.0.0.1:{}@", node.port()), if as_master { "master" } else { "slave" });
    let nodes = by.cli(&["CLUSTER", "NODES"]);
    nodes.lines().any(|line| {
        line.contains(&here) && line.contains(role) && (!as_master || !line.ends_with("connected"))
    })
}

#[test]
fn cluster_survives_repeated_manual_failovers() {
    let cluster = Cluster::start();
    let home = cluster.home(NAME);
    let pair = [&cluster.nodes[home], &cluster.nodes[home + 3]];
    let witness = &cluster.nodes[(home + 1) % 3];
    let contest = Contest::start(&vec![cluster.url(); CLIENTS], NAME, TTL);
    contest.wait_for_grants(HOLDS);
    for round in 0..restart_rounds() {
        let (old, next) = (pair[round % 2], pair[(round + 1) % 2]);
        // A failover fails if the other nodes have just voted or have not yet seen the previous one.
        let asked = (0..5).find(|_| {
            eventually("the replica is in sync and known to its master", || {
                next.cli(&["INFO", "replication"]).contains("master_link_status:up")
                    && is_seen(old, next, false)
            });
            // No data is lost, because the old master stops writing first.
            assert_eq!(next.cli(&["CLUSTER", "FAILOVER"]), "OK");
            let until = clock::now().plus(Duration::from_secs(8));
            while clock::now() < until && !is_seen(witness, next, true) {
                block_on(clock::sleep(Duration::from_millis(20)));
            }
            is_seen(witness, next, true)
        });
        asked.expect("the replica takes over");
        contest.wait_for_grants(HOLDS);
    }
    println!("{} holds over {} failovers", contest.stop_and_check(), restart_rounds());
}
