//! A Redis master that is cut off together with some clients, and set-ups that only look like that. The URLs have no options.

use std::time::Duration;

use leasehold_chaos::cluster::Cluster;
use leasehold_chaos::network::{Fault, Host, Network};
use leasehold_chaos::sentinel::{Deployment, Layout};
use leasehold_chaos::servers::RedisServer;
use leasehold_chaos::{WAIT_TIMEOUT, within};

use crate::jobs::{Job, leasehold, overlap};

const PATIENCE: Duration = WAIT_TIMEOUT.saturating_mul(3);
/// All locks are in one slot.
const FIRST: &str = "{b}first";
const NEWER: &str = "{b}newer";
const OLDER: &str = "{b}older";

/// The servers, and a client's host on each side.
struct Lab {
    net: Network,
    url: String,
    hosts: Vec<Host>,
    near: Host,
    far: Host,
}

impl Lab {
    fn new(net: Network, url: String, hosts: Vec<Host>) -> Self {
        Self { near: net.host("near"), far: net.host("far"), net, url, hosts }
    }

    /// Each host has a server and a sentinel, and the first has the master.
    fn sentinel(count: usize) -> Option<(Self, Deployment)> {
        let net = Network::isolated()?;
        let hosts = net.hosts("redis", count);
        let deployment = Layout::default().down_after_ms(5_000).start_on(&hosts);
        Some((Self::new(net, deployment.url(), hosts), deployment))
    }

    /// The first host has the locks' master, and the fourth its replica.
    fn cluster() -> Option<(Self, Cluster)> {
        let net = Network::isolated()?;
        let hosts = net.hosts("redis", 6);
        let cluster = Cluster::start_on(&hosts, &["--cluster-node-timeout", "5000"]);
        assert_eq!(cluster.home(OLDER), 0);
        Some((Self::new(net, cluster.url(), hosts), cluster))
    }

    fn hold(&self, name: &str, ttl: &str) -> Job {
        let job = Job::start(&self.near, &self.url, &["--ttl", ttl, name]);
        job.wait_until_working();
        job
    }

    fn show(&self, name: &str) -> serde_json::Value {
        let output = leasehold(&self.near, &self.url).args(["show", "--json", name]).output().unwrap();
        serde_json::from_slice(&output.stdout).unwrap_or_default()
    }

    /// Cuts off this many of the servers' hosts, together with the near client.
    fn cut(&self, count: usize) -> Fault {
        let (near, far) = self.hosts.split_at(count);
        self.net.cut(near.iter().chain([&self.near]), far.iter().chain([&self.far]))
    }

    /// One job is running when the partition begins, and another gets a lock that the replicas never see. Both must stop
    /// before their rivals start. Returns what they have printed.
    fn split(&self, count: usize, ttl: &str, during: impl FnOnce()) -> String {
        let (older, first) = (self.hold(OLDER, ttl), self.hold(FIRST, ttl));
        let newer = Job::start(&self.near, &self.url, &["--ttl", ttl, "-w", "3m", FIRST, "--and", NEWER]);
        // It takes both locks for an instant before it queues. A replica that missed only the release would keep that lease.
        within(PATIENCE, "the newer job waits", || self.show(FIRST)["waiters"] == 1);
        within(PATIENCE, "it has released its other lock", || self.show(NEWER)["held"] == false);
        let _partition = self.cut(count);
        // On a slow machine, the master may already refuse the newer job.
        first.finish();
        // A long lease outlasts the test.
        let contested =
            if ttl.ends_with('m') { vec![(NEWER, &newer)] } else { vec![(NEWER, &newer), (OLDER, &older)] };
        let rival = |name| Job::start(&self.far, &self.url, &["-w", "3m", name]);
        let rivals: Vec<_> = contested.iter().map(|(name, _)| rival(name)).collect();
        during();
        for ((_, job), rival) in contested.iter().zip(&rivals) {
            rival.wait_until_working();
            within(PATIENCE, "the isolated job stops", || !job.is_working());
            assert_eq!(overlap(job, rival), Duration::ZERO);
        }
        older.stderr() + &newer.stderr()
    }

