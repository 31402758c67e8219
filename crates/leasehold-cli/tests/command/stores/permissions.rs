//! The manual's Redis users, as it prints them, on each kind of Redis. `scripts/test servers` runs this on every version.

use std::time::Duration;

use leasehold_chaos::resp::Reply;
use leasehold_chaos::sentinel::{Layout, url_via};
use leasehold_chaos::servers::RedisServer;

use super::readers::reader_cannot_end_a_break;
use super::servers::assert_has;
use crate::common::{Running, TestEnv, eventually, json_lines, text};
use crate::jobs::fleet::states;
use crate::manual::book;

pub(crate) const GRACE: Duration = Duration::from_secs(30);
/// It matches the rules as they are printed, and has the hash tag that a cluster's grace needs.
pub(crate) const PREFIX: &str = "prefix=lock:{0}";
pub(crate) const SENTINEL_LOGIN: &str = "sentinel_user=watch&sentinel_password=pw";

/// The rule on a page of the reference, without `ACL SETUSER`, and with the password `pw`.
pub(crate) fn rule(page: &str) -> String {
    let page = book::read(&format!("docs/reference/{page}"));
    page.lines().find_map(|line| line.strip_prefix("ACL SETUSER ")).unwrap().replace("PASSWORD", "pw")
}

/// The rule for a single server, with a permission that its page says to add.
pub(crate) fn rule_adding(permission: &str) -> String {
    assert_has(&book::read("docs/reference/stores/redis.md"), &format!("| add `{permission}`"));
    format!("{} {permission}", rule("stores/redis.md"))
}

/// Logs in at every server of a URL.
pub(crate) fn as_user(url: &str, user: &str) -> String {
    url.replace("://", &format!("://{user}:pw@"))
}

pub(super) fn add_user(server: &RedisServer, rule: &str) {
    let command: Vec<_> = ["ACL", "SETUSER"].into_iter().chain(rule.split(' ')).collect();
    assert_eq!(server.cli(&command), "OK", "{rule}");
}

/// The reader sees the same as the user who writes.
fn both_users_work(url: &str) {
    let [writer, reader] = ["locks", "reader"].map(|user| TestEnv::with_store(as_user(url, user)));
    let findings = json_lines(&writer.exits(0, ["doctor", "--json"]).stdout);
    let mut rights = findings.iter().filter(|it| it["check"].as_str().unwrap().starts_with("rights"));
    assert!(rights.all(|it| it["severity"] == "good"), "{findings:#?}");
    let advises_an_admin = |check: &str| {
        findings.iter().any(|it| it["check"] == check && it.to_string().contains("once as an admin"))
    };
    assert_eq!(advises_an_admin("min-replicas-to-write"), url.contains("+sentinel"), "{findings:#?}");
    assert_eq!(advises_an_admin("cluster-node-timeout"), url.contains("+cluster"), "{findings:#?}");

    writer.exits(3, ["run", "--record", "broken", "-c", "exit 3"]);
    let running = writer.start(&["--record"], "echo up; exec sleep 300");
    let waiter = writer.spawn(["hold", "x"]);
    let member = writer.hold(&["pool", "--shared"]);
    reader.await_waiters(1);
    eventually("both locks are listed", || json_lines(&reader.exits(0, ["ls", "--json"]).stdout).len() == 2);
    for listing in [&["ls"][..], &["ls", "--scan"]] {
        assert_eq!(states(&reader, 0, listing), "broken:failed x:running");
    }
    assert_has(&text(&reader.exits(0, ["jobs", "history", "broken"]).stdout), "failed (exit 3)");
    assert_eq!(reader.show_lock("free")["held"], false);
    reader.exits(125, ["jobs", "pause", "broken", "--for", "1h"]);
    reader.exits(125, ["run", "y", "--", "true"]);
    running.terminate();
    Running::of(waiter).terminate();
    member.terminate();
    reader_cannot_end_a_break(&writer, &reader);
}

