//! Grants that replicas acknowledge.

use std::sync::Arc;
use std::thread;

use leasehold::stores::memory::MemoryStore;
use leasehold::{Error, ErrorKind, Locks, Mutex, NoneIfBusy, Released, Status, clock};
use leasehold_chaos::eventually;
use leasehold_chaos::proxy::{Command, Fault};
use leasehold_chaos::servers::{NEWER, RedisServer, default_program};
use pollster::block_on;

use crate::support::faults::{
    HOUR, Waiter, abandon, connect, in_time, lock, lock_soon, ms, proxied, proxied_to, unlock,
};
use crate::support::redis::has_key;
use crate::support::requests::redis::renews;

/// Starts a master with two online replicas and connects to the master.
fn replicated_master() -> (RedisServer, [RedisServer; 2], Locks) {
    replicated_master_of(&default_program())
}

/// Like [`replicated_master`], with the given server program.
fn replicated_master_of(program: &str) -> (RedisServer, [RedisServer; 2], Locks) {
    let builder = || RedisServer::builder().program(program);
    let master = builder().start();
    let replicas = [(); 2].map(|()| builder().replica_of(master.port()).start());
    eventually("the replicas are online", || {
        master.cli(&["INFO", "replication"]).matches("state=online").count() == 2
    });
    let locks = connect(&master.url());
    (master, replicas, locks)
}

fn lock_error(mutex: &Mutex) -> Error {
    block_on(mutex.lock()).expect_err("locking fails")
}

fn is_wait(command: &Command) -> bool {
    command.name().starts_with("WAIT")
}

#[test]
fn grant_reports_how_many_replicas_have_it() {
    let (_master, replicas, locks) = replicated_master();
    for round in 0..20 {
        let mutex = locks.mutex("a").replicas(2, ms(5_000));
        let guard = lock(&mutex);
        assert_eq!(guard.replicas(), Some(2));
        assert!(replicas.iter().all(|replica| has_key(replica, "a")), "round {round}");
        // A hand-off is replicated too.
        let waiter = Waiter::start(&mutex);
        let token = guard.fencing_token();
        unlock(guard);
        let guard = waiter.guard();
        assert_eq!(guard.replicas(), Some(2));
        for replica in &replicas {
            assert!(replica.cli(&["GET", "a"]).contains(&guard.claim_id().to_string()), "round {round}");
        }
        assert!(guard.fencing_token() > token);
        unlock(guard);
    }
    assert_eq!(lock(&locks.mutex("b")).replicas(), None, "replication was not requested");
    // The wait ends as soon as the requested number of replicas has acknowledged.
    replicas[0].pause();
    let mutex = locks.mutex("c").ttl(HOUR).require_replicas(1, HOUR / 6);
    let guard = in_time("one replica is enough", mutex.lock()).unwrap();
    assert_eq!(guard.replicas(), Some(1));
}

#[test]
fn too_few_replicas_are_reported_or_rejected_without_blocking_other_locks() {
    let (master, replicas, locks) = replicated_master();
    replicas[0].pause();
    let started = clock::now();
    let kept = lock(&locks.mutex("kept").replicas(2, ms(1_500)));
    assert_eq!(kept.replicas(), Some(1));
    assert!(clock::now().since(started) >= ms(1_500), "the full timeout elapsed");
    assert!(has_key(&master, "kept") && has_key(&replicas[1], "kept"));

    let error = lock_error(&locks.mutex("refused").require_replicas(2, ms(1_500)));
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    assert!(error.to_string().contains("1 of 2 required replicas"), "{error}");
    assert!(!has_key(&master, "refused"), "the lock is released");

    // WAIT blocks its connection, so it must not run on the shared one.
    let slow = locks.mutex("slow").ttl(ms(600_000)).replicas(2, ms(120_000));
    let slow = thread::spawn(move || lock(&slow).replicas());
    eventually("WAIT is blocked", || {
        has_key(&master, "slow") && master.cli(&["INFO", "clients"]).contains("blocked_clients:1")
    });
    for n in 0..50 {
        unlock(lock(&locks.mutex(format!("quick-{n}"))));
    }
    assert!(!slow.is_finished(), "the other locks waited for WAIT");
    replicas[0].resume();
    assert_eq!(slow.join().unwrap(), Some(2));
    unlock(kept);
}

#[test]
fn replica_wait_is_limited_to_a_third_of_the_ttl() {
    let (_server, proxy, locks) = proxied();
    let started = clock::now();
    let guard = lock(&locks.mutex("a").ttl(ms(6_000)).renew(false).replicas(1, ms(60_000)));
    let waited = clock::now().since(started);
    assert_eq!(guard.replicas(), Some(0), "the server has no replicas");
    assert!(waited >= ms(2_000), "{waited:?}");
    let waits = proxy.commands().into_iter().filter(|command| command.name() == "WAIT");
    assert_eq!(waits.map(|wait| wait.args[2].clone()).collect::<Vec<_>>(), [b"2000"]);
    unlock(guard);
}

