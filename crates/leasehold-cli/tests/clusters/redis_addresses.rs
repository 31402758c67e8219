//! Redis, Sentinel and Cluster while addresses move, DNS fails or the master is cut off.

use std::net::Ipv4Addr;
use std::time::Duration;

use leasehold::admin::DEFAULT_TTL;
use leasehold_chaos::cluster::Cluster;
use leasehold_chaos::network::{Answer, Host, Network};
use leasehold_chaos::servers::RedisServer;
use leasehold_chaos::{WAIT_TIMEOUT, eventually, within};

use crate::jobs::{Job, leasehold, overlap};

const HELM_PAGE: &str = include_str!("../../../../docs/reference/stores/redis-helm.md");
const REDIS_PAGE: &str = include_str!("../../../../docs/reference/stores/redis.md");
const CLUSTER_PAGE: &str = include_str!("../../../../docs/reference/stores/cluster.md");
const PATIENCE: Duration = WAIT_TIMEOUT.saturating_mul(3);

/// The rest of the page's first line with this start.
fn value<'a>(page: &'a str, start: &str) -> &'a str {
    page.lines().find_map(|line| line.trim().strip_prefix(start)).unwrap_or_else(|| panic!("no {start}"))
}

fn run(server: &RedisServer, command: &str) -> String {
    server.cli(&command.split(' ').collect::<Vec<_>>())
}

/// Adds the page's user `locks`, with the password `PASSWORD`.
fn add_user(server: &RedisServer, page: &str) {
    assert_eq!(run(server, &format!("ACL SETUSER {}", value(page, "ACL SETUSER "))), "OK");
}

fn holder(host: &Host, url: &str, name: &str) -> Job {
    let job = Job::start(host, url, &[name]);
    job.wait_until_working();
    job
}

/// Checks that a job outlives the lease that it has now.
#[track_caller]
fn assert_is_renewed(job: &Job) {
    let end = job.worked().unwrap().end + DEFAULT_TTL;
    within(PATIENCE, "a lease passes", || !job.is_working() || job.worked().unwrap().end > end);
    assert!(job.is_working());
}

fn doctor(host: &Host, url: &str) -> String {
    String::from_utf8(leasehold(host, url).arg("doctor").output().unwrap().stdout).unwrap()
}

fn replica_of(master: &RedisServer, host: &Host) -> RedisServer {
    let source = master.host().ip().to_string();
    let replica = RedisServer::builder().on(host).args(["--replicaof", &source, "6379"]).start();
    eventually("the replica has caught up", || run(&replica, "INFO").contains("master_link_status:up"));
    replica
}

#[test]
#[ignore = "takes minutes: scripts/test clusters"]
fn restricted_holder_reconnects_with_tls_while_dns_is_down() {
    let Some(net) = Network::isolated() else { return };
    let (db, app) = (net.host("db"), net.host("app"));
    let server = RedisServer::builder().tls().on(&db).start();
    add_user(&server, REDIS_PAGE);
    let (port, ca) = (server.tls_port(), server.ca_certificate());
    let url = format!("rediss://locks:PASSWORD@{}:{port}?prefix=lock:&ca={}", db.fqdn(), ca.display());
    for answer in [Answer::Silence, Answer::Failure] {
        net.dns().answer_all(Answer::Records);
        let job = holder(&app, &url, "a");
        net.dns().answer_all(answer);
        assert_ne!(run(&server, "CLIENT KILL USER locks"), "0");
        assert_is_renewed(&job);
        let report = doctor(&app, &url);
        assert!(report.contains("the DNS lookup of db"), "{report}");
        assert_eq!(job.finish(), 0);
        assert_eq!(run(&server, "EXISTS lock:a"), "0");
    }
}

#[test]
#[ignore = "takes minutes: scripts/test clusters"]
fn holder_that_awaits_replicas_reconnects_while_dns_is_down() {
    let Some(net) = Network::isolated() else { return };
    let master = RedisServer::builder().on(&net.host("db")).start();
    let _replica = replica_of(&master, &net.host("replica"));
    let job = holder(&net.host("app"), "redis://db?grace=30s&replicas=1", "a");
    net.dns().answer_all(Answer::Silence);
    assert_ne!(run(&master, "CLIENT KILL TYPE normal"), "0");
    assert_is_renewed(&job);
}

