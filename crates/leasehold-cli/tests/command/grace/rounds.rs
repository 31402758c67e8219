//! The store loses the grants of running jobs, while rivals try to start.
//!
//! Every job also holds a file lock, so the kernel tells whether two of them overlap.

use std::io::{BufRead as _, BufReader};
use std::time::Duration;
use std::{fs, thread};

use leasehold::clock;
use leasehold_chaos::cluster::Cluster;
use leasehold_chaos::postgres::PostgresServer;
use leasehold_chaos::proxy::Proxy;
use leasehold_chaos::sentinel::{Deployment, MASTER};
use leasehold_chaos::servers::RedisServer;
use rustix::process::{Pid, Signal, kill_process};

use crate::common::{Running, TestEnv, eventually, read_until, state, text};

const TTL: Duration = Duration::from_secs(20);
const GRACE: &str = "?grace=20s";
const DEFAULT: &str = "";
const OFF: &str = "?grace=off";
const WAIT: &str = "--wait=150s";
/// The first job's runner is frozen until a rival has reached the new server. The second one retries freely.
const NAMES: [&str; 2] = ["frozen", "retrying"];
/// Runs until its input is closed.
pub(crate) const JOB: &str = r#"exec 9>"$LEASEHOLD_NAME"; flock 9; echo "$LEASEHOLD_TOKEN"; exec cat"#;
pub(crate) const RIVAL: &str = r#"flock -n "$LEASEHOLD_NAME" true || touch overlap; echo "$LEASEHOLD_TOKEN""#;
const SIDE_BY_SIDE: usize = 5;

/// Servers that will not remember any further grant.
trait Forgetful: Sized {
    /// Returns the store's URL too, which ends with `options`.
    fn prepare(options: &str) -> (Self, String);

    /// Kills the server, and returns when its successor serves, about `outage` later.
    fn crash(&mut self, outage: Duration);
}

#[expect(clippy::disallowed_methods, reason = "the length of the outage is an input of the test")]
fn stay_down(outage: Duration) {
    thread::sleep(outage);
}

impl Forgetful for RedisServer {
    fn prepare(options: &str) -> (Self, String) {
        let server = Self::start();
        server.end_grace(TTL);
        let url = server.url() + options;
        (server, url)
    }

    fn crash(&mut self, outage: Duration) {
        self.kill9();
        stay_down(outage);
        self.restart();
    }
}

struct StaleSnapshot(RedisServer);

impl Forgetful for StaleSnapshot {
    fn prepare(options: &str) -> (Self, String) {
        let (server, url) = RedisServer::prepare(options);
        assert_eq!(server.cli(&["SAVE"]), "OK");
        (Self(server), url)
    }

    fn crash(&mut self, outage: Duration) {
        self.0.crash(outage);
    }
}

/// An address that moves to a server which was started early: a lagging replica, or an empty one.
struct MovingAddress<const IS_REPLICA: bool> {
    old: RedisServer,
    new: RedisServer,
    address: Proxy,
}

impl<const IS_REPLICA: bool> Forgetful for MovingAddress<IS_REPLICA> {
    fn prepare(options: &str) -> (Self, String) {
        let (old, new) = (RedisServer::prepare(options).0, RedisServer::fresh());
        if IS_REPLICA {
            new.cli(&["REPLICAOF", "127.0.0.1", &old.port().to_string()]);
            eventually("the record is replicated", || new.cli(&["EXISTS", "leasehold:grace"]) == "1");
            assert_eq!(new.cli(&["CONFIG", "SET", "masterauth", "prevents-reconnecting"]), "OK");
            assert_eq!(old.cli(&["CLIENT", "KILL", "TYPE", "replica"]), "1");
        }
        let address = Proxy::start(old.port());
        let url = address.url() + options;
        (Self { old, new, address }, url)
    }

    fn crash(&mut self, outage: Duration) {
        self.old.kill9();
        stay_down(outage);
        assert_eq!(self.new.cli(&["REPLICAOF", "NO", "ONE"]), "OK");
        self.address.set_upstream(self.new.port());
    }
}

