//! The stores that consist of Redis servers.

use leasehold_chaos::cluster::Cluster;
use leasehold_chaos::sentinel::{Deployment, Layout, MASTER};
use leasehold_chaos::servers::RedisServer;

use super::{Site, Urls, month};
use crate::common::eventually;
use crate::stores::permissions::{GRACE, PREFIX, SENTINEL_LOGIN, as_user, rule, rule_adding};

const PLAIN: &str = "prefix=lock:";

fn graceful() -> String {
    format!("{PREFIX}&grace={GRACE:?}")
}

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
struct Servers {
    nodes: Vec<RedisServer>,
    url: String,
}

impl Servers {
    fn start(count: usize, url: impl FnOnce(Vec<String>) -> String) -> Self {
        let server = RedisServer::builder().args(arguments(&rule("stores/redis.md")));
        let nodes: Vec<_> = (0..count).map(|_| server.clone().start()).collect();
        Self { url: url(nodes.iter().map(RedisServer::url).collect()), nodes }
    }

    fn single(options: &str) -> Self {
        Self::start(1, |urls| format!("{}?{options}", urls[0]))
    }

    fn three(scheme: &str, options: &str) -> Self {
        let options = options.replace('&', "%26");
        let node = |url: &String| format!("node={url}%3F{options}");
        Self::start(3, |urls| format!("{scheme}:?{}", urls.iter().map(node).collect::<Vec<_>>().join("&")))
    }
}

impl Site for Servers {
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
        self.nodes.iter().for_each(|node| node.end_grace(GRACE));
    }
}

struct Sentinel {
    site: Deployment,
    options: String,
}

impl Sentinel {
    fn start(options: &str) -> Self {
        let layout = Layout::default().args(arguments(&rule_adding("+role")));
        let site = layout.sentinel_user(&rule("stores/sentinel.md")).start().without_failover();
        // The default, so that a busy machine does not abort the failover.
        assert_eq!(site.sentinels[0].cli(&["SENTINEL", "SET", MASTER, "failover-timeout", "180000"]), "OK");
        Self { site, options: options.into() }
    }
}

impl Site for Sentinel {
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

struct Shards {
    site: Cluster,
    options: String,
}

impl Shards {
    fn start(options: &str) -> Self {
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

impl Site for Shards {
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

#[test]
#[ignore = "needs redis"]
fn server() {
    month(Servers::single(PLAIN));
}

#[test]
#[ignore = "needs redis"]
fn server_with_a_grace() {
    month(Servers::single(&graceful()));
}

#[test]
#[ignore = "repeats other stores: scripts/test month"]
fn quorum() {
    month(Servers::three("quorum", PLAIN));
}

#[test]
#[ignore = "needs redis"]
fn quorum_with_a_grace() {
    month(Servers::three("quorum", &graceful()));
}

#[test]
#[ignore = "repeats other stores: scripts/test month"]
fn ring() {
    month(Servers::three("ring", PLAIN));
}

#[test]
#[ignore = "repeats other stores: scripts/test month"]
fn ring_with_a_grace() {
    month(Servers::three("ring", &graceful()));
}

#[test]
#[ignore = "is slow to restart: scripts/test month"]
fn sentinel() {
    month(Sentinel::start(PLAIN));
}

#[test]
#[ignore = "is slow to restart: scripts/test month"]
fn sentinel_with_a_grace() {
    month(Sentinel::start(&graceful()));
}

#[test]
#[ignore = "is slow to restart: scripts/test month"]
fn cluster() {
    month(Shards::start(PLAIN));
}

#[test]
#[ignore = "is slow to restart: scripts/test month"]
fn cluster_with_a_grace() {
    month(Shards::start(&graceful()));
}
