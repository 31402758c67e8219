//! What an operator does with jobs in a month, on every store, with the manual's restricted users.
//!
//! One host runs, fails, declares, pauses and stops jobs, and is then lost. The servers restart under a running job.
//! Through all that, a user who only reads must see the same list, and no finished work may run again.

mod others;
mod redis;

use leasehold_chaos::on_every_store;
use leasehold_chaos::site::Kind;
use rustix::process::Signal;

use self::others::{Consul, Etcd, Kubernetes, Postgres, Sqlite};
use self::redis::{Sentinel, Servers, Shards};
use crate::common::{Running, TestEnv, eventually, json_lines, text};
use crate::jobs::fleet::{HANG, quiet_line, states};
use crate::stores::permissions::{GRACE, PREFIX};
use crate::stores::servers::assert_has;

/// The jobs after the loss of the first host.
const JOBS: &str = "broken:failed crashed:failed runaway:failed purge:paused export:running \
                    migration:ok planned:ok report:ok";

/// The store's URL for each of its users.
struct Urls {
    first_host: String,
    second_host: String,
    reader: String,
}

impl Urls {
    fn new(writer: String, reader: String) -> Self {
        Self { first_host: writer.clone(), second_host: writer, reader }
    }
}

/// The servers of a store, with persistence.
trait Installation {
    /// The TTL of the job that runs through the restart.
    const TTL: &str = "30s";

    fn urls(&self) -> Urls;

    /// Stops the part of the store that runs on the first host.
    fn lose_first_host(&mut self) {}

    /// Takes the manual's steps for a restart or failover.
    fn restart(&mut self);

    /// Saves the test the wait for a grace period.
    fn end_grace(&self) {}

    /// Returns when every process reads a later time from the store than any has read before.
    fn await_later_time(&self) {}
}

struct Host {
    env: TestEnv,
    /// The options of a daily job.
    daily: String,
}

impl Host {
    fn pair(first_url: String, second_url: String) -> (Self, Self) {
        let daily = format!("--cron '{}' --time-zone UTC", quiet_line("*"));
        let host = |url| Self { env: TestEnv::with_store(url), daily: daily.clone() };
        (host(first_url), host(second_url))
    }

    /// Runs a job that would print `ran`, and checks the result.
    #[track_caller]
    fn run(&self, options: &str, code: i32, printed: &str) -> String {
        self.env.expect(&format!("$L run {options} -c 'echo ran; exit {code}'"), code, printed)
    }

    #[track_caller]
    fn run_daily(&self, name: &str, code: i32, printed: &str) -> String {
        self.run(&format!("{} {name}", self.daily), code, printed)
    }

    /// Starts a daily job that never ends.
    fn start(&self, name: &str, ttl: &str) -> Running {
        let run = format!("exec $L run {} --ttl {ttl} {name} -c '{HANG}'", self.daily);
        Running::start(self.env.script("bash", &run))
    }

    #[track_caller]
    fn stop(&self, name: &str, job: Running) {
        self.env.exits(0, ["jobs", "stop", name, "--reason", "wrong rows"]);
        assert_has(&job.exits(123), "wrong rows");
    }
}

const MIGRATION: &str = "--once-per 30days --slot v8 migration";
const PURGE: &str = "--record purge";

fn first_weeks(host: &Host) {
    host.run_daily("report", 0, "ran\n");
    host.run_daily("broken", 3, "ran\n");
    host.run(MIGRATION, 0, "ran\n");
    host.run(PURGE, 0, "ran\n");
    host.env.expect(&format!("$L jobs declare planned {} >/dev/null", host.daily), 0, "");
    let paused = host.env.exits(0, ["jobs", "pause", "purge", "--for", "20days", "--reason", "an audit"]);
    assert_eq!(text(&paused.stderr), "", "this store keeps a pause");
    host.stop("runaway", host.start("runaway", "30s"));
}

