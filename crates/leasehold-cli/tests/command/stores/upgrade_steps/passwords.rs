//! Changing the admin's password on Redis.

use std::fs;
use std::time::Duration;

use leasehold_chaos::cluster::Cluster;
use leasehold_chaos::resp::Client;
use leasehold_chaos::sentinel::{Deployment, MASTER};
use leasehold_chaos::servers::{Builder, RedisServer};
use leasehold_chaos::within;
use tempfile::TempDir;

use super::{
    OLD_WATCH, await_link, beside_a_holder_and_a_waiter, fail_over_cluster, run_on, section, spans,
    two_masters,
};
use crate::common::{TestEnv, eventually, json_lines};
use crate::manual::steps::{Procedure, steps};
use crate::stores::permissions::SENTINEL_LOGIN;
use crate::stores::servers::assert_has;

/// A sentinel polls the servers every ten seconds, and waits for about as long before it demotes one.
pub(super) const ROLE_CHANGE: Duration = Duration::from_secs(90);

const PAGE: &str = "docs/reference/stores/redis-admin.md";

const CHANGE: Procedure = &[
    ("hide-events", &["every sentinel", "`ACL SETUSER watch "]),
    ("add-password", &["every server", "`ACL SETUSER default >NEW`", "`ACL SETUSER NAME >NEW`"]),
    ("masterauth", &["every server", "`CONFIG SET masterauth NEW`"]),
    ("auth-pass", &["every sentinel", "`SENTINEL SET "]),
    ("applications", &["`default`"]),
    (
        "check-links",
        &["`CONFIG GET masterauth`", "`master_link_status:up`", "`auth-pass`", "`leasehold doctor`"],
    ),
    (
        "remove-password",
        &[
            "every server",
            "`CONFIG SET requirepass NEW`",
            "`CLIENT KILL USER default`",
            "`ACL SETUSER NAME <OLD`",
            "`CLIENT KILL USER NAME`",
        ],
    ),
    ("save", &["every server", "`CONFIG REWRITE`", "`aclfile`", "`ACL SAVE`"]),
    ("restart", &["replica"]),
];
const REPAIR: Procedure = &[
    ("count-masters", &["back up", "`ROLE`"]),
    ("keep-the-data", &["two masters", "replica", two_masters::LINK]),
    ("whole-procedure", &["whole", "#change-the-admins-password"]),
];

/// The manual's steps. Each is a numbered item of its own, and no item is left out.
fn change_steps() -> Vec<(&'static str, String)> {
    let text = section(PAGE, "Change the admin's password");
    let found = steps(PAGE, &text, CHANGE);
    let number = |line: &str| line.split_once(". ")?.0.parse::<usize>().ok();
    let numbers: Vec<_> = (1..=CHANGE.len()).collect();
    assert_eq!(text.lines().filter_map(number).collect::<Vec<_>>(), numbers, "the numbered items");
    assert_eq!(found.iter().filter_map(|step| number(&step.1)).collect::<Vec<_>>(), numbers, "the steps");
    found
}

/// The commands for Redis in a step.
pub(super) fn commands(step: &str) -> impl Iterator<Item = &str> {
    spans(step).filter(|span| {
        ["ACL ", "CONFIG ", "CLIENT ", "SENTINEL ", "REPLICAOF "].iter().any(|it| span.starts_with(it))
    })
}

#[test]
fn manual_has_the_steps_that_are_tested() {
    change_steps();
    steps(PAGE, &section(PAGE, "Repair an incomplete change"), REPAIR);
}

/// The passwords are the manual's placeholders, `OLD` and `NEW`.
pub(super) fn server(settings: &str) -> Builder {
    let conf = format!("requirepass OLD\nmasterauth OLD\nrepl-ping-replica-period 1\n{settings}\n");
    RedisServer::builder().file(conf).client_password("OLD")
}

/// A master, a replica and sentinels that start no failover, however slow the machine is.
pub(super) fn deployment([master, replica]: [Builder; 2], sentinels: usize, settings: &str) -> Deployment {
    let master = master.start();
    let conf = format!(
        "sentinel monitor {MASTER} 127.0.0.1 {} {}\nsentinel auth-pass {MASTER} OLD\n\
         sentinel down-after-milliseconds {MASTER} 60000\nsentinel failover-timeout {MASTER} 3000\n\
         user {OLD_WATCH}\n{settings}\n",
        master.port(),
        sentinels / 2 + 1
    );
    let replica = replica.replica_of(master.port()).start();
    await_link(&replica);
    let sentinels = (0..sentinels).map(|_| RedisServer::builder().sentinel(conf.clone()).start()).collect();
    let site = Deployment { servers: vec![master, replica], sentinels };
    site.settle();
    site
}

