//! The manual's restarts and failovers, under a job and its rivals. The TTL and the servers' timeouts have their
//! defaults. Each test lists the steps that its page marks, so that they cannot change without it.

use std::thread;
use std::time::Duration;

use leasehold::admin::DEFAULT_TTL;
use leasehold_chaos::cluster::Cluster;
use leasehold_chaos::consul::ConsulCluster;
use leasehold_chaos::etcd::EtcdCluster;
use leasehold_chaos::kubernetes::ApiServer;
use leasehold_chaos::postgres::PostgresServer;
use leasehold_chaos::sentinel::{Deployment, MASTER};
use leasehold_chaos::servers::RedisServer;
use leasehold_chaos::site::Kind;

use super::rounds::{JOB, RIVAL};
use crate::common::{TestEnv, eventually, read_until};
use crate::manual::book;
use crate::manual::steps::{Procedure, section, steps};

const GRACE: &str = "?grace=30s";
/// Where a restart is an outage, the manual allows it half the TTL.
const RESTART: Duration = Duration::from_secs(10);
/// Elsewhere it may outlast the leases on that server.
const REBOOT: Duration = Duration::from_secs(35);

/// A page in `docs`, perhaps followed by `#` and one of its headings, and the steps there.
type Page = (&'static str, Procedure);

const REDIS: Page = (
    "concepts/grace.md#Restart Redis",
    &[
        ("deployments", &["`leasehold acquire`"]),
        ("doctor", &["`leasehold doctor`"]),
        ("restart", &["TTL"]),
        ("check", &["`leasehold ls`"]),
    ],
);
const QUORUM: Page = (
    "reference/stores/quorum.md",
    &[("one-at-a-time", &[]), ("await-grace", &["`leasehold run test -- true`"]), ("wait-one-ttl", &["TTL"])],
);
const SENTINEL: Page = (
    "reference/stores/sentinel.md#Restarts and failovers",
    &[
        ("restart-replicas", &[]),
        ("catch-up", &["`INFO replication`", "`master_link_status:up`", "`SENTINEL REPLICAS`", "`slave`"]),
        ("stop-master", &["Stop", "master"]),
        ("fail-over", &["`SENTINEL FAILOVER`"]),
        ("start-old-master", &[]),
    ],
);
const CLUSTER: Page = (
    "reference/stores/cluster.md",
    &[
        ("restart-replicas", &[]),
        ("catch-up", &["`CLUSTER NODES`", "`fail`", "`disconnected`"]),
        ("fail-over", &["`CLUSTER FAILOVER`", "without", "`FORCE`", "`TAKEOVER`"]),
        ("restart-old-master", &[]),
    ],
);
const POSTGRES: Page = (
    "reference/stores/postgres.md",
    &[("stop-primary", &["stop", "primary"]), ("promote", &["promot"]), ("list-hosts", &["URL"])],
);
const LEADER_LAST: Procedure =
    &[("one-at-a-time", &[]), ("leader-last", &["leader", "last"]), ("rejoin", &[])];
const ETCD: Page = ("reference/stores/etcd.md", LEADER_LAST);
const CONSUL: Page = ("reference/stores/consul.md", LEADER_LAST);
const KUBERNETES: Page = ("reference/stores/kubernetes.md", &[("short-downtime", &["TTL"])]);
const RAISING: Page =
    ("reference/grace.md", &[("raise-grace", &["raise", "grace"]), ("raise-ttl", &["raise", "TTL"])]);

fn assert_documented((page, procedure): Page) {
    let text = match page.split_once('#') {
        Some((page, heading)) => section(&format!("docs/{page}"), heading),
        None => book::read(&format!("docs/{page}")),
    };
    steps(page, &text, procedure);
}

#[test]
fn manual_has_the_steps_that_are_tested() {
    for page in [REDIS, QUORUM, SENTINEL, CLUSTER, POSTGRES, ETCD, CONSUL, KUBERNETES, RAISING] {
        assert_documented(page);
    }
}

#[expect(clippy::disallowed_methods, reason = "these times are steps of the procedures")]
fn wait(span: Duration) {
    thread::sleep(span);
}

fn restart(server: &mut RedisServer, down_for: Duration) {
    server.stop();
    wait(down_for);
    server.restart();
}

fn catch_up(replica: &RedisServer) {
    eventually("it has caught up", || {
        replica.ask(&["INFO", "replication"]).contains("master_link_status:up")
    });
}

fn take_a_lock(url: &str) {
    TestEnv::with_store(url.into()).exits(0, ["run", "--wait=1m", "test", "--", "true"]);
}

/// One rival waits throughout, and others try every second.
fn under_a_job(url: &str, page: Page, follow: impl FnOnce() + Send) {
    assert_documented(page);
    let env = TestEnv::with_store(url.into());
    let mut job = env.launch_with_stdin(["run", "x", "-c", JOB]);
    let mut waiter = env.spawn(["run", "--wait=20m", "x", "-c", RIVAL]);
    read_until(&mut waiter, "held by");
    env.exits(0, ["doctor"]);
    thread::scope(|scope| {
        let operator = scope.spawn(|| {
            follow();
            // By now, a lease that nobody renews has ended.
            wait(DEFAULT_TTL);
            take_a_lock(url);
        });
        while !operator.is_finished() {
            let rival = env.run(["run", "-n", "x", "-c", RIVAL]);
            assert!(matches!(rival.status.code(), Some(124 | 125)), "{rival:?}");
            wait(Duration::from_secs(1));
        }
    });
    env.exits(0, ["doctor"]);
    env.exits(124, ["run", "-n", "x", "-c", RIVAL]);
    drop(job.child.stdin.take());
    job.exits(0);
    let waiter = waiter.wait_with_output().unwrap();
    assert!(waiter.status.success() && !env.path("overlap").exists(), "{waiter:?}");
}

fn nodes(kind: Kind) -> ([RedisServer; 3], String) {
    let servers = [(); 3].map(|()| RedisServer::start());
    let url = kind.url_of(servers.iter().map(|server| server.url() + GRACE));
    (servers, url)
}

#[test]
#[ignore = "takes minutes: scripts/test grace"]
fn redis() {
    let mut server = RedisServer::start();
    under_a_job(&(server.url() + GRACE), REDIS, || {
        restart(&mut server, RESTART);
    });
}

#[test]
#[ignore = "takes minutes: scripts/test grace"]
fn ring() {
    let (mut servers, url) = nodes(Kind::Ring);
    under_a_job(&url, REDIS, || {
        for server in &mut servers {
            restart(server, RESTART);
        }
    });
}

#[test]
#[ignore = "takes minutes: scripts/test grace"]
fn quorum() {
    let (mut servers, url) = nodes(Kind::Quorum);
    under_a_job(&url, QUORUM, || {
        for next in 0..servers.len() {
            for server in &servers {
                TestEnv::with_store(server.url() + GRACE).exits(0, ["run", "test", "--", "true"]);
            }
            wait(DEFAULT_TTL);
            restart(&mut servers[next], REBOOT);
            TestEnv::with_store(url.clone()).exits(0, ["doctor"]);
        }
    });
}

#[test]
#[ignore = "takes minutes: scripts/test grace"]
fn sentinel() {
    let mut site = Deployment::start();
    let defaults = ["down-after-milliseconds", "30000", "failover-timeout", "180000", "parallel-syncs", "1"];
    for sentinel in &site.sentinels {
        assert_eq!(sentinel.cli(&[&["SENTINEL", "SET", MASTER], &defaults[..]].concat()), "OK");
    }
    under_a_job(&(site.url() + GRACE), SENTINEL, || {
        let old = site.master();
        for replica in (0..3).filter(|it| *it != old) {
            restart(&mut site.servers[replica], REBOOT);
            catch_up(&site.servers[replica]);
            eventually("the sentinel has found it", || {
                site.sentinels[0].cli(&["SENTINEL", "REPLICAS", MASTER]).matches("flags\nslave\n").count()
                    == 2
            });
        }
        site.servers[old].stop();
        assert_eq!(site.sentinels[0].cli(&["SENTINEL", "FAILOVER", MASTER]), "OK");
        eventually("all name the new master", || (0..3).all(|it| site.master_according_to(it) != old));
        site.servers[old].restart();
    });
}

fn cluster_with(options: &str) {
    let mut site = Cluster::start();
    let set_defaults =
        |node: &RedisServer| assert_eq!(node.cli(&["CONFIG", "SET", "cluster-node-timeout", "15000"]), "OK");
    site.nodes.iter().for_each(set_defaults);
    under_a_job(&format!("{}?prefix={{0}}{options}", site.url()), CLUSTER, || {
        let home = site.home("0");
        let replica = &mut site.nodes[home + 3];
        restart(replica, REBOOT);
        set_defaults(replica);
        catch_up(replica);
        // Until then, their votes would not reach it.
        eventually("the masters have reconnected", || {
            let mut lists = site.nodes[..3].iter().map(|master| master.cli(&["CLUSTER", "NODES"]));
            lists.all(|list| !list.contains("fail") && !list.contains("disconnected"))
        });
        let [master, replica] = site.nodes.get_disjoint_mut([home, home + 3]).unwrap();
        assert_eq!(replica.cli(&["CLUSTER", "FAILOVER"]), "OK");
        catch_up(master);
        restart(master, REBOOT);
        set_defaults(master);
    });
}

#[test]
#[ignore = "takes minutes: scripts/test grace"]
fn cluster() {
    cluster_with("");
}

#[test]
#[ignore = "takes minutes: scripts/test grace"]
fn cluster_with_a_grace() {
    cluster_with("&grace=30s");
}

#[test]
#[ignore = "takes minutes: scripts/test grace"]
fn postgres() {
    let mut primary = PostgresServer::start();
    let standby = primary.standby();
    let url = format!(
        "postgres://tester@127.0.0.1:{},127.0.0.1:{}/postgres{GRACE}",
        primary.port(),
        standby.port()
    );
    under_a_job(&url, POSTGRES, || {
        primary.stop();
        wait(RESTART);
        primary.restart();
        take_a_lock(&url);
        primary.stop();
        standby.promote();
    });
}

#[test]
#[ignore = "takes minutes: scripts/test grace"]
fn etcd() {
    let mut site = EtcdCluster::start();
    under_a_job(&site.url(), ETCD, || {
        let leader = site.leader();
        for step in 1..=3 {
            let member = &mut site.members[(leader + step) % 3];
            member.stop();
            wait(REBOOT);
            member.restart();
            site.wait_until_healthy();
        }
    });
}

#[test]
#[ignore = "takes minutes: scripts/test grace"]
fn consul() {
    let mut site = ConsulCluster::start();
    under_a_job(&site.agents[0].url(), CONSUL, || {
        let leader = site.leader();
        for step in 1..=3 {
            site.wait_for_all_voters();
            site.agents[(leader + step) % 3].restart();
        }
    });
}

#[test]
#[ignore = "takes minutes: scripts/test grace"]
fn kubernetes() {
    let mut server = ApiServer::start();
    under_a_job(&server.url().replace("timeout=30s&", ""), KUBERNETES, || {
        server.kill9();
        server.restart();
    });
}

#[test]
#[ignore = "takes minutes: scripts/test grace"]
fn raising_the_length() {
    let mut server = RedisServer::start();
    under_a_job(&(server.url() + GRACE), RAISING, || {
        take_a_lock(&(server.url() + "?grace=40s"));
        restart(&mut server, RESTART);
        take_a_lock(&(server.url() + "?grace=40s"));
        server.cli(&["DEL", "leasehold:grace"]);
    });
}