/// `options` ends with `?` or `&`.
fn with_and_without_grace(options: &str, end_grace: impl FnOnce()) {
    both_users_work(&format!("{options}prefix=lock:"));
    let url = format!("{options}{PREFIX}&grace={GRACE:?}");
    // A program, unlike the command, tries to start the grace that is due.
    let program = leasehold::blocking::connect(&as_user(&url, "reader")).unwrap();
    assert!(program.jobs().unwrap().jobs.is_empty());
    assert_eq!(program.show("x").unwrap().grace_left, Some(GRACE));
    end_grace();
    both_users_work(&url);
}

fn server_with(writer: &str) -> RedisServer {
    let server = RedisServer::start();
    add_user(&server, writer);
    add_user(&server, &rule("jobs.md"));
    server
}

#[test]
#[ignore = "needs redis"]
fn users_work_outside_database_0() {
    let server = server_with(&rule_adding("+select"));
    with_and_without_grace(&format!("{}/2?", server.url()), || {
        server.end_grace(GRACE);
        assert_eq!(server.cli(&["MOVE", "leasehold:grace", "2"]), "1");
    });
}

#[test]
#[ignore = "needs redis"]
fn users_work_through_sentinel() {
    let server = server_with(&rule_adding("+role"));
    let layout = Layout::default().sentinels(1).sentinel_user(&rule("stores/sentinel.md"));
    let sentinel = layout.watching(server.port());
    sentinel.cli(&["SENTINEL", "SET", leasehold_chaos::sentinel::MASTER, "down-after-milliseconds", "60000"]);
    let mut watch = sentinel.connect();
    assert_eq!(watch.call(&["AUTH", "watch", "pw"]).unwrap().to_string(), "OK");
    // The event `+set` repeats the arguments of `SENTINEL SET`, which can be passwords.
    for command in [&["SENTINEL", "CONFIG", "GET", "*"][..], &["SUBSCRIBE", "+set"]] {
        assert_has(&watch.call(command).unwrap().to_string(), "NOPERM");
    }
    let url = format!("{}?{SENTINEL_LOGIN}&", url_via(&[sentinel.port()]));
    with_and_without_grace(&url, || server.end_grace(GRACE));
}

#[test]
#[ignore = "needs redis"]
fn users_work_on_a_cluster() {
    // Redis 6 has neither `cluster-port` nor `ADDSLOTSRANGE`.
    let node = RedisServer::builder().args(["--cluster-enabled", "yes"]).start();
    let slots = (0..leasehold_chaos::cluster::SLOTS).map(|slot| slot.to_string());
    node.command(&["CLUSTER".into(), "ADDSLOTS".into()].into_iter().chain(slots).collect::<Vec<_>>());
    add_user(&node, &rule("stores/cluster.md"));
    add_user(&node, &rule("jobs.md"));
    eventually("the node serves", || node.cli(&["CLUSTER", "INFO"]).contains("cluster_state:ok"));
    let url = node.url().replace("redis", "redis+cluster") + "?";
    passes_doctor_without_a_prefix(url.trim_end_matches('?'));
    with_and_without_grace(&url, || node.end_grace_of_slot(GRACE));
}

#[test]
#[ignore = "needs redis"]
fn user_whose_names_start_with_the_pattern_needs_no_prefix() {
    let server = server_with(&rule("stores/redis.md"));
    passes_doctor_without_a_prefix(&server.url());
}

fn passes_doctor_without_a_prefix(url: &str) {
    let env = TestEnv::with_store(as_user(url, "locks"));
    env.expect("$L run lock:x -- echo ran", 0, "ran\n");
    let report = env.expect("$L doctor >&2", 0, "");
    assert_has(&report, "the user may lock only some names");
    assert_has(&report, "leasehold run -n NAME -- true");
}

/// Such a user may not even name a key in a call that could write.
#[test]
#[ignore = "needs redis"]
fn reader_with_only_a_right_to_read_keys_works_with_a_grace() {
    let server = server_with(&rule("stores/redis.md"));
    // Before version 7, a right to keys cannot be limited to reading.
    if server.cli(&["COMMAND", "INFO", "EVAL_RO"]).contains("eval_ro") {
        add_user(&server, "reader resetkeys %R~* +eval_ro +evalsha_ro");
    }
    with_and_without_grace(&(server.url() + "?"), || server.end_grace(GRACE));
}

