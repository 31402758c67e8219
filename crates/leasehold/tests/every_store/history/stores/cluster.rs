//! Three masters with one lock and one replica each. A replica takes over only when the schedule says so,
//! because a failover at any other time would lose locks without an excuse.

use std::rc::Rc;

use leasehold::clock;
use leasehold_chaos::checker::boot_nanos;
use leasehold_chaos::cluster::Cluster;
use leasehold_chaos::eventually;
use leasehold_chaos::servers::RedisServer;

use super::redis::leftovers;
use crate::history::network::{Network, hosts};
use crate::history::schedule::ServerFault::{Freeze, Kill, StepDown};
use crate::history::schedule::{Fault, Faults, NetworkFault, Scope, ServerFault};
use crate::history::setup::{Exception, LOCKS, Meanwhile, Servers, Setup};
use crate::support::faults::ms;

struct Shards(Cluster, Rc<Network>);

pub(crate) fn start() -> Setup {
    let cluster = Cluster::start();
    cluster.nodes.iter().for_each(|node| may_take_over(node, false));
    let network = Network::announcing(&cluster.nodes.iter().map(RedisServer::port).collect::<Vec<_>>());
    let names = std::array::from_fn(|lock| cluster.name_at(lock, &format!("lock-{lock}-")));
    let faults = Faults::new(
        &[Kill, Freeze, StepDown],
        &[Scope::Clients],
        &[
            Fault::Server(StepDown),
            Fault::Server(Kill),
            Fault::Network(NetworkFault::LostReplies, Scope::Clients),
        ],
    );
    Setup { names, ..Setup::new(Shards(cluster, Rc::clone(&network)), network, faults) }
}

fn may_take_over(node: &RedisServer, may: bool) {
    let value = if may { "no" } else { "yes" };
    assert_eq!(node.cli(&["CONFIG", "SET", "cluster-replica-no-failover", value]), "OK");
}

fn is_master(node: &RedisServer) -> bool {
    node.ask(&["ROLE"]).starts_with("master")
}

impl Shards {
    /// Waits until a shard has one master, all nodes know its replica, and that is in sync. Returns both.
    fn settled(&self, shard: usize) -> (usize, usize) {
        let (nodes, mut pair) = (&self.0.nodes, (shard, shard + LOCKS));
        eventually("the replica is in sync and known to all", || {
            if !is_master(&nodes[pair.0]) {
                pair = (pair.1, pair.0);
            }
            let address = format!("127.0.0.1:{}@", nodes[pair.1].port());
            let is_replica = |line: &str| line.contains(&address) && line.contains("slave");
            nodes[pair.1].ask(&["INFO", "replication"]).contains("master_link_status:up")
                && nodes.iter().all(|node| node.ask(&["CLUSTER", "NODES"]).lines().any(is_replica))
        });
        pair
    }
}

impl Servers for Shards {
    fn url(&self, client: usize) -> String {
        format!("redis+cluster://{}", hosts(&self.1.ports(client)))
    }

    fn suffer(&mut self, fault: ServerFault, pick: usize, meanwhile: Meanwhile<'_>) -> Option<Exception> {
        let shard = pick % LOCKS;
        let ((old, new), from) = (self.settled(shard), boot_nanos());
        let nodes = &mut self.0.nodes;
        may_take_over(&nodes[new], fault != StepDown);
        match fault {
            Kill => nodes[old].kill9(),
            Freeze => nodes[old].pause(),
            _ => {}
        }
        let mut ask_at = clock::now();
        eventually("the replica takes over", || {
            // The masters refuse their votes shortly after another failover, and the request lapses after 5 s.
            if fault == StepDown && clock::now() >= ask_at {
                nodes[new].ask(&["CLUSTER", "FAILOVER"]);
                ask_at = clock::now().plus(ms(6_000));
            }
            is_master(&nodes[new])
        });
        meanwhile(&|_| true);
        match fault {
            Kill => nodes[old].restart(),
            Freeze => nodes[old].resume(),
            _ => {}
        }
        may_take_over(&nodes[old], false);
        may_take_over(&nodes[new], false);
        self.settled(shard);
        // A master that steps down stops writing first, so nothing is lost.
        (fault != StepDown).then(|| Exception { locks: vec![shard], from, until: boot_nanos() })
    }

    fn leftovers(&self) -> Vec<String> {
        self.0.nodes.iter().filter(|node| is_master(node)).flat_map(leftovers).collect()
    }
}