impl Forgetful for Deployment {
    fn prepare(options: &str) -> (Self, String) {
        let site = Self::start().without_failover();
        let master = &site.servers[site.master()];
        master.end_grace(TTL);
        for server in &site.servers {
            eventually("the record is replicated", || server.ask(&["EXISTS", "leasehold:grace"]) == "1");
            assert_eq!(server.cli(&["CONFIG", "SET", "masterauth", "prevents-reconnecting"]), "OK");
        }
        assert_eq!(master.cli(&["CLIENT", "KILL", "TYPE", "replica"]), "2");
        let url = site.url() + options;
        (site, url)
    }

    fn crash(&mut self, outage: Duration) {
        const ELECTION: Duration = Duration::from_secs(2);
        let old = self.master();
        self.servers[old].kill9();
        for replica in self.servers.iter().filter(|server| server.is_running()) {
            assert_eq!(replica.cli(&["CONFIG", "SET", "masterauth", ""]), "OK");
        }
        // A replica is only promoted if it was connected within ten times this span.
        let down_after = outage.saturating_sub(ELECTION).as_millis().max(3_000).to_string();
        for sentinel in &self.sentinels {
            sentinel.cli(&["SENTINEL", "SET", MASTER, "down-after-milliseconds", &down_after]);
        }
        self.promoted(old);
    }
}

impl Forgetful for Cluster {
    fn prepare(options: &str) -> (Self, String) {
        let site = Self::start().without_failover();
        let home = site.home("0");
        let (master, replica) = (&site.nodes[home], &site.nodes[home + 3]);
        site.end_grace(home, TTL);
        eventually("the record is replicated", || replica.cli(&["DBSIZE"]) == "1");
        assert_eq!(replica.cli(&["CONFIG", "SET", "masterauth", "prevents-reconnecting"]), "OK");
        assert_eq!(master.cli(&["CLIENT", "KILL", "TYPE", "replica"]), "1");
        let url = site.url() + "?prefix={0}" + &options.replace('?', "&");
        (site, url)
    }

    fn crash(&mut self, outage: Duration) {
        const ELECTION: Duration = Duration::from_secs(3);
        let home = self.home("0");
        self.nodes[home].kill9();
        let timeout = outage.saturating_sub(ELECTION).as_millis().max(3_000).to_string();
        for node in self.nodes.iter().filter(|node| node.is_running()) {
            assert_eq!(node.cli(&["CONFIG", "SET", "cluster-node-timeout", &timeout]), "OK");
        }
        eventually("the replica is promoted", || self.nodes[home + 3].cli(&["ROLE"]).starts_with("master"));
        self.wait_until_ok();
    }
}

/// The master comes back empty, too soon for a failover.
struct Restarting<S>(S);

impl Forgetful for Restarting<Deployment> {
    fn prepare(options: &str) -> (Self, String) {
        let (site, url) = Deployment::prepare(options);
        (Self(site), url)
    }

    fn crash(&mut self, outage: Duration) {
        let master = self.0.master();
        self.0.servers[master].crash(outage);
    }
}

impl Forgetful for Restarting<Cluster> {
    fn prepare(options: &str) -> (Self, String) {
        let (site, url) = Cluster::prepare(options);
        (Self(site), url)
    }

    fn crash(&mut self, outage: Duration) {
        let home = self.0.home("0");
        self.0.nodes[home].crash(outage);
        self.0.wait_until_ok();
    }
}

struct StaleStandby {
    primary: PostgresServer,
    standby: PostgresServer,
}

impl Forgetful for StaleStandby {
    fn prepare(options: &str) -> (Self, String) {
        let durable = PostgresServer::builder().setting("fsync", "on");
        let primary = durable.setting("wal_retrieve_retry_interval", "200ms").start();
        let env = TestEnv::with_store(primary.url() + options);
        if options == GRACE {
            let mut first = env.spawn(run("-n", "first", "true"));
            read_until(&mut first, "grace period");
            primary.sql("UPDATE leasehold.grace SET ends = 0, incarnation = leasehold.incarnation(txid_current()::text)");
            assert!(first.wait().unwrap().success());
        }
        env.exits(0, run(WAIT, "first", "true"));
        let mut standby = primary.standby();
        standby.stop();
        let hosts = format!("127.0.0.1:{},127.0.0.1:{}", primary.port(), standby.port());
        (Self { primary, standby }, format!("postgres://tester@{hosts}/postgres{options}"))
    }