pub(super) fn detect_failures_quickly(site: &Deployment) {
    run_on(&site.sentinels, &format!("SENTINEL SET {MASTER} down-after-milliseconds 1500"));
}

/// The sentinels start no further failover, however slow the machine is.
pub(super) fn detect_failures_slowly(site: &Deployment) {
    run_on(&site.sentinels, &format!("SENTINEL SET {MASTER} down-after-milliseconds 60000"));
}

fn is_master(server: &RedisServer) -> bool {
    server.ask(&["INFO", "replication"]).contains("role:master")
}

pub(super) fn masters(servers: &[RedisServer]) -> usize {
    servers.iter().filter(|server| is_master(server)).count()
}

/// What 0.1.9 first advised. It leaves out the sentinels, and saves nothing.
pub(super) fn change_only_the_running_servers(site: &mut Deployment) {
    run_on(&site.servers, "CONFIG SET masterauth NEW");
    run_on(&site.servers, "CONFIG SET requirepass NEW");
    site.servers.iter_mut().for_each(|server| server.set_client_password("NEW"));
    run_on(&site.servers, "CLIENT KILL USER default");
}

/// Kills the master. The sentinels must replace it by themselves.
pub(super) fn fail_over(site: &mut Deployment) {
    site.settle();
    let old = site.master();
    site.servers[old].kill9();
    detect_failures_quickly(site);
    site.promoted(old);
}

/// An application that logs in as `default`, with the password in a file. `url` ends with `?` or `&`.
fn application(url: &str) -> TestEnv {
    let env = TestEnv::with_store(format!("{url}prefix=lock:&timeout=20s&password_file=password"));
    fs::write(env.path("password"), "OLD").unwrap();
    env
}

/// What `doctor` says about each sentinel.
fn sentinel_findings(env: &TestEnv) -> Vec<serde_json::Value> {
    let mut findings = json_lines(&env.run(["doctor", "--json"]).stdout);
    findings.retain(|finding| finding["check"].as_str().unwrap().starts_with("sentinel "));
    findings
}

/// Follows the manual's steps.
struct Admin<'a> {
    env: &'a TestEnv,
    servers: &'a mut [RedisServer],
    sentinels: &'a [RedisServer],
    /// The users of `masteruser` and `auth-user`. Servers with such users have an ACL file.
    users: &'a [&'a str],
}

impl Admin<'_> {
    fn change_the_password(&mut self) {
        let mut old_sessions: Vec<_> = self.servers.iter().map(RedisServer::connect).collect();
        for (name, step) in change_steps() {
            self.follow(name, &step);
        }
        assert!(old_sessions.iter_mut().all(|session| session.call(&["PING"]).is_err()));
        for server in &*self.servers {
            for user in [&["default"], self.users].concat() {
                let reply = Client::connect(server.address()).unwrap().call(&["AUTH", user, "OLD"]).unwrap();
                assert_has(&reply, "WRONGPASS");
            }
        }
        for sentinel in self.sentinels {
            let mut watch = sentinel.connect();
            assert_eq!(watch.call(&["AUTH", "watch", "pw"]).unwrap().to_string(), "OK");
            assert_has(&watch.call(&["SUBSCRIBE", "+set"]).unwrap(), "NOPERM");
        }
    }

    fn follow(&mut self, name: &str, step: &str) {
        match name {
            "hide-events" | "auth-pass" => commands(step).for_each(|command| run_on(self.sentinels, command)),
            "add-password" | "masterauth" | "remove-password" | "save" => {
                commands(step).for_each(|command| self.run_on_servers(command));
            }
            "applications" => fs::write(self.env.path("password"), "NEW").unwrap(),
            "check-links" => self.check_links(),
            "restart" => {
                let replica = self.servers.iter().rposition(|server| !is_master(server)).unwrap_or(0);
                self.servers[replica].stop();
                self.servers[replica].restart();
                self.check_links();
            }
            _ => panic!("the test does not know this step: {step}"),
        }
    }

    fn run_on_servers(&mut self, command: &str) {
        if command.contains("NAME") {
            for user in self.users {
                run_on(self.servers, &command.replace("NAME", user));
            }
        } else if command != "ACL SAVE" || !self.users.is_empty() {
            run_on(self.servers, command);
        }
        if command.ends_with("default >NEW") || command.ends_with("requirepass NEW") {
            self.servers.iter_mut().for_each(|server| server.set_client_password("NEW"));
        }
    }

    fn check_links(&self) {
        if !self.sentinels.is_empty() {
            within(ROLE_CHANGE, "the group has one master", || masters(self.servers) == 1);
        }
        for server in &*self.servers {
            assert_eq!(server.cli(&["CONFIG", "GET", "masterauth"]), "masterauth\nNEW");
            await_link(server);
        }
        for sentinel in self.sentinels {
            let conf = fs::read_to_string(sentinel.folder().join("sentinel.conf")).unwrap();
            assert_has(&conf.replace('"', ""), &format!("auth-pass {MASTER} NEW"));
        }
        eventually("doctor is content with every sentinel", || {
            let findings = sentinel_findings(self.env);
            findings.iter().filter(|finding| finding["severity"] == "good").count() == self.sentinels.len()
        });
    }
}