#[test]
#[ignore = "takes minutes: scripts/test clusters"]
fn documented_move_to_another_server_keeps_one_holder() {
    let Some(net) = Network::isolated() else { return };
    let (app, url) = (net.host("app"), "redis://db?grace=30s");
    let mut old = RedisServer::builder().on(&net.host("old")).start();
    net.dns().set("db", &[old.host().ip()]);
    let (job, waiter) = (holder(&app, url, "a"), Job::start(&app, url, &["a"]));
    // Without `--wait`, a command outlasts an outage only once it is in the queue.
    within(PATIENCE, "the waiter waits", || waiter.stderr().contains("held by"));

    let new = replica_of(&old, &net.host("new"));
    old.stop();
    assert_eq!(run(&new, "REPLICAOF NO ONE"), "OK");
    net.dns().set("db", &[new.host().ip()]);

    let newcomer = Job::start(&app, url, &["-n", "a"]);
    assert_is_renewed(&job);
    assert_eq!(newcomer.wait(PATIENCE), 124);
    assert_eq!(job.finish(), 0);
    waiter.wait_until_working();
    assert_eq!(overlap(&job, &waiter), Duration::ZERO);
}

/// The pods of the Helm page, with its values and its URL, but without passwords. The first is the master.
struct Chart {
    pods: Vec<Host>,
    servers: Vec<RedisServer>,
    sentinels: Vec<RedisServer>,
    url: String,
}

impl Chart {
    fn install(net: &Network) -> Self {
        assert_eq!(value(HELM_PAGE, "useHostnames: "), "true");
        let pods: Vec<_> =
            (0..3).map(|number| net.host(&format!("redis-node-{number}.redis-headless"))).collect();
        let (master, down_after) = (pods[0].fqdn(), value(HELM_PAGE, "downAfterMilliseconds: "));
        let common = HELM_PAGE.split_once("commonConfiguration: |-\n").unwrap().1.lines();
        let common = common.map_while(|line| line.trim().split_once(' '));
        let common: Vec<_> = common.flat_map(|(name, value)| [format!("--{name}"), value.into()]).collect();
        let server = |pod: &Host| {
            let server =
                RedisServer::builder().on(pod).args(&common).args(["--replica-announce-ip", &pod.fqdn()]);
            if pod.fqdn() == master { server } else { server.args(["--replicaof", &master, "6379"]) }.start()
        };
        let sentinel = |pod: &Host| {
            let conf = format!(
                "sentinel resolve-hostnames yes\nsentinel announce-hostnames yes\nsentinel announce-ip {}\n\
                 sentinel monitor mymaster {master} 6379 2\nsentinel failover-timeout mymaster 18000\n\
                 sentinel down-after-milliseconds mymaster {down_after}\n",
                pod.fqdn()
            );
            RedisServer::builder().sentinel(conf).on(pod).start()
        };
        let servers: Vec<_> = pods.iter().map(server).collect();
        eventually("the replicas are online", || {
            run(&servers[0], "INFO").matches("state=online").count() == 2
        });
        let sentinels: Vec<_> = pods.iter().map(sentinel).collect();
        for sentinel in &sentinels {
            eventually("the sentinel knows all pods", || {
                run(sentinel, "INFO").contains("slaves=2,sentinels=3")
            });
        }
        let parts = value(HELM_PAGE, "LEASEHOLD_STORE: ").trim_matches('"').split('&');
        let url = parts.filter(|part| !part.contains("password_file")).collect::<Vec<_>>().join("&");
        Self { pods, servers, sentinels, url }
    }
}

#[test]
#[ignore = "takes minutes: scripts/test clusters"]
fn helm_values_keep_one_holder_when_the_master_is_cut_off() {
    let Some(net) = Network::isolated() else { return };
    let (chart, near, far) = (Chart::install(&net), net.host("near"), net.host("far"));
    let before = holder(&near, &chart.url, "a");
    let _partition = net.cut([&chart.pods[0], &near], [&chart.pods[1], &chart.pods[2], &far]);
    // The replicas never see this grant. On a slow machine the master may already refuse it.
    let during = Job::start(&near, &chart.url, &["b"]);
    let rivals = ["a", "b"].map(|name| Job::start(&far, &chart.url, &["-w", "3m", name]));
    for (job, rival) in [before, during].iter().zip(&rivals) {
        rival.wait_until_working();
        within(PATIENCE, "the isolated job stops", || !job.is_working());
        println!("isolated job: {:?}, rival: {:?}", job.worked(), rival.worked());
        assert_eq!(overlap(job, rival), Duration::ZERO);
    }
}

#[test]
#[ignore = "takes minutes: scripts/test clusters"]
fn holder_without_dns_renews_at_the_master_until_the_sentinels_replace_it() {
    let Some(net) = Network::isolated() else { return };
    let (chart, app) = (Chart::install(&net), net.host("app"));
    let job = holder(&app, &chart.url, "a");
    let _no_dns = net.drop_packets(&app, "udp dport 53");
    assert_ne!(run(&chart.servers[0], "CLIENT KILL TYPE normal"), "0");
    assert_is_renewed(&job);

    // The old master stays writable and within reach, so only the sentinels' word can stop the job.
    assert_eq!(run(&chart.servers[0], "CONFIG SET min-replicas-to-write 0"), "OK");
    let _partition = net.cut([&chart.pods[0]], &chart.pods[1..]);
    within(PATIENCE, "the failover", || !run(&chart.sentinels[1], "INFO").contains("address=redis-node-0"));
    assert_ne!(job.wait(PATIENCE), 0);
}

