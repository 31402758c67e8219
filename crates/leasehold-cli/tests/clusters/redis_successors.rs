//! A Redis master that is replaced while it still accepts writes, and a set-up that only looks like that. The URLs have no
//! options.

use std::time::Duration;

use leasehold::admin::DEFAULT_TTL;
use leasehold_chaos::cluster::Cluster;
use leasehold_chaos::network::{Host, Network};
use leasehold_chaos::servers::RedisServer;
use leasehold_chaos::{WAIT_TIMEOUT, eventually, within};

use crate::jobs::{Job, leasehold, overlap};

const URL: &str = "redis://db";
const PATIENCE: Duration = WAIT_TIMEOUT.saturating_mul(3);
/// By then, a server that gets no renewals has freed a lock with the default TTL, and a waiter has taken it.
const LAPSE: Duration = DEFAULT_TTL.saturating_add(Duration::from_secs(5));

fn holder(host: &Host, url: &str, arguments: &[&str]) -> Job {
    let job = Job::start(host, url, arguments);
    job.wait_until_working();
    job
}

fn waiter(host: &Host, url: &str, name: &str) -> Job {
    Job::start(host, url, &["-w", "5m", name])
}

/// Checks that the job works for this much longer, and calls `meanwhile` again and again.
#[track_caller]
fn work_for(job: &Job, span: Duration, mut meanwhile: impl FnMut()) {
    let end = job.worked().unwrap().end + span;
    within(PATIENCE, "the job goes on", || {
        meanwhile();
        !job.is_working() || job.worked().unwrap().end > end
    });
    assert!(job.is_working());
}

/// Checks that the holder has kept its lock, and that the rival gets it only afterwards.
#[track_caller]
fn assert_hands_over(holder: &Job, rival: &Job) {
    assert_eq!(overlap(holder, rival), Duration::ZERO, "two holders");
    assert_eq!(holder.finish(), 0);
    rival.wait_until_working();
    assert_eq!(overlap(holder, rival), Duration::ZERO, "two holders");
}

fn info(server: &RedisServer, field: &str) -> String {
    let info = server.cli(&["INFO"]);
    let value = info.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
    value.unwrap_or_else(|| panic!("no {field} in {info}")).into()
}

/// A master behind the name `db`, its replica, and a host each for the running jobs and for their rivals.
struct Lab {
    old: RedisServer,
    new: RedisServer,
    near: Host,
    far: Host,
    net: Network,
}

impl Lab {
    fn start() -> Option<Self> {
        let net = Network::isolated()?;
        let [old, new] = ["old", "new"].map(|name| RedisServer::builder().on(&net.host(name)).start());
        let lab = Self { old, new, near: net.host("near"), far: net.host("far"), net };
        lab.demote();
        eventually("the replica is online", || lab.old.cli(&["INFO"]).contains("state=online"));
        lab.point("db", &lab.old);
        Some(lab)
    }

    fn point(&self, name: &str, server: &RedisServer) {
        self.net.dns().set(name, &[server.host().ip()]);
    }

    fn promote(&self) {
        assert_eq!(self.new.cli(&["REPLICAOF", "NO", "ONE"]), "OK");
    }

    fn demote(&self) {
        assert_eq!(self.new.cli(&["REPLICAOF", &self.old.host().ip().to_string(), "6379"]), "OK");
        eventually("the replica has caught up", || info(&self.new, "master_link_status") == "up");
    }

    /// Starts a job, and waits until the replica has its lock.
    fn hold(&self, name: &str, ttl: &str) -> Job {
        let job = holder(&self.near, URL, &["--ttl", ttl, name]);
        eventually("the replica has the lock", || self.new.cli(&["EXISTS", name]) == "1");
        job
    }

    /// Returns the message if a new command does not get a free lock.
    fn try_new_command(&self) -> Result<(), String> {
        let output = leasehold(&self.far, URL).args(["run", "-n", "free", "--", "true"]).output().unwrap();
        if output.status.success() { Ok(()) } else { Err(String::from_utf8(output.stderr).unwrap()) }
    }