#[test]
fn hanging_connect_does_not_outlast_the_lease() {
    let (_server, proxy, locks) = proxied_to(RedisServer::start(), "?timeout=10m");
    let held = proxy.inject(Fault::HoldRequest, |command: &Command| command.name() == "HELLO");
    let mutex = locks.mutex("a").ttl(ms(6_000)).renew(false).replicas(1, ms(100));
    let guard = in_time("connecting is given up", mutex.lock()).unwrap();
    assert_eq!(guard.replicas(), Some(0), "WAIT was never sent");
    assert!(held.happened());
    assert_ne!(guard.status(), Status::Lost);
    unlock(guard);
}

#[test]
fn closed_replica_wait_connection_triggers_no_revalidation() {
    let (server, proxy, locks) = proxied();
    let guard = lock(&locks.mutex("a").ttl(ms(3_600_000)));
    // After the first renewal, the next is due in six minutes.
    block_on(guard.changed());
    assert_eq!(proxy.count(renews("a")), 1);
    let waited = lock(&locks.mutex("b").replicas(1, ms(20)));
    unlock(waited);
    let clients = server.cli(&["CLIENT", "LIST"]);
    let wait_connection =
        clients.lines().find(|line| line.contains("cmd=wait")).expect("the connection is pooled");
    let id = wait_connection.split(' ').find_map(|word| word.strip_prefix("id=")).unwrap();
    assert_eq!(server.cli(&["CLIENT", "KILL", "ID", id]), "1");
    eventually("only one connection is left", || proxy.open_connections() == 1);
    for n in 0..100 {
        unlock(lock(&locks.mutex(format!("n{n}"))));
    }
    assert_eq!(proxy.count(renews("a")), 1, "the lock was not revalidated");
    assert_eq!((proxy.accepted(), block_on(guard.unlock()).unwrap()), (2, Released::Released));
}

#[test]
fn cancelled_replica_wait_leaves_nothing() {
    let (master, replicas, locks) = replicated_master();
    replicas.iter().for_each(RedisServer::pause);
    let mutex = locks.mutex("a").require_replicas(2, ms(9_000));
    abandon(mutex.lock(), || {
        has_key(&master, "a") && master.cli(&["INFO", "clients"]).contains("blocked_clients:1")
    });
    eventually("the lock is released", || !has_key(&master, "a"));
    eventually("no client is blocked", || master.cli(&["INFO", "clients"]).contains("blocked_clients:0"));
    unlock(lock_soon(&locks.mutex("a")));
}

#[test]
fn lock_deleted_before_the_replica_wait_is_lost() {
    let (server, proxy, locks) = proxied();
    let mutex = locks.mutex("a").replicas(1, ms(2_000));
    let script = include_bytes!(concat!(env!("OUT_DIR"), "/replicate.lua"));
    let held = proxy.inject(Fault::HoldRequest, move |command: &Command| {
        command.is_script() && command.args.iter().any(|arg| arg.ends_with(script))
    });
    let locking = thread::spawn(move || block_on(mutex.lock()));
    held.wait();
    server.cli(&["DEL", "a"]);
    held.release();
    let error = locking.join().unwrap().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Lost, "{error}");
    assert!(!has_key(&server, "a"), "the lock was not recreated");
}

#[test]
fn replication_costs_nothing_unless_requested() {
    let (_server, proxy, locks) = proxied();
    for _ in 0..3 {
        unlock(lock(&locks.mutex("a")));
    }
    assert_eq!((proxy.count(is_wait), proxy.accepted()), (0, 1));
    for _ in 0..3 {
        let guard = lock(&locks.mutex("a").replicas(1, ms(20)));
        unlock(guard);
    }
    assert_eq!((proxy.count(is_wait), proxy.accepted()), (3, 2), "all waits share one extra connection");
}

#[test]
fn concurrent_replica_waits_share_a_few_connections() {
    let (_server, proxy, locks) = proxied_to(RedisServer::start(), "?timeout=20s");
    let waiting: Vec<_> = (0..40)
        .map(|n| {
            let mutex = locks.mutex(format!("n{n}")).ttl(ms(60_000)).replicas(1, ms(200));
            thread::spawn(move || lock(&mutex))
        })
        .collect();
    for guard in waiting {
        let guard = guard.join().unwrap();
        assert_eq!((guard.replicas(), block_on(guard.unlock()).unwrap()), (Some(0), Released::Released));
    }
    assert_eq!(proxy.count(is_wait), 40, "one WAIT per lock");
    let dialled = proxy.accepted() - 1;
    assert!((2..=16).contains(&dialled), "{dialled} connections");
}