#[test]
#[ignore = "needs redis"]
fn reader_can_change_no_key_and_no_function() {
    let server = server_with(&rule("stores/redis.md"));
    let mut reader = server.connect();
    assert_eq!(reader.call(&["AUTH", "reader", "pw"]).unwrap().to_string(), "OK");
    let script = |command| format!("return redis.call({command})");
    let library = "#!lua name=shop\nredis.register_function('price', function() return 7 end)";
    server.cli(&["SET", "lock:stock", "7"]);
    for command in [
        &["SET", "lock:stock", "0"][..],
        &["DEL", "lock:stock"],
        &["FLUSHALL"],
        &["PFCOUNT", "lock:visitors"],
        &["PUBLISH", "leasehold:push:0", "0"],
        &["EVAL", &script("'SET', KEYS[1], 0"), "1", "lock:stock"],
        &["EVAL", &script("'DEL', 'lock:stock'"), "0"],
        &["SCRIPT", "FLUSH"],
        &["FUNCTION", "FLUSH"],
        &["FUNCTION", "LOAD", library],
    ] {
        let reply = reader.call(command).unwrap();
        assert!(matches!(reply, Reply::Error(_)), "{command:?}: {reply}");
    }
    assert_eq!(reader.call(&["GET", "lock:stock"]).unwrap().to_string(), "7");
}

#[test]
#[ignore = "needs redis"]
fn no_user_reads_the_servers_passwords_or_the_applications_data() {
    for page in ["stores/redis.md", "stores/cluster.md", "jobs.md"] {
        let (server, rule) = (RedisServer::builder().args(["--masterauth", "s3cret"]).start(), rule(page));
        add_user(&server, &rule);
        let mut user = server.connect();
        assert_eq!(user.call(&["AUTH", rule.split(' ').next().unwrap(), "pw"]).unwrap().to_string(), "OK");
        for command in [
            &["CONFIG", "GET", "masterauth"][..],
            &["CONFIG", "GET", "requirepass"],
            &["EVAL", "return redis.call('CONFIG', 'GET', 'masterauth')", "0"],
            &["ACL", "LIST"],
            &["ACL", "GETUSER", "default"],
            &["SLOWLOG", "GET"],
            &["GET", "session:7"],
            &["EVAL", "return redis.call('GET', 'session:7')", "0"],
            &["PUBSUB", "CHANNELS"],
            &["SUBSCRIBE", "orders"],
            &["PSUBSCRIBE", "leasehold:*"],
        ] {
            let reply = user.call(command).unwrap();
            assert!(matches!(reply, Reply::Error(_)), "{page}: {command:?}: {reply}");
        }
    }
}

#[test]
#[ignore = "needs redis"]
fn doctor_lists_the_settings_that_only_an_admin_can_check() {
    let server = server_with(&rule("stores/redis.md"));
    let doctor = |url: &str| {
        let findings =
            TestEnv::with_store(format!("{url}?prefix=lock:&grace=off")).exits(0, ["doctor", "--json"]);
        let findings = json_lines(&findings.stdout);
        move |check: &str| findings.iter().find(|it| it["check"] == check).cloned().unwrap_or_default()
    };
    assert!(doctor(&server.url())("settings").is_null());

    let finding = doctor(&as_user(&server.url(), "locks"));
    assert_eq!(finding("settings")["severity"], "note");
    assert_eq!(finding("settings")["found"], "not checked: appendfsync, save");
    assert_has(&finding("settings").to_string(), "once as an admin");
    assert_eq!(finding("persistence")["severity"], "warning");
    assert_eq!(finding("eviction policy")["severity"], "good");

    add_user(&server, "locks -info");
    let finding = doctor(&as_user(&server.url(), "locks"));
    assert_has(&finding("settings").to_string(), "maxmemory-policy, maxmemory, appendonly");
    assert_eq!(finding("eviction policy")["severity"], "warning");
    assert!(!finding("persistence").to_string().contains("CONFIG"));
}