fn addresses(hosts: &[Host]) -> Vec<Ipv4Addr> {
    hosts.iter().map(Host::ip).collect()
}

/// Starts a cluster with the documented user.
fn cluster_on(hosts: &[Host]) -> Cluster {
    let cluster = Cluster::start_on(hosts, &["--cluster-node-timeout", "5000"]);
    cluster.nodes.iter().for_each(|node| add_user(node, CLUSTER_PAGE));
    cluster
}

const CLUSTER_URL: &str = "redis+cluster://locks:PASSWORD@db?prefix=lock:";

#[test]
#[ignore = "takes minutes: scripts/test clusters"]
fn clients_stay_in_their_cluster_when_another_takes_a_masters_address() {
    let Some(net) = Network::isolated() else { return };
    let (pods, app) = (net.hosts("db", 6), net.host("app"));
    let (ours, theirs) = (cluster_on(&pods), cluster_on(&net.hosts("other", 3)));
    net.dns().set("db", &addresses(&pods));
    let name = &ours.name_at(0, "lock:")["lock:".len()..];
    let (job, waiter) = (holder(&app, CLUSTER_URL, name), Job::start(&app, CLUSTER_URL, &[name]));
    eventually("the replica has the queue", || {
        ours.nodes[3..].iter().any(|node| !run(node, "KEYS *queue*").is_empty())
    });

    let (reused, stranger) = (pods[0].ip(), theirs.nodes[0].host().ip());
    let rule = format!(
        "table ip reuse {{ chain out {{ type nat hook output priority -100; ip daddr {reused} dnat to {stranger}; }}; }}"
    );
    assert!(app.command("nft").arg(rule).status().unwrap().success());
    pods[0].power_off();

    assert_is_renewed(&job);
    assert_eq!(job.finish(), 0);
    waiter.wait_until_working();
    assert_eq!(overlap(&job, &waiter), Duration::ZERO);
    assert!(theirs.calls(0, "hello") > 0, "no client has met the stranger");
    assert_eq!(run(&theirs.nodes[0], "DBSIZE"), "0");
}

#[test]
#[ignore = "takes minutes: scripts/test clusters"]
fn holders_reconnect_to_a_cluster_of_host_names_while_dns_is_down() {
    let Some(net) = Network::isolated() else { return };
    let (pods, app) = (net.hosts("db", 3), net.host("app"));
    let cluster = cluster_on(&pods);
    for node in &cluster.nodes {
        let name = format!("cluster-announce-hostname {}", node.host().fqdn());
        assert_eq!(run(node, &format!("CONFIG SET {name} cluster-preferred-endpoint-type hostname")), "OK");
    }
    eventually("the names have spread", || {
        cluster.nodes.iter().all(|node| !run(node, "CLUSTER SLOTS").contains('?'))
    });
    // One lock is on the seed, and one on a node from its slot map.
    let url = CLUSTER_URL.replace("@db", &format!("@{}", pods[0].fqdn()));
    let jobs = [0, 1].map(|node| holder(&app, &url, &cluster.name_at(node, "lock:")["lock:".len()..]));
    net.dns().answer_all(Answer::Silence);
    for node in &cluster.nodes {
        assert_ne!(run(node, "CLIENT KILL USER locks"), "0");
    }
    jobs.iter().for_each(assert_is_renewed);
}

#[test]
#[ignore = "takes minutes: scripts/test clusters"]
fn waiter_follows_its_seed_to_a_rebuilt_cluster() {
    let Some(net) = Network::isolated() else { return };
    let (before, after, app) = (net.hosts("old", 3), net.hosts("new", 3), net.host("app"));
    let (old, new) = (cluster_on(&before), cluster_on(&after));
    net.dns().set("db", &addresses(&before));
    let (job, waiter) = (holder(&app, CLUSTER_URL, "a"), Job::start(&app, CLUSTER_URL, &["a"]));
    eventually("the waiter is queued", || !run(&old.nodes[old.home("lock:a")], "KEYS *queue*").is_empty());
    before.iter().for_each(Host::power_off);
    net.dns().set("db", &addresses(&after));
    waiter.wait_until_working();
    assert_eq!(run(&new.nodes[new.home("lock:a")], "EXISTS lock:a"), "1");
    assert_ne!(job.wait(PATIENCE), 0);
}
