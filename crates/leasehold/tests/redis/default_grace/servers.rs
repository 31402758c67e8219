//! Which servers have a period, and which users are protected by it.

use leasehold::{ErrorKind, NoneIfBusy};
use leasehold_chaos::default_grace::RECORD;
use leasehold_chaos::eventually;
use leasehold_chaos::servers::RedisServer;
use leasehold_chaos::site::Kind;
use pollster::block_on;

use super::{disconnect_clients, promote};
use crate::support::default_grace::refusal;
use crate::support::faults::{HOUR, connect, in_time, lock_soon, ms, unlock};
use crate::support::redis::{has_key, master_and_replica};

#[track_caller]
fn assert_period(url: &str, cause: &str, length: &str) {
    let text = refusal(url).expect("a period is due").to_string();
    assert!(text.contains(cause) && text.contains(&format!("grace period of {length}")), "{text}");
}

fn await_end(url: &str) {
    eventually("the period is over", || refusal(url).is_none());
}

fn with_user(rules: &str) -> (RedisServer, String) {
    let server = RedisServer::builder().fresh().user(&format!("app on >secret {rules}")).start();
    let url = server.url().replace("//", "//app:secret@");
    (server, url)
}

#[test]
fn server_that_a_test_starts_has_no_period() {
    let server = RedisServer::start();
    assert!(refusal(&server.url()).is_none() && refusal(&(server.url() + "/3")).is_none());
    assert!(refusal(&RedisServer::enforcing_slots().url()).is_none());
}

#[test]
fn length_depends_on_the_cause() {
    let mut server = RedisServer::fresh();
    assert_period(&server.url(), "is new", "1s");
    assert_period(&(server.url() + "/1"), "is new", "1s");
    server.cli(&["SAVE"]);
    server.restart();
    assert_period(&server.url(), "has restarted", "3s");
    let (_master, replica) = master_and_replica();
    promote(&replica);
    assert_period(&replica.url(), "has taken over", "6s");
}

#[test]
fn master_that_restarts_from_its_snapshot_does_not_look_promoted() {
    let (mut master, _replica) = master_and_replica();
    master.cli(&["SAVE"]);
    master.restart();
    assert_period(&master.url(), "has restarted", "3s");
}

#[test]
fn replica_that_never_reached_its_master_looks_promoted() {
    let mut master = RedisServer::start();
    master.kill9();
    let replica = RedisServer::builder().fresh().replica_of(master.port()).start();
    promote(&replica);
    assert_period(&replica.url(), "has taken over", "6s");
}

#[test]
fn flushes_and_new_replicas_cause_no_period() {
    let server = RedisServer::fresh();
    await_end(&server.url());
    for clean_up in [&["FLUSHALL"][..], &["FLUSHDB"], &["DEL", RECORD], &["SCRIPT", "FLUSH"]] {
        for _ in 0..3 {
            server.cli(clean_up);
            assert!(refusal(&server.url()).is_none(), "{clean_up:?}");
        }
    }
    let _replica = RedisServer::builder().replica_of(server.port()).start();
    eventually("the replica is online", || server.cli(&["INFO", "replication"]).contains("state=online"));
    assert!(refusal(&server.url()).is_none());

    server.cli(&["FLUSHALL"]);
    server.cli(&["SCRIPT", "FLUSH"]);
    assert_period(&server.url(), "is new", "1s");
}

#[test]
fn former_master_has_another_period_although_its_record_was_evicted() {
    let (first, second) = master_and_replica();
    promote(&second);
    first.cli(&["REPLICAOF", "127.0.0.1", &second.port().to_string()]);
    second.cli(&["DEL", RECORD]);
    eventually("the former master follows", || {
        first.cli(&["INFO", "replication"]).contains("master_link_status:up") && !has_key(&first, RECORD)
    });
    promote(&first);
    assert_period(&first.url(), "has taken over", "6s");
}

#[test]
fn default_client_does_not_shorten_the_period_of_the_option() {
    let server = RedisServer::fresh();
    await_end(&server.url());
    assert!(!has_key(&server, "leasehold:grace"));
    let left = || refusal(&(server.url() + "?grace=60m")).and_then(|error| error.grace_left());
    assert!(left() > Some(HOUR / 2));
    let record = server.cli(&["GET", "leasehold:grace"]);
    unlock(lock_soon(&connect(&server.url()).mutex("x")));
    assert_eq!(server.cli(&["GET", "leasehold:grace"]), record);
    assert!(left() > Some(HOUR / 2));
}

#[test]
fn grace_off_in_any_case_neither_begins_nor_awaits_a_period() {
    let server = RedisServer::fresh();
    for value in ["off", "OFF"] {
        assert!(refusal(&format!("{}?grace={value}", server.url())).is_none());
    }
    assert!(!has_key(&server, RECORD));
    server.begin_default_grace(HOUR);
    assert!(refusal(&(server.url() + "?grace=off")).is_none());
}

