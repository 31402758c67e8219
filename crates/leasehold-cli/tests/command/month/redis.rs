//! The stores that consist of Redis servers.

use leasehold_chaos::cluster::Cluster;
use leasehold_chaos::rented;
use leasehold_chaos::sentinel::{Deployment, Layout, MASTER};
use leasehold_chaos::servers::RedisServer;
use leasehold_chaos::site::Kind;

use super::{Installation, Urls};
use crate::common::eventually;
use crate::stores::permissions::{GRACE, SENTINEL_LOGIN, as_user, rule, rule_adding};

/// A server's arguments for persistence and both users, which a restart must keep.
fn arguments(writer: &str) -> Vec<String> {
    let line = format!("--appendonly yes --appendfsync always --user {writer} --user {}", rule("jobs.md"));
    line.split(' ').map(String::from).collect()
}

fn urls(url: &str) -> Urls {
    Urls::new(as_user(url, "locks"), as_user(url, "reader"))
}

fn restart(server: &mut RedisServer) {
    server.stop();
    server.restart();
}

fn catch_up(replica: &RedisServer) {
    eventually("it has caught up", || {
        replica.ask(&["INFO", "replication"]).contains("master_link_status:up")
    });
}

/// One server, a ring or a quorum.
pub(super) struct Servers {
    nodes: Vec<RedisServer>,
    url: String,
}

impl Servers {
    pub(super) fn start(kind: Kind, options: &str) -> Self {
        let mut server = RedisServer::builder().args(arguments(&rule("stores/redis.md")));
        if kind == Kind::Rented {
            server = server.args(rented::SETTINGS);
        }
        let count = if matches!(kind, Kind::Redis | Kind::Rented) { 1 } else { 3 };
        let nodes: Vec<_> = (0..count).map(|_| server.clone().start()).collect();
        Self { url: kind.url_of(nodes.iter().map(|node| format!("{}?{options}", node.url()))), nodes }
    }
}

impl Installation for Servers {
    fn urls(&self) -> Urls {
        urls(&self.url)
    }

    fn restart(&mut self) {
        for next in 0..self.nodes.len() {
            self.end_grace();
            restart(&mut self.nodes[next]);
        }
    }

    fn end_grace(&self) {
        for node in &self.nodes {
            node.end_grace(GRACE);
            node.end_default_grace();
        }
    }
}

pub(super) struct Sentinel {
    site: Deployment,
    options: String,
}

impl Sentinel {
    pub(super) fn start(options: &str) -> Self {
        let layout = Layout::default().args(arguments(&rule_adding("+role")));
        let site = layout.sentinel_user(&rule("stores/sentinel.md")).start().without_failover();
        // The default, so that a busy machine does not abort the failover.
        assert_eq!(site.sentinels[0].cli(&["SENTINEL", "SET", MASTER, "failover-timeout", "180000"]), "OK");
        Self { site, options: options.into() }
    }
}

impl Installation for Sentinel {
    fn urls(&self) -> Urls {
        urls(&format!("{}?{SENTINEL_LOGIN}&{}", self.site.url(), self.options))
    }

    fn restart(&mut self) {
        let site = &mut self.site;
        let old = site.master();
        for replica in (0..3).filter(|it| *it != old) {
            restart(&mut site.servers[replica]);
            catch_up(&site.servers[replica]);
            site.settle();
        }
        site.servers[old].stop();
        eventually("a sentinel begins the failover", || {
            site.sentinels[0].cli(&["SENTINEL", "FAILOVER", MASTER]) == "OK"
        });
        eventually("all name the new master", || (0..3).all(|it| site.master_according_to(it) != old));
        site.servers[old].restart();
    }

    fn end_grace(&self) {
        self.site.servers[self.site.master()].end_grace(GRACE);
    }
}

pub(super) struct Shards {
    site: Cluster,
    options: String,
}

impl Shards {
    pub(super) fn start(options: &str) -> Self {
        let mut arguments = arguments(&rule("stores/cluster.md"));
        arguments.extend(["--cluster-node-timeout", "15000"].map(String::from));
        let site = Cluster::with_replicas(&arguments.iter().map(String::as_str).collect::<Vec<_>>());
        Self { site, options: options.into() }
    }

    fn restart_replica(&mut self, replica: usize) {
        restart(&mut self.site.nodes[replica]);
        catch_up(&self.site.nodes[replica]);
        eventually("all nodes have reconnected", || {
            let mut lists = self.site.nodes.iter().map(|node| node.cli(&["CLUSTER", "NODES"]));
            lists.all(|list| !list.contains("fail") && !list.contains("disconnected"))
        });
    }
}

impl Installation for Shards {
    fn urls(&self) -> Urls {
        urls(&format!("{}?{}", self.site.url(), self.options))
    }

    fn restart(&mut self) {
        for (master, replica) in [(0, 3), (1, 4), (2, 5)] {
            self.restart_replica(replica);
            assert_eq!(self.site.nodes[replica].cli(&["CLUSTER", "FAILOVER"]), "OK");
            catch_up(&self.site.nodes[master]);
            self.restart_replica(master);
        }
        self.site.wait_until_ok();
    }

    fn end_grace(&self) {
        let home = self.site.home("0");
        let is_master = |node: &usize| self.site.nodes[*node].cli(&["ROLE"]).starts_with("master");
        self.site.end_grace([home, home + 3].into_iter().find(is_master).unwrap(), GRACE);
    }
}