    fn crash(&mut self, outage: Duration) {
        let back = clock::now().plus(outage);
        self.primary.kill9();
        self.standby.restart();
        stay_down(back.since(clock::now()));
        self.standby.promote();
    }
}

/// Stops a runner, but not its job, until it is dropped.
struct Frozen(Pid);

impl Frozen {
    fn new(job: &Running) -> Self {
        job.signal(Signal::STOP);
        eventually("the runner has stopped", || state(job.pid()) == Some('T'));
        Self(Pid::from_child(&job.child))
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        let _ = kill_process(self.0, Signal::CONT);
    }
}

fn run<'a>(flag: &'a str, name: &'a str, script: &'a str) -> [&'a str; 6] {
    ["run", "--ttl=20s", flag, name, "-c", script]
}

#[derive(Debug)]
struct Outcome {
    is_back_in_time: bool,
    has_overlap: bool,
    /// The messages of each job that did not end with exit 0 and its first token.
    casualties: Vec<String>,
}

fn round<S: Forgetful>(options: &str, outage: Duration) -> Outcome {
    let (mut site, url) = S::prepare(options);
    let env = TestEnv::with_store(url);
    let jobs =
        NAMES.map(|name| env.launch_with_stdin(run(&format!("--metrics-file={name}.prom"), name, JOB)));
    let mut waiters = NAMES.map(|name| env.spawn(run(WAIT, name, RIVAL)));
    for waiter in &mut waiters {
        read_until(waiter, "held by");
    }

    let (crashed, frozen) = (clock::now(), Frozen::new(&jobs[0]));
    site.crash(outage);
    let mut refused = None;
    eventually("a rival runs, or is refused by the new server", || {
        let mut rival = env.spawn(run("-n", NAMES[0], RIVAL));
        if BufReader::new(rival.stderr.as_mut().unwrap())
            .lines()
            .any(|it| it.unwrap().contains("grace period"))
        {
            refused = Some(rival);
            return true;
        }
        rival.wait().unwrap().success()
    });
    drop(frozen);
    let down_for = clock::now().since(crashed);

    // Once this has run, the grace is over, and only their reclaims protect the jobs.
    env.exits(0, run(WAIT, "free", "true"));
    if let Some(mut rival) = refused {
        rival.wait().unwrap();
    }
    let mut casualties = Vec::new();
    for ((name, mut job), waiter) in NAMES.into_iter().zip(jobs).zip(waiters) {
        let token: u64 = job.first_line.parse().unwrap();
        let is_kept = env.run(run("-n", name, RIVAL)).status.code() == Some(124)
            && env.show_lock(name)["holder"]["token"] == token;
        drop(job.child.stdin.take());
        let (code, _, errors) = job.finish();
        if is_kept && code == Some(0) {
            let metrics = fs::read_to_string(env.path(&format!("{name}.prom"))).unwrap();
            let is_counted =
                |line: &str| line.starts_with("leasehold_reclaims_total") && line.ends_with(" 1");
            assert!(metrics.lines().any(is_counted), "{metrics}");
        } else {
            casualties.push(format!("{name} ended with {code:?}: {errors}"));
        }
        let waiter = waiter.wait_with_output().unwrap();
        assert!(waiter.status.success(), "{waiter:?}");
        assert!(text(&waiter.stdout).trim().parse::<u64>().unwrap() > token, "{waiter:?}");
    }
    let outcome = Outcome {
        is_back_in_time: down_for <= TTL / 2,
        has_overlap: env.path("overlap").exists(),
        casualties,
    };
    println!("down for {down_for:.1?}: {outcome:?}");
    outcome
}

/// Repeats a round, with a shorter outage, until the store is back within half the TTL.
fn timely_round<S: Forgetful>(options: &str, outage: Duration) -> Outcome {
    (1..=3)
        .map(|attempt| round::<S>(options, outage / attempt))
        .inspect(|outcome| assert!(options == OFF || !outcome.has_overlap, "{outcome:#?}"))
        .find(|outcome| outcome.is_back_in_time)
        .expect("the store is back in time once")
}