#[test]
fn guarantees_say_whether_the_client_is_protected() {
    let nodes = [(); 3].map(|()| RedisServer::start());
    let quorum = |last: &str| {
        Kind::Quorum.url_of(nodes.iter().zip(["", "", last]).map(|(node, options)| node.url() + options))
    };
    let ((_a, without_info), (_b, permitted)) = (with_user("~* &* +@all -info"), with_user("~* &* +@all"));
    for (url, expected) in [
        (nodes[0].url(), true),
        (nodes[0].url() + "?grace=off", false),
        (nodes[0].url() + "?grace=30s", false),
        (quorum(""), true),
        (quorum("?grace=off"), false),
        (permitted, true),
        (without_info, false),
    ] {
        assert_eq!(connect(&url).guarantees().default_grace, expected, "{url}");
    }
}

/// All keys of a lock, but not the record.
const SOME_KEYS: &str = "~lock:* ~leasehold:{* ~leasehold:clock ~leasehold:index:* &* +@all";

#[test]
fn new_client_is_refused_until_its_user_has_the_advised_permissions() {
    for (rules, advised) in [
        ("~* &* +@all -@dangerous", "+info"),
        (SOME_KEYS, "~leasehold:*"),
        (format!("{SOME_KEYS} -info").as_str(), "+info ~leasehold:*"),
    ] {
        let (server, url) = with_user(rules);
        let (mutex, command) = (connect(&url).mutex("lock:a"), format!("ACL SETUSER app {advised}"));
        for _on_the_first_and_a_later_connection in 0..2 {
            let error = in_time("the call returns", mutex.lock()).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Rejected, "{error}");
            assert!(error.to_string().contains(&format!("run {command}; or add grace=off")), "{error}");
            disconnect_clients(&server);
        }
        assert_eq!(server.cli(&["DBSIZE"]), "0");
        assert_eq!(server.cli(&command.split(' ').collect::<Vec<_>>()), "OK");
        unlock(lock_soon(&mutex));
        assert!(server.has_begun_default_grace(), "{rules}");
    }
}

#[test]
fn connected_client_is_not_refused_when_it_reconnects_without_a_permission() {
    for change in [&["-info"][..], &["resetkeys", "~lock:*", "~leasehold:{*"]] {
        let (server, url) = with_user("~* &* +@all");
        let [active, idle] = [(); 2].map(|()| connect(&url).mutex("lock:a"));
        unlock(lock_soon(&active));
        assert_eq!(server.cli(&[&["ACL", "SETUSER", "app"], change].concat()), "OK");
        disconnect_clients(&server);
        unlock(lock_soon(&active));
        unlock(lock_soon(&idle));
        let error = in_time("the call returns", connect(&url).mutex("lock:a").lock()).unwrap_err();
        assert!(error.to_string().contains("which the grace period needs"), "{error}");
    }
}

#[test]
fn server_without_info_refuses_no_user() {
    for name in ["hidden", ""] {
        for rules in ["~* &* +@all", "~* &* +@all -@dangerous", SOME_KEYS] {
            let builder = RedisServer::builder().fresh().args(["--rename-command", "INFO", name]);
            let server = builder.user(&format!("app on >secret {rules}")).start();
            let locks = connect(&server.url().replace("//", "//app:secret@"));
            assert!(!locks.guarantees().default_grace, "{rules}");
            unlock(in_time("the call returns", locks.mutex("lock:a").try_lock()).unwrap());
        }
    }
}

#[test]
fn readers_need_no_period() {
    let (server, url) = with_user("%R~* &* +@all");
    let replica = RedisServer::builder().fresh().replica_of(server.port()).start();
    eventually("it follows", || replica.cli(&["INFO", "replication"]).contains("master_link_status:up"));
    for url in [url, replica.url()] {
        assert_eq!(block_on(connect(&url).show("x")).unwrap().grace_left, None, "{url}");
    }
}

#[test]
fn unusual_servers_grant_locks() {
    let [listed, damaged, kept] = [(); 3].map(|()| RedisServer::fresh());
    listed.cli(&["RPUSH", RECORD, "x"]);
    damaged.cli(&["SET", RECORD, "garbage"]);
    let (_master, writable) = master_and_replica();
    writable.cli(&["CONFIG", "SET", "replica-read-only", "no"]);
    let node = RedisServer::enforcing_slots();
    node.cli(&["SCRIPT", "FLUSH"]);
    for url in [listed.url(), damaged.url(), writable.url(), node.url(), kept.url() + "?keep_tokens=1m"] {
        let guard = in_time("the period ends", connect(&url).mutex("x").lock_for(ms(900))).none_if_busy();
        unlock(guard.unwrap().expect(&url));
        await_end(&url);
    }
}

#[test]
fn evicted_scripts_cause_no_period() {
    let server = RedisServer::builder().program("valkey-8").fresh().start();
    let mut neighbour = server.connect();
    await_end(&server.url());
    for round in 0..2 {
        for number in 0..600 {
            neighbour.call(&["EVAL", &format!("return {}", round * 600 + number), "0"]).unwrap();
        }
        assert!(!server.cli(&["INFO", "stats"]).contains("evicted_scripts:0"));
        assert!(refusal(&server.url()).is_none());
        server.cli(&["FLUSHALL"]);
    }
}