/// The last step of [`REPAIR`].
pub(super) fn follow_the_whole_procedure(env: &TestEnv, site: &mut Deployment) {
    Admin { env, servers: &mut site.servers, sentinels: &site.sentinels, users: &[] }.change_the_password();
}

#[test]
#[ignore = "needs redis, extra-time"]
fn on_one_server() {
    let mut servers = [server("appendonly yes\nappendfsync always").start()];
    let env = application(&(servers[0].url() + "?"));
    beside_a_holder_and_a_waiter(&env, || {
        Admin { env: &env, servers: &mut servers, sentinels: &[], users: &[] }.change_the_password();
    });
}

fn change_and_fail_over(mut site: Deployment, users: &[&str]) {
    let env = application(&format!("{}?{SENTINEL_LOGIN}&", site.url()));
    beside_a_holder_and_a_waiter(&env, || {
        Admin { env: &env, servers: &mut site.servers, sentinels: &site.sentinels, users }
            .change_the_password();
        fail_over(&mut site);
    });
}

#[test]
#[ignore = "needs redis"]
fn on_sentinel() {
    change_and_fail_over(deployment([server(""), server("")], 3, ""), &[]);
}

#[test]
#[ignore = "needs redis, extra-time"]
fn on_sentinel_with_other_users_in_an_acl_file() {
    let folder = TempDir::new().unwrap();
    let rules = ["default", "replica", "sentinel"].map(|user| format!("user {user} on >OLD ~* &* +@all\n"));
    let servers = ["first.acl", "second.acl"].map(|name| {
        let file = folder.path().join(name);
        fs::write(&file, rules.concat()).unwrap();
        server(&format!("masteruser replica\naclfile \"{}\"", file.display()))
    });
    let site = deployment(servers, 3, &format!("sentinel auth-user {MASTER} sentinel"));
    change_and_fail_over(site, &["replica", "sentinel"]);
}

#[test]
#[ignore = "needs redis, extra-time"]
fn on_a_cluster() {
    let mut cluster = Cluster::of(&server("")).without_failover();
    let env = application(&(cluster.url() + "?"));
    beside_a_holder_and_a_waiter(&env, || {
        Admin { env: &env, servers: &mut cluster.nodes, sentinels: &[], users: &[] }.change_the_password();
        // The restarted node has its short timeout again.
        run_on(&cluster.nodes, "CONFIG SET cluster-node-timeout 60000");
        fail_over_cluster(&cluster);
    });
}

#[test]
#[ignore = "needs redis"]
fn doctor_finds_a_sentinel_that_was_left_out() {
    let mut site = deployment([server(""), server("")], 1, "");
    let env = application(&(site.url() + "?"));
    change_only_the_running_servers(&mut site);
    fs::write(env.path("password"), "NEW").unwrap();
    detect_failures_quickly(&site);
    eventually("the sentinel is locked out", || {
        let is_down = |what| site.sentinels[0].cli(&["SENTINEL", what, MASTER]).contains("s_down");
        is_down("MASTER") && is_down("REPLICAS")
    });
    let finding = &sentinel_findings(&env)[0];
    assert_eq!(finding["severity"], "warning", "{finding}");
    assert_has(&finding["meaning"], "auth-pass");
}
