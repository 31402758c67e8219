//! What the log, the errors and `doctor` say about mistakes and incidents that only Redis has.

use std::sync::Mutex;

use leasehold::admin::{Finding, Severity, diagnose};
use leasehold::{NoneIfBusy, Released, blocking};
use leasehold_chaos::cluster::Cluster;
use leasehold_chaos::eventually;
use leasehold_chaos::sentinel::{Deployment, Layout};
use leasehold_chaos::servers::RedisServer;
use pollster::block_on;

use crate::support::log_bridge::log_to;
use crate::support::own_process::{is_isolated, test_path};

static LOG: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// Returns true in a process of the test's own, whose log is then recorded.
fn has_own_log(test: &str) -> bool {
    let is_alone = is_isolated(test);
    if is_alone {
        log_to(|line| LOG.lock().unwrap().push(line));
    }
    is_alone
}

fn logged(text: &str) -> usize {
    LOG.lock().unwrap().iter().filter(|line| line.contains(text)).count()
}

fn url_for_user(server: &RedisServer, rules: &[&str]) -> String {
    server.cli(&[&["ACL", "SETUSER", "app", "reset", "resetchannels", "on", ">hunter2"], rules].concat());
    format!("redis://app:hunter2@{}", server.address())
}

fn only<'a>(findings: &'a [Finding], check: &str) -> &'a Finding {
    let found: Vec<_> = findings.iter().filter(|finding| finding.check == check).collect();
    assert_eq!(found.len(), 1, "{findings:#?}");
    found[0]
}

#[test]
fn missing_channels_are_one_warning() {
    let server = RedisServer::start();
    let findings = block_on(diagnose(&url_for_user(&server, &["~*", "+@all"])));
    assert!(only(&findings, "rights").meaning.ends_with("ACL SETUSER app &leasehold:*"));
    assert_eq!(findings.iter().map(|finding| finding.severity).max(), Some(Severity::Warning));
}

#[test]
fn advice_without_a_prefix_covers_the_users_own_names() {
    let server = RedisServer::start();
    let url = url_for_user(&server, &["~leasehold:*", "&*", "+@all"]);
    let findings = block_on(diagnose(&url));
    let (advice, rule) = only(&findings, "allowed names").meaning.split_once(": run ").unwrap();
    assert!(advice.contains("your own lock names"), "{advice}");
    server.cli(&rule.split(' ').collect::<Vec<_>>());
    assert!(blocking::connect(&url).unwrap().mutex("report").try_lock().none_if_busy().unwrap().is_some());
}

#[test]
fn missing_key_patterns_are_reported_once_with_a_rule_that_works() {
    let server = RedisServer::start();
    for options in ["", "?prefix=shop:", "?prefix=other:"] {
        let url = url_for_user(&server, &["~shop:*", "&*", "+@all"]) + options;
        let findings = block_on(diagnose(&url));
        let (_, rule) = only(&findings, "rights").meaning.split_once(": run ").unwrap();
        server.cli(&rule.split(' ').collect::<Vec<_>>());
        let findings = block_on(diagnose(&url));
        assert!(findings.iter().all(|finding| finding.severity < Severity::Failure), "{rule}: {findings:#?}");
    }
}

#[test]
fn full_server_that_evicts_is_a_warning() {
    let server =
        RedisServer::builder().args(["--maxmemory", "1", "--maxmemory-policy", "allkeys-lru"]).start();
    let findings = block_on(diagnose(&server.url()));
    let memory = only(&findings, "memory");
    assert!(memory.severity == Severity::Warning && memory.meaning.contains("evicts"), "{memory:?}");
}

#[test]
fn port_of_a_sentinel_is_recognised() {
    let server = RedisServer::start();
    let sentinel = Layout::default().sentinels(1).watching(server.port());
    let error = blocking::connect(&sentinel.url()).unwrap().mutex("a").lock().unwrap_err();
    for text in [error.to_string(), format!("{:?}", block_on(diagnose(&sentinel.url())))] {
        assert!(text.contains("use redis+sentinel://") && !text.contains("EVALSHA"), "{text}");
    }
}

#[test]
fn only_a_url_that_never_worked_is_doubted() {
    let mut server = RedisServer::start();
    let locks = blocking::connect(&format!("{}?timeout=1s", server.url())).unwrap();
    server.pause();
    let text = locks.mutex("a").lock().unwrap_err().to_string();
    assert!(!text.contains("TLS") && text.matches(", lock a").count() == 1, "{text}");
    server.kill9();
    assert!(blocking::connect(&server.url()).unwrap_err().to_string().contains("is the address right?"));
}

#[test]
fn sentinels_that_agree_are_named_together_and_a_failover_is_logged() {
    if !has_own_log(test_path!("sentinels_that_agree_are_named_together_and_a_failover_is_logged")) {
        return;
    }
    let mut deployment = Deployment::start();
    let text = blocking::connect(&deployment.url().replace("://", "://app:wrong@")).unwrap_err().to_string();
    assert!(
        text.contains("which all 3 sentinels report") && text.matches("WRONGPASS").count() == 1,
        "{text}"
    );
    let locks = blocking::connect(&deployment.url()).unwrap();
    let old = deployment.master();
    deployment.servers[old].kill9();
    deployment.promoted(old);
    eventually("the new master serves", || locks.mutex("a").try_lock().none_if_busy().is_ok());
    assert!(logged("INFO the master has changed") > 0);
}

#[test]
fn dead_shard_of_a_cluster_is_one_outage() {
    if !has_own_log(test_path!("dead_shard_of_a_cluster_is_one_outage")) {
        return;
    }
    let mut cluster = Cluster::without_replicas(&[]).without_failover();
    let locks = blocking::connect(&cluster.url()).unwrap();
    let [dead, alive] = [0, 1].map(|master| locks.mutex(cluster.name_at(master, "a")));
    cluster.nodes[0].kill9();
    for _ in 0..10 {
        dead.try_lock().none_if_busy().unwrap_err();
        alive.lock().unwrap().unlock().unwrap();
    }
    assert_eq!([logged("store unavailable"), logged("available again")], [1, 0]);
}

#[test]
fn grace_and_reconnections_are_no_outage_and_info_is_not_needed() {
    if !has_own_log(test_path!("grace_and_reconnections_are_no_outage_and_info_is_not_needed")) {
        return;
    }
    let server = RedisServer::start();
    let url = url_for_user(&server, &["~*", "&*", "+@all", "-info", "-config"]) + "?grace=off";
    let locks = blocking::connect(&url).unwrap();
    for _ in 0..5 {
        server.cli(&["CLIENT", "KILL", "USER", "app"]);
        locks.mutex("a").lock().unwrap().unlock().unwrap();
    }
    let guard = locks.mutex("a").lock().unwrap();
    server.cli(&["DEL", "a"]);
    assert_eq!(guard.unlock().unwrap(), Released::NotHeld);
    eventually("the look-up ends", || logged("no break is recorded") == 1);
    let graced = blocking::connect(&format!("{}?grace=10m", server.url())).unwrap();
    for _ in 0..3 {
        assert!(graced.mutex("b").try_lock().none_if_busy().unwrap_err().grace_left().is_some());
    }
    assert_eq!([logged("available"), logged("evict"), logged("NOPERM")], [0; 3]);
}