    /// Checks that the running job outlives its lease, and that a new command gets a lock.
    #[track_caller]
    fn assert_works(&self, job: &Job, span: Duration) {
        work_for(job, span);
        let output =
            leasehold(&self.near, &self.url).args(["run", "-n", "new", "--", "true"]).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
}

#[track_caller]
fn work_for(job: &Job, span: Duration) {
    let end = job.worked().unwrap().end + span;
    within(PATIENCE, "the job goes on", || !job.is_working() || job.worked().unwrap().end > end);
    assert!(job.is_working());
}

const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

#[test]
#[ignore = "needs redis, namespaces"]
fn isolated_sentinel_master_leaves_one_holder_and_refuses_new_commands() {
    let Some((lab, _deployment)) = Lab::sentinel(3) else { return };
    let printed = lab.split(1, "15s", || {
        within(PATIENCE, "a new command is refused", || {
            let output =
                leasehold(&lab.near, &lab.url).args(["run", "-n", "new", "--", "true"]).output().unwrap();
            !output.status.success() && String::from_utf8(output.stderr).unwrap().contains("SENTINEL RESET")
        });
    });
    assert!(printed.contains("may have been replaced") && !printed.contains("no longer has it"), "{printed}");
}

#[test]
#[ignore = "takes minutes: scripts/test clusters"]
fn sentinel_master_that_keeps_a_replica_leaves_one_holder() {
    let Some((lab, _deployment)) = Lab::sentinel(5) else { return };
    lab.split(2, "30s", || ());
}

#[test]
#[ignore = "takes minutes: scripts/test clusters"]
fn restarting_sentinel_does_not_vouch_for_its_isolated_master() {
    let Some((lab, mut deployment)) = Lab::sentinel(3) else { return };
    lab.split(1, "30s", || {
        let (near, far) = deployment.sentinels.split_first_mut().unwrap();
        let old = format!("address={}:", near.host().ip());
        within(PATIENCE, "the failover", || {
            near.kill9();
            near.restart();
            !far[0].cli(&["INFO", "sentinel"]).contains(&old)
        });
    });
}

#[test]
#[ignore = "takes minutes: scripts/test clusters"]
fn isolated_cluster_master_leaves_one_holder() {
    let Some((lab, _cluster)) = Lab::cluster() else { return };
    let printed = lab.split(1, "30s", || ());
    assert!(printed.contains("may have been replaced"), "{printed}");
}

#[test]
#[ignore = "takes minutes: scripts/test clusters"]
fn isolated_cluster_master_leaves_one_holder_of_a_long_lease() {
    let Some((lab, _cluster)) = Lab::cluster() else { return };
    lab.split(1, "10m", || ());
}

/// The long lease is not due for a renewal during the partition.
fn heals_after_ten_seconds(lab: &Lab) {
    let jobs = [lab.hold(OLDER, "30s"), lab.hold(NEWER, "10m")];
    work_for(&jobs[1], secs(8));
    let partition = lab.cut(1);
    work_for(&jobs[0], secs(10));
    partition.heal();
    lab.assert_works(&jobs[0], secs(30));
    assert_eq!(jobs.map(|job| job.finish()), [0, 0]);
}

#[test]
#[ignore = "takes minutes: scripts/test clusters"]
fn replicated_locks_survive_a_short_partition_on_sentinel() {
    let Some((lab, _deployment)) = Lab::sentinel(3) else { return };
    heals_after_ten_seconds(&lab);
}

#[test]
#[ignore = "takes minutes: scripts/test clusters"]
fn replicated_locks_survive_a_short_partition_on_a_cluster() {
    let Some((lab, _cluster)) = Lab::cluster() else { return };
    heals_after_ten_seconds(&lab);
}

#[test]
#[ignore = "needs redis, namespaces"]
fn locks_work_while_a_host_with_a_replica_and_a_sentinel_is_off() {
    let Some((lab, _deployment)) = Lab::sentinel(3) else { return };
    let job = lab.hold(OLDER, "15s");
    lab.hosts[2].power_off();
    lab.assert_works(&job, secs(20));
}

#[test]
#[ignore = "takes minutes: scripts/test clusters"]
fn locks_work_without_any_replica() {
    let Some((lab, mut deployment)) = Lab::sentinel(3) else { return };
    let job = lab.hold(OLDER, "30s");
    deployment.servers[1..].iter_mut().for_each(RedisServer::kill9);
    lab.assert_works(&job, secs(35));
}

#[test]
#[ignore = "takes minutes: scripts/test clusters"]
fn holder_goes_on_when_a_replica_and_then_all_sentinels_stop() {
    let Some((lab, mut deployment)) = Lab::sentinel(3) else { return };
    let job = lab.hold(OLDER, "30s");
    deployment.servers[2].kill9();
    work_for(&job, secs(10));
    deployment.sentinels.iter_mut().for_each(RedisServer::kill9);
    work_for(&job, secs(35));
}

#[test]
#[ignore = "takes minutes: scripts/test clusters"]
fn locks_work_for_a_client_that_reaches_one_sentinel_while_a_replica_is_down() {
    let Some((lab, mut deployment)) = Lab::sentinel(3) else { return };
    let _firewall = lab.net.cut([&lab.near], &lab.hosts[1..]);
    let job = lab.hold(OLDER, "30s");
    deployment.servers[2].kill9();
    lab.assert_works(&job, secs(35));
}

#[test]
#[ignore = "takes minutes: scripts/test clusters"]
fn holder_goes_on_without_its_replica_while_another_shard_fails_over() {
    let Some((lab, _cluster)) = Lab::cluster() else { return };
    let job = lab.hold(OLDER, "30s");
    lab.hosts[3].power_off();
    work_for(&job, secs(10));
    lab.hosts[1].power_off();
    work_for(&job, secs(35));
}

#[test]
#[ignore = "needs redis, namespaces"]
fn holder_that_is_cut_off_from_a_single_server_or_a_ring_stops_before_its_rival_starts() {
    let Some(net) = Network::isolated() else { return };
    let (hosts, near, far) = (net.hosts("redis", 2), net.host("near"), net.host("far"));
    let servers: Vec<_> = hosts.iter().map(|host| RedisServer::builder().on(host).start()).collect();
    let urls = [servers[0].url(), format!("ring:?node={}&node={}", servers[0].url(), servers[1].url())];
    let locks = [(&urls[0], "single"), (&urls[1], "ring")];
    let holders = locks.map(|(url, name)| Job::start(&near, url, &["--ttl=15s", name]));
    holders.iter().for_each(Job::wait_until_working);
    let _partition = net.cut([&near], &hosts);
    let rivals = locks.map(|(url, name)| Job::start(&far, url, &["-w", "3m", name]));
    for (holder, rival) in holders.iter().zip(&rivals) {
        rival.wait_until_working();
        assert_eq!(holder.wait(PATIENCE), 123);
        assert_eq!(overlap(holder, rival), Duration::ZERO);
    }
}