    /// Watches until the promoted replica would have freed the locks of holders that had stayed with the old master.
    fn assert_one_holder_each(&self, holders: &[Job], rivals: &[Job]) {
        let pairs = || holders.iter().zip(rivals);
        work_for(&holders[0], LAPSE, || {
            pairs().for_each(|(job, rival)| assert_eq!(overlap(job, rival), Duration::ZERO, "two holders"));
        });
        assert_eq!(self.old.cli(&["SET", "writable", "still"]), "OK");
        for (job, rival) in pairs() {
            assert_hands_over(job, rival);
            assert!(job.token() < rival.token());
        }
    }
}

#[test]
#[ignore = "takes minutes: scripts/test clusters"]
fn holders_follow_their_name_to_a_promoted_replica() {
    let Some(lab) = Lab::start() else { return };
    let holders = [lab.hold("short", "30s"), lab.hold("long", "10m")];
    lab.promote();
    lab.point("db", &lab.new);
    let rivals = ["short", "long"].map(|name| waiter(&lab.far, URL, name));
    lab.assert_one_holder_each(&holders, &rivals);
}

#[test]
#[ignore = "takes minutes: scripts/test clusters"]
fn holders_follow_their_name_to_a_replica_that_was_cut_off() {
    let Some(lab) = Lab::start() else { return };
    let older = lab.hold("older", "30s");
    let _partition = lab.net.cut([lab.old.host()], [lab.new.host()]);
    let newer = holder(&lab.near, URL, &["newer"]);
    eventually("the replica has been silent for 4 s", || {
        info(&lab.old, "slave0").rsplit_once("lag=").unwrap().1.parse::<u32>().unwrap() >= 4
    });
    assert_eq!(lab.new.cli(&["EXISTS", "newer"]), "0");
    lab.promote();
    lab.point("db", &lab.new);
    let rivals = ["older", "newer"].map(|name| waiter(&lab.far, URL, name));
    lab.assert_one_holder_each(&[older, newer], &rivals);
}

#[test]
#[ignore = "takes minutes: scripts/test clusters"]
fn holders_follow_a_name_that_moves_later_than_that_of_their_rivals() {
    let Some(lab) = Lab::start() else { return };
    let holders = [lab.hold("short", "30s"), lab.hold("long", "10m")];
    lab.promote();
    lab.point("early", &lab.new);
    let rivals = ["short", "long"].map(|name| waiter(&lab.far, "redis://early", name));
    // Long enough for a scout to be led to the old master.
    work_for(&holders[0], Duration::from_secs(4), || ());
    lab.point("db", &lab.new);
    lab.assert_one_holder_each(&holders, &rivals);
}

#[test]
#[ignore = "takes minutes: scripts/test clusters"]
fn switch_that_is_called_off_refuses_new_clients_until_the_replica_is_demoted() {
    let Some(lab) = Lab::start() else { return };
    let older = lab.hold("older", "30s");
    lab.promote();
    lab.point("db", &lab.new);
    let newer = holder(&lab.near, URL, &["newer"]);
    work_for(&older, LAPSE, || ());
    assert_eq!(lab.old.cli(&["EXISTS", "newer"]), "0");

    lab.point("db", &lab.old);
    let (holders, rivals) = ([older, newer], ["older", "newer"].map(|name| waiter(&lab.far, URL, name)));
    work_for(&holders[0], Duration::from_secs(15), || ());
    for (job, rival) in holders.iter().zip(&rivals) {
        assert_eq!(overlap(job, rival), Duration::ZERO, "two holders");
        assert!(job.is_working());
    }
    let (message, id) = (lab.try_new_command().unwrap_err(), info(&lab.old, "master_replid"));
    assert_eq!(info(&lab.new, "master_replid2"), id);
    for part in [&id, "stop or demote", "master_replid2"] {
        assert!(message.contains(part), "{message}");
    }

    // The demotion discards the locks that are held there, so their rivals must go first. The holders stay, because
    // without them the refusal would end by itself.
    drop(rivals);
    lab.demote();
    within(PATIENCE, "a new command gets in", || lab.try_new_command().is_ok());
}

