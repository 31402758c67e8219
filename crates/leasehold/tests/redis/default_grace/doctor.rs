//! What `doctor` says about a flush, and about a cache in the same database.

use std::time::Duration;

use leasehold::admin::{Finding, Severity, diagnose};
use leasehold::blocking;
use leasehold_chaos::cluster::Cluster;
use leasehold_chaos::eventually;
use leasehold_chaos::servers::RedisServer;
use leasehold_chaos::sharding::{Options, ShardingProxy};
use pollster::block_on;

/// The first finding of this check.
#[track_caller]
fn finding(url: &str, check: &str) -> Finding {
    block_on(diagnose(url)).into_iter().find(|it| it.is(check)).unwrap()
}

fn user(server: &RedisServer, rules: &str) -> String {
    let command = format!("ACL SETUSER app reset resetchannels on >hunter2 +@all {rules}");
    assert_eq!(server.cli(&command.split(' ').collect::<Vec<_>>()), "OK");
    format!("redis://app:hunter2@{}", server.address())
}

#[test]
fn doctor_says_why_a_client_is_not_protected_from_a_flush() {
    let servers = [(); 3].map(|()| RedisServer::start());
    let [a, b, c] = servers.each_ref().map(RedisServer::url);
    let without_hello = RedisServer::builder().args(["--rename-command", "HELLO", ""]).start();
    let proxy = ShardingProxy::start(1, Options { hello: Some(("other", "standalone")), ..Options::ENVOY });
    for (url, reason) in [
        (format!("{a}?grace=off"), "grace=off"),
        (format!("{a}/1?keep_tokens=1m"), "keep_tokens"),
        (format!("quorum:?node={a}&node={b}&node={c}"), "quorum"),
        (format!("ring:?node={a}&node={b}"), "ring"),
        (without_hello.url(), "RESP3"),
        (proxy.url(), "proxy"),
        (user(&servers[0], "~*"), "channels"),
        (user(&servers[1], "~* &leasehold:push:*"), "channels"),
        (user(&servers[2], "&* ~leasehold:[^f]* ~leasehold-*"), "leasehold:flushed"),
    ] {
        let Finding { found, severity, .. } = finding(&url, "flush");
        assert!(found.starts_with("not protected") && found.contains(reason), "{url}: {found}");
        assert_eq!(severity, Severity::Note);
    }
    for options in ["", "/1", "?keep_tokens=1m", "?line=no", "/2?grace=30s"] {
        assert_eq!(finding(&format!("{a}{options}"), "flush").severity, Severity::Good, "{options}");
    }
}

#[test]
fn doctor_finds_a_cache_on_a_cluster_which_a_flush_leaves_unprotected() {
    let cluster = Cluster::without_replicas(&[]);
    cluster.nodes[cluster.home(":1:page")].command(&[&b"SET"[..], b":1:page", b"\x80\x05N."]);
    let findings = block_on(diagnose(&cluster.url()));
    assert!(
        findings.iter().any(|it| it.is("flush") && it.found.starts_with("not protected")),
        "{findings:#?}"
    );
    assert_eq!(findings.iter().filter(|it| it.found.contains("Django")).count(), 1, "{findings:#?}");
}

#[test]
fn doctor_in_a_holders_process_leaves_it_listening_and_starts_no_period() {
    let server = RedisServer::start();
    let locks = blocking::connect(&server.url()).unwrap();
    // The next renewal is far off, so it cannot start the period either.
    let guard = locks.mutex("a").ttl(Duration::from_secs(600)).lock().unwrap();
    guard.extend(Duration::from_secs(600)).unwrap();
    let is_listening = || server.cli(&["PUBSUB", "CHANNELS", "leasehold:held:*"]) == "leasehold:held:0";
    eventually("the holder listens", is_listening);
    // The scripts now suspect a flush.
    assert_eq!(server.cli(&["DEL", "leasehold:clock"]), "1");

    let findings = locks.diagnose();
    assert!(findings.iter().any(|it| it.is("flush") && it.severity == Severity::Good), "{findings:#?}");
    assert_eq!(server.cli(&["EXISTS", "leasehold:clock", "leasehold:flushed"]), "0");
    assert!(is_listening());
    guard.unlock().unwrap();
}

#[test]
fn doctor_warns_of_a_cache_and_quotes_none_of_it() {
    let server = RedisServer::start();
    let entries: [(&str, &[u8], &str); 9] = [
        (":1:secret", b"\x80\x05\x95secret", "Django"),
        ("shop:2:secret", b"\x80\x04\x95secret", "Django"),
        ("secret", b"\x00\x11\x01secret", "Rails"),
        ("secret", b"\x00\x04\x08[secret", "Rails"),
        ("secret", b"\x04\x08o: ActiveSupport::Cache::Entry secret", "Rails"),
        ("laravel_database_secret", b"s:6:\"secret\";", "Laravel"),
        ("shop-database-shop-cache-secret", b"a:1:{i:0;s:6:\"secret\";}", "Laravel"),
        ("books::secret", b"\xac\xed\x00\x05t\x00\x06secret", "Spring"),
        ("cache:secret", b"{\"secret\":1}", "a cache"),
    ];
    for (key, value, cache) in entries {
        server.command(&[b"SET", key.as_bytes(), value]);
        let found = finding(&server.url(), "cache");
        assert!(found.severity == Severity::Warning && found.found.contains(cache), "{key}: {found:?}");
        assert!(!format!("{found:?}").contains("secret"), "{found:?}");
        server.cli(&["DEL", key]);
    }

    server.command(&[&b"SET"[..], b":1:page", b"\x80\x05N."]);
    let limited = "&* ~leasehold*";
    assert_eq!(finding(&user(&server, limited), "cache").severity, Severity::Warning);
    let unsampled = finding(&user(&server, &format!("{limited} -scan")), "cache");
    assert_eq!(unsampled.found, "not checked: the user cannot call SCAN");
}

#[test]
fn doctor_takes_no_lock_or_queue_for_a_cache() {
    let server = RedisServer::start();
    let locks = blocking::connect(&server.url()).unwrap();
    let names = ["cache:warm", ":1:report", "views/home", "books::7", "laravel_database_laravel_cache_x"];
    let _guards = names.map(|name| locks.mutex(name).lock().unwrap());
    for command in [
        "SET cache:rebuild 0f8fad5bd9cb469fa16570867728950e",
        "SET :1:import 0f8fad5bd9cb469fa16570867728950e",
        "SET laravel_database_laravel_cache_import s7Kq2LmZx81bVn4T",
        "SET job-lock:default:cache ADDED:2025-01-01T00:00:00Z@host",
        "HSET cache::redisson 8743c9c0:1 1",
        "SADD _kombu.binding.cache cache",
        "LPUSH cache {\"body\":\"\"}",
        "HSET unacked tag [{\"body\":\"\"}]",
        "SET celery-task-meta-8743c9c0 {\"status\":\"SUCCESS\"}",
    ] {
        server.cli(&command.split(' ').collect::<Vec<_>>());
    }
    let found = finding(&server.url(), "cache");
    assert_eq!(found.severity, Severity::Good, "{found:?}");
}