#[track_caller]
fn look(reader: &TestEnv) {
    assert_eq!(states(reader, 0, &["ls"]), JOBS);
    let check = reader.exits(1, ["jobs", "check"]);
    assert_eq!(text(&check.stderr), "", "the list is complete");
    for outcome in ["failed (exit 3)", "vanished", "(stopped)"] {
        assert_has(&text(&check.stdout), outcome);
    }
    let history = json_lines(&reader.exits(0, ["jobs", "history", "report", "--json"]).stdout);
    assert!(history.len() == 1 && history[0]["state"] == "succeeded", "{history:?}");
}

/// In a grace the crashed run might still reclaim its lock. The list must then say that it cannot tell.
fn look_during_any_grace(reader: &TestEnv) {
    let jobs = json_lines(&reader.exits(0, ["jobs", "ls", "--json"]).stdout);
    let crashed = jobs.iter().find(|job| job["name"] == "crashed").unwrap();
    if crashed["state"] != "failed" {
        assert!(reader.url().contains("grace") || reader.url().contains("redis"), "{crashed}");
        assert_has(&crashed["incomplete"], "grace period");
    }
}

fn nothing_runs_again(host: &Host) {
    host.run_daily("report", 0, "");
    host.run_daily("broken", 3, "");
    host.run_daily("--retry-failed runaway", 123, "");
    host.run(MIGRATION, 0, "");
    assert_has(&host.run(PURGE, 125, ""), "an audit");
}

fn repair(site: &impl Installation, host: &Host, reader: &TestEnv) {
    host.env.exits(0, ["jobs", "resume", "purge"]);
    site.await_later_time();
    host.run(PURGE, 0, "ran\n");
    host.run_daily("--retry-failed broken", 0, "ran\n");
    for name in ["crashed", "runaway", "export"] {
        host.env.exits(0, ["jobs", "forget", name]);
    }
    assert_eq!(states(reader, 0, &["ls"]), "broken:ok migration:ok planned:ok purge:ok report:ok");
    reader.exits(0, ["jobs", "check"]);
}

fn month<S: Installation>(mut site: S) {
    let urls = site.urls();
    let (first, second) = Host::pair(urls.first_host, urls.second_host);
    let reader = TestEnv::with_store(urls.reader);
    site.end_grace();

    first_weeks(&first);
    let export = second.start("export", S::TTL);

    let crashed = first.start("crashed", "10s");
    crashed.signal(Signal::KILL);
    crashed.finish();
    site.lose_first_host();
    eventually("the crashed run's lease ends", || !states(&reader, 0, &["ls"]).contains("crashed:running"));
    look(&reader);

    site.restart();
    look_during_any_grace(&reader);
    site.end_grace();
    // This waits for a default grace period.
    second.env.exits(0, ["run", "--wait=1m", "test", "--", "true"]);
    look(&reader);
    nothing_runs_again(&second);
    second.stop("export", export);
    repair(&site, &second, &reader);
}

fn month_on_redis(kind: Kind, options: &str) {
    match kind {
        Kind::Sentinel => month(Sentinel::start(options)),
        Kind::Cluster => month(Shards::start(options)),
        _ => month(Servers::start(kind, options)),
    }
}

on_every_store!(without_a_grace; gate sqlite redis; ignore "repeats other stores: scripts/test month");

fn without_a_grace(kind: Kind) {
    match kind {
        Kind::Sqlite => month(Sqlite(TestEnv::new())),
        Kind::Postgres => month(Postgres::start(String::new())),
        Kind::Etcd => month(Etcd::start()),
        Kind::Consul => month(Consul::start()),
        Kind::Kubernetes => month(Kubernetes::start()),
        _ => month_on_redis(kind, "prefix=lock:"),
    }
}

on_every_store! {
    with_a_grace; gate quorum postgres; ignore "repeats other stores: scripts/test month";
    except sqlite etcd consul kubernetes: "they have no grace period";
}

fn with_a_grace(kind: Kind) {
    match kind {
        Kind::Postgres => month(Postgres::start(format!("?grace={GRACE:?}"))),
        _ => month_on_redis(kind, &format!("{PREFIX}&grace={GRACE:?}")),
    }
}