/// The outages range from none to almost half the TTL. A further round with `grace=off` must find an overlap.
fn jobs_survive<S: Forgetful>(options: &str, rounds: u32) {
    thread::scope(|scope| {
        for first in (0..rounds).take(SIDE_BY_SIDE) {
            scope.spawn(move || {
                for number in (first..rounds).step_by(SIDE_BY_SIDE) {
                    let outcome = timely_round::<S>(options, TTL / 2 * number / rounds);
                    assert!(outcome.casualties.is_empty(), "{outcome:#?}");
                }
            });
        }
        let unprotected = timely_round::<S>(OFF, Duration::ZERO);
        assert!(unprotected.has_overlap && unprotected.casualties.len() == NAMES.len(), "{unprotected:#?}");
    });
}

#[test]
#[ignore = "needs redis"]
fn empty_restart() {
    jobs_survive::<RedisServer>(GRACE, 1);
}

#[test]
#[ignore = "needs redis"]
fn sentinel_failover() {
    jobs_survive::<Deployment>(GRACE, 1);
}

#[test]
#[ignore = "needs postgres"]
fn promotion_of_a_stale_standby() {
    jobs_survive::<StaleStandby>(GRACE, 1);
}

#[test]
#[ignore = "takes minutes: scripts/test grace"]
fn fifty_empty_restarts() {
    jobs_survive::<RedisServer>(GRACE, 50);
}

#[test]
#[ignore = "takes minutes: scripts/test grace"]
fn twenty_sentinel_failovers() {
    jobs_survive::<Deployment>(GRACE, 20);
}

#[test]
#[ignore = "takes minutes: scripts/test grace"]
fn twenty_promotions_of_a_stale_standby() {
    jobs_survive::<StaleStandby>(GRACE, 20);
}

#[test]
#[ignore = "takes minutes: scripts/test grace"]
fn twenty_cluster_failovers() {
    jobs_survive::<Cluster>(GRACE, 20);
}

mod by_default {
    use super::*;

    #[test]
    #[ignore = "needs redis"]
    fn empty_restart() {
        jobs_survive::<RedisServer>(DEFAULT, 1);
    }

    #[test]
    #[ignore = "needs redis"]
    fn restart_from_a_stale_snapshot() {
        jobs_survive::<StaleSnapshot>(DEFAULT, 1);
    }

    #[test]
    #[ignore = "needs redis"]
    fn move_to_an_empty_server() {
        jobs_survive::<MovingAddress<false>>(DEFAULT, 1);
    }

    #[test]
    #[ignore = "needs redis"]
    fn move_to_a_lagging_replica() {
        jobs_survive::<MovingAddress<true>>(DEFAULT, 1);
    }

    #[test]
    #[ignore = "needs redis"]
    fn sentinel_failover() {
        jobs_survive::<Deployment>(DEFAULT, 1);
    }

    #[test]
    #[ignore = "needs postgres"]
    fn promotion_of_a_stale_standby() {
        jobs_survive::<StaleStandby>(DEFAULT, 1);
    }

    #[test]
    #[ignore = "takes minutes: scripts/test grace"]
    fn twenty_empty_restarts() {
        jobs_survive::<RedisServer>(DEFAULT, 20);
    }

    #[test]
    #[ignore = "takes minutes: scripts/test grace"]
    fn five_empty_restarts_of_a_sentinel_master() {
        jobs_survive::<Restarting<Deployment>>(DEFAULT, 5);
    }

    #[test]
    #[ignore = "takes minutes: scripts/test grace"]
    fn five_empty_restarts_of_a_cluster_master() {
        jobs_survive::<Restarting<Cluster>>(DEFAULT, 5);
    }

    #[test]
    #[ignore = "takes minutes: scripts/test grace"]
    fn ten_moves_to_an_empty_server() {
        jobs_survive::<MovingAddress<false>>(DEFAULT, 10);
    }

    #[test]
    #[ignore = "takes minutes: scripts/test grace"]
    fn ten_sentinel_failovers() {
        jobs_survive::<Deployment>(DEFAULT, 10);
    }

    #[test]
    #[ignore = "takes minutes: scripts/test grace"]
    fn ten_cluster_failovers() {
        jobs_survive::<Cluster>(DEFAULT, 10);
    }

    #[test]
    #[ignore = "takes minutes: scripts/test grace"]
    fn ten_promotions_of_a_stale_standby() {
        jobs_survive::<StaleStandby>(DEFAULT, 10);
    }
}