#[test]
#[ignore = "takes minutes: scripts/test clusters"]
fn locks_go_on_while_the_replica_is_down() {
    let Some(lab) = Lab::start() else { return };
    let holders = ["a", "b", "c", "d", "e", "f"].map(|name| lab.hold(name, "30s"));
    let rival = waiter(&lab.far, URL, "a");
    within(PATIENCE, "the rival waits", || rival.stderr().contains("held by"));
    lab.new.host().power_off();

    let dials = || info(&lab.old, "total_connections_received").parse::<u64>().unwrap();
    let now = || holders[0].worked().unwrap().end;
    let (began, before) = (now(), dials());
    work_for(&holders[0], LAPSE, || ());
    // The question itself takes one connection.
    let (scouts, seconds) = (dials() - before - 1, now().saturating_sub(began).as_secs());
    assert!((1..=seconds + 2).contains(&scouts), "{scouts} connections in {seconds} s");

    work_for(&holders[0], Duration::from_secs(5), || lab.try_new_command().unwrap());
    assert_hands_over(&holders[0], &rival);
    assert_eq!(holders.map(|job| job.finish()), [0; 6]);
}

/// For each connection from `client`, how many bytes the server has not read yet.
fn unread_bytes(server: &RedisServer, client: &Host) -> Vec<u64> {
    let filter = ["-Htn", "state", "established", "dst", &client.ip().to_string()];
    let listed =
        String::from_utf8(server.host().command("ss").args(filter).output().unwrap().stdout).unwrap();
    listed.lines().map(|line| line.split_whitespace().next().unwrap().parse().unwrap()).collect()
}

#[test]
#[ignore = "takes minutes: scripts/test clusters"]
fn cluster_master_that_resumes_after_its_replacement_grants_no_held_lock() {
    let Some(net) = Network::isolated() else { return };
    let (near, far) = (net.host("near"), net.host("far"));
    let cluster = Cluster::start_on(&net.hosts("redis", 6), &["--cluster-node-timeout", "5000"]);
    let (old, new) = (&cluster.nodes[0], &cluster.nodes[3]);
    let url = format!("redis+cluster://{}", cluster.nodes[1].host().fqdn());
    let (gate, contested) = (cluster.name_at(1, "a"), cluster.name_at(0, "b"));

    // A set claims all its names, and then waits for the first. Meanwhile its connection to the old master is idle.
    let gatekeeper = holder(&far, &url, &[&gate]);
    let rival = Job::start(&near, &url, &["-w", "5m", &gate, "--and", &contested]);
    within(PATIENCE, "the rival waits at the gate", || {
        !cluster.nodes[1].cli(&["KEYS", "*queue*"]).is_empty()
    });
    eventually("it has released its other lock", || old.cli(&["EXISTS", &contested]) == "0");
    let offset = |node| info(node, "master_repl_offset").parse::<u64>().unwrap();
    let released = offset(old);
    eventually("the replica has seen that", || offset(new) >= released);
    assert!(!unread_bytes(old, &near).is_empty(), "the rival has no connection to the old master");

    old.pause();
    within(PATIENCE, "the failover", || info(new, "role") == "master");
    let job = holder(&far, &url, &["-w", "3m", &contested]);
    assert_eq!(gatekeeper.finish(), 0);
    let is_queued = || !new.cli(&["KEYS", "*queue*"]).is_empty();
    // On a slow machine, the rival may have refreshed its slot map by now.
    eventually("the rival asks", || unread_bytes(old, &near).iter().any(|bytes| *bytes > 0) || is_queued());
    println!("unread at the old master: {:?}", unread_bytes(old, &near));
    // The rule does not cover a claim within milliseconds of the resumption.
    work_for(&job, Duration::from_millis(300), || ());
    old.resume();

    // A run that gets the lock from the old master starts its work, or exits because it has already lost the lock again.
    let is_waiting = || !rival.has_started() && rival.exit_code().is_none();
    within(PATIENCE, "the rival has its answer", || !is_waiting() || is_queued());
    assert!(is_waiting(), "the rival no longer waits for the held lock");
    assert_hands_over(&job, &rival);
}