#[test]
fn stores_without_replicas_reject_the_option_and_release_the_lock() {
    let memory = Locks::over(Arc::new(MemoryStore::new())).unwrap();
    let folder = tempfile::tempdir().unwrap();
    let sqlite = connect(&format!("sqlite:{}", folder.path().join("locks.db").display()));
    for locks in [&memory, &sqlite] {
        for mutex in [locks.mutex("a").replicas(1, ms(100)), locks.mutex("a").require_replicas(1, ms(100))] {
            let error = lock_error(&mutex);
            assert_eq!(error.kind(), ErrorKind::Unsupported, "{error}");
        }
        assert!(
            block_on(locks.mutex("a").try_lock()).none_if_busy().unwrap().is_some(),
            "the lock is released"
        );
        for mutex in [locks.mutex("a").replicas(0, ms(100)), locks.mutex("a").replicas(1, ms(0))] {
            assert_eq!(lock_error(&mutex).kind(), ErrorKind::Invalid);
        }
    }
}

#[test]
fn replicas_on_disk_works_where_waitaof_exists() {
    let mut supported = 0;
    for program in [&[default_program().as_str()], &NEWER[..]].concat() {
        let (master, replicas, locks) = replicated_master_of(program);
        for server in [&master, &replicas[0], &replicas[1]] {
            assert_eq!(server.cli(&["CONFIG", "SET", "appendonly", "yes"]), "OK");
        }
        let mutex = locks.mutex("a").require_replicas(2, ms(9_000)).replicas_on_disk(true);
        if master.cli(&["COMMAND", "INFO", "WAITAOF"]).to_lowercase().contains("waitaof") {
            supported += 1;
            assert_eq!(lock(&mutex).replicas(), Some(2), "{program}");
            // A replica without persistence does not count.
            assert_eq!(replicas[0].cli(&["CONFIG", "SET", "appendonly", "no"]), "OK");
            // The other replica syncs once a second and reports once a second.
            let guard = lock(&locks.mutex("b").replicas(2, ms(4_000)).replicas_on_disk(true));
            assert_eq!(guard.replicas(), Some(1), "{program}");
        } else {
            let error = lock_error(&mutex);
            assert_eq!(error.kind(), ErrorKind::Unsupported, "{error}");
            assert!(error.to_string().contains("WAITAOF"), "{error}");
        }
        eventually("the lock is released", || !has_key(&master, "a"));
    }
    assert!(supported >= NEWER.len(), "only {supported} servers support WAITAOF");
}

#[test]
fn grant_message_stays_on_a_master_that_may_not_count_subscribers() {
    let (master, replicas, locks) = replicated_master();
    master.cli(&["ACL", "SETUSER", "default", "-pubsub"]);
    let mut connection = redis::Client::open(replicas[0].url()).unwrap().get_connection().unwrap();
    let mut subscriber = connection.as_pubsub();
    subscriber.set_read_timeout(Some(ms(60_000))).unwrap();
    // A waiter's channel ends with a long id, and that of a new connection's probe does not.
    subscriber.psubscribe("leasehold:*:????????*").unwrap();
    let holder = lock(&locks.mutex("a").ttl(HOUR));
    let waiter = Waiter::start(&locks.mutex("a").ttl(HOUR));
    unlock(holder);
    let guard = waiter.guard();
    master.cli(&["PUBLISH", "leasehold:end:of-the-test", ""]);
    assert_eq!(subscriber.get_message().unwrap().get_channel_name(), "leasehold:end:of-the-test");
    assert!(
        replicas[0].cli(&["GET", "a"]).contains(&guard.claim_id().to_string()),
        "the grant is replicated"
    );
    unlock(guard);
}

#[test]
fn grant_message_is_sent_by_a_server_whose_set_repl_fails() {
    // Garnet has the function, but it raises an error.
    let script = format!(
        "local redis = {{set_repl = function() error('not supported') end, pcall = redis.pcall}}
         local Channel = (function() {} end)()
         assert(Channel.is_subscribed('process') == nil)
         return tostring(Channel.publish('process', 'grant'))",
        include_str!("../../src/stores/redis/lua/server/channel.lua")
    );
    let server = RedisServer::start();
    let mut connection = redis::Client::open(server.url()).unwrap().get_connection().unwrap();
    let mut subscriber = connection.as_pubsub();
    subscriber.subscribe("process").unwrap();
    server.cli(&["ACL", "SETUSER", "default", "-pubsub"]);
    assert_eq!(server.cli(&["EVAL", &script, "0"]), "true");
}
