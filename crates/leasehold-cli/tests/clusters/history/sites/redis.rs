//! Sentinel, Cluster and a quorum. Their servers lose their locks in a restart, except in a quorum without a grace period.

use leasehold::NoneIfBusy;
use leasehold_chaos::cluster::Cluster;
use leasehold_chaos::network::{Host, Network};
use leasehold_chaos::sentinel::{Deployment, Layout, MASTER};
use leasehold_chaos::servers::RedisServer;
use leasehold_chaos::within;
use pollster::block_on;

use super::{Exception, Grace, SETTLE_TIMEOUT, Server, Topology};
use crate::history::faults::Fault;

fn hosts_of(servers: &[RedisServer]) -> Vec<Host> {
    servers.iter().map(|server| server.host().clone()).collect()
}

fn write_to(host: impl std::fmt::Display) -> String {
    format!(r#"[ "$(redis-cli -h {host} SET 'plain{{locks}}' 1)" = OK ]"#)
}

fn exception(grace: Grace, fault: Fault) -> Option<Exception> {
    match fault {
        // One client is cut off during a restart, and so misses the default grace period.
        Fault::Restart if grace == Grace::Off => Some(Exception::TwoHolders),
        // Its plain client can still write to the old master.
        Fault::Split => Some(Exception::FirstClientLoses),
        _ => None,
    }
}

pub(crate) struct Sentinel(Deployment, Grace);

impl Sentinel {
    pub(crate) fn start(net: &Network, grace: Grace) -> Self {
        Self(Layout::default().down_after_ms(5_000).start_on(&net.hosts("redis", 3)), grace)
    }
}

impl Topology for Sentinel {
    fn url(&self, _: usize) -> String {
        self.0.url() + &self.1.after("?")
    }

    fn plain_writes(&self, _: usize) -> Vec<String> {
        let master = |it: &RedisServer| {
            format!(r#""$(redis-cli -u {} SENTINEL GET-MASTER-ADDR-BY-NAME {MASTER} | head -1)""#, it.url())
        };
        self.0.sentinels.iter().map(master).map(write_to).collect()
    }

    fn hosts(&self) -> Vec<Host> {
        hosts_of(&self.0.servers)
    }

    fn leader(&mut self) -> usize {
        self.0.master()
    }

    fn servers_on(&mut self, host: usize) -> Vec<&mut dyn Server> {
        vec![&mut self.0.servers[host], &mut self.0.sentinels[host]]
    }

    fn settle(&mut self) {
        self.0.settle();
    }

    fn exception(&self, fault: Fault) -> Option<Exception> {
        exception(self.1, fault)
    }
}

/// A cluster of six nodes, with all locks in one slot.
pub(crate) struct Shards(Cluster, Grace);

impl Shards {
    pub(crate) fn start(net: &Network, grace: Grace) -> Self {
        Self(Cluster::start_on(&net.hosts("redis", 6), &[]), grace)
    }
}

impl Topology for Shards {
    fn url(&self, _: usize) -> String {
        format!("{}?prefix={{locks}}{}", self.0.url(), self.1.after("&"))
    }

    fn plain_writes(&self, _: usize) -> Vec<String> {
        let master = self.0.home("{locks}");
        [master, master + 3].map(|node| write_to(self.0.nodes[node].host().ip())).into()
    }

    fn hosts(&self) -> Vec<Host> {
        hosts_of(&self.0.nodes)
    }

    fn leader(&mut self) -> usize {
        self.0.nodes.iter().position(|node| node.ask(&["EXISTS", "{locks}"]) == "0").unwrap()
    }

    fn servers_on(&mut self, host: usize) -> Vec<&mut dyn Server> {
        vec![&mut self.0.nodes[host]]
    }

    fn settle(&mut self) {
        let is_in_sync = |node: &&RedisServer| node.ask(&["INFO", "replication"]).contains("link_status:up");
        let sees_all = |node: &RedisServer| {
            let nodes = node.ask(&["CLUSTER", "NODES"]);
            nodes.matches("slave").count() == 3 && !nodes.contains("fail")
        };
        within(SETTLE_TIMEOUT, "each master has its replica", || {
            self.0.nodes.iter().filter(is_in_sync).count() == 3 && self.0.nodes.iter().all(sees_all)
        });
        self.0.wait_until_ok();
    }

    fn exception(&self, fault: Fault) -> Option<Exception> {
        match fault {
            // A master that resumes serves its slots until it hears of its successor.
            Fault::Freeze => Some(Exception::TwoHolders),
            // With the default timeout, it stops only when the replica's leases are nearly over.
            Fault::Deafen => Some(Exception::AllLose),
            _ => exception(self.1, fault),
        }
    }
}

/// Three nodes, which the faults hit in turn.
pub(crate) struct Quorum {
    nodes: Vec<RedisServer>,
    grace: Grace,
    turn: usize,
}

impl Quorum {
    pub(crate) fn start(net: &Network, grace: Grace) -> Self {
        let is_durable = if grace == Grace::Off { "yes" } else { "no" };
        let node = RedisServer::builder().args(["--appendonly", is_durable, "--appendfsync", "always"]);
        let nodes = net.hosts("redis", 3).iter().map(|host| node.clone().on(host).start()).collect();
        Self { nodes, grace, turn: 0 }
    }
}

impl Topology for Quorum {
    fn url(&self, _: usize) -> String {
        let node = |node: &RedisServer| format!("node={}{}", node.url(), self.grace.after("%3F"));
        format!("quorum:?{}", self.nodes.iter().map(node).collect::<Vec<_>>().join("&"))
    }

    fn plain_writes(&self, _: usize) -> Vec<String> {
        let write = |node: usize| write_to(self.nodes[node].host().ip());
        [[0, 1], [1, 2], [2, 0]].map(|majority| majority.map(write).join(" && ")).into()
    }

    fn hosts(&self) -> Vec<Host> {
        hosts_of(&self.nodes)
    }

    fn leader(&mut self) -> usize {
        self.turn += 1;
        self.turn % self.nodes.len()
    }

    fn servers_on(&mut self, host: usize) -> Vec<&mut dyn Server> {
        vec![&mut self.nodes[host]]
    }

    /// A node that has just returned can keep a hold for a caller that has gone, until that lease ends.
    fn wait_until_redundant(&self, names: &[String]) {
        let connect =
            |node: &RedisServer| block_on(leasehold::connect(&(node.url() + &self.grace.after("?"))));
        let nodes: Vec<_> = self.nodes.iter().map(|node| connect(node).unwrap()).collect();
        for name in names {
            let holders =
                || nodes.iter().map(|node| block_on(node.show(name)).ok()?.holder).collect::<Vec<_>>();
            let agree = || {
                let ids: Vec<_> = holders().into_iter().map(|holder| holder?.id).collect();
                ids.iter().all(|id| id.is_some() && *id == ids[0])
            };
            if !agree() {
                let shown: Vec<_> =
                    holders().into_iter().map(|it| it.map(|it| (it.token, it.remaining))).collect();
                println!("{name} is on a bare majority: {shown:?}");
                within(leasehold::admin::DEFAULT_TTL * 3 / 2, "every node has the lock", agree);
            }
        }
    }

    /// A node in its grace period gets no new locks, so the quorum has no node to spare until that is over.
    fn settle(&mut self) {
        let grants = |node: &&RedisServer| {
            let locks = block_on(leasehold::connect(&(node.url() + &self.grace.after("?"))));
            locks.is_ok_and(|locks| block_on(locks.mutex("settled").try_lock()).none_if_busy().is_ok())
        };
        within(SETTLE_TIMEOUT, "every node grants locks", || self.nodes.iter().filter(grants).count() == 3);
    }
}
