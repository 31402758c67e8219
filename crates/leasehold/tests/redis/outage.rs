//! Server faults as seen through the public API: crashes, restarts, data loss, full memory and clock steps.

use std::thread;

use leasehold::store::Name;
use leasehold::{ErrorKind, FencingToken, Locks, Loss, NoneIfBusy, Released, Retry, Status, clock};
use leasehold_chaos::eventually;
use leasehold_chaos::proxy::Fault;
use leasehold_chaos::servers::RedisServer;
use pollster::block_on;

use crate::support::faults::{
    Waiter, connect, in_time, lock, lock_soon, ms, proxied, proxied_to, unlock, warm_up,
};
use crate::support::requests::redis::{acquires, renews};

fn durable_server() -> RedisServer {
    RedisServer::builder().args(["--appendonly", "yes", "--appendfsync", "always"]).start()
}

#[test]
fn restart_without_persistence_loses_the_lock_and_tokens_still_grow() {
    let mut server = RedisServer::start();
    let locks = connect(&(server.url() + "?grace=off"));
    let guard = lock(&locks.mutex("a"));
    server.restart();
    assert_eq!(block_on(guard.lost()), Loss::Removed);
    let next = lock_soon(&locks.mutex("a"));
    assert!(next.fencing_token() > guard.fencing_token(), "tokens grow even though the counter was lost");
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::HeldByOther);
    assert_eq!(next.status(), Status::Held);
}

#[test]
fn reconnect_revalidates_locks_immediately() {
    let (mut server, proxy, locks) = proxied_to(RedisServer::start(), "?grace=off");
    // After the first renewal, the next is due in six minutes.
    let guard = lock(&locks.mutex("a").ttl(ms(3_600_000)));
    proxy.wait_for(1, renews("a"));
    server.restart();
    assert_eq!(in_time("the loss is reported", guard.lost()), Loss::Removed);
}

#[test]
fn server_crash_during_acquire_fails_as_unknown_and_is_cleaned_up() {
    let (mut server, proxy, locks) = proxied_to(durable_server(), "");
    let held = proxy.inject(Fault::HoldReply, acquires("a"));
    let mutex = locks.mutex("a");
    let acquiring = thread::spawn(move || block_on(mutex.lock()));
    held.wait();
    proxy.refuse(true);
    server.kill9();
    proxy.cut_all();
    let error = acquiring.join().unwrap().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unknown, "{error}");
    server.restart();
    assert_eq!(server.cli(&["EXISTS", "a"]), "1", "the grant was persisted before the crash");
    proxy.refuse(false);
    eventually("the keeper releases the lock", || server.cli(&["EXISTS", "a"]) == "0");
}

#[test]
fn scripts_are_reloaded_after_a_flush() {
    let (server, proxy, locks) = proxied();
    let guard = lock(&locks.mutex("a").ttl(ms(5_000)));
    server.cli(&["SCRIPT", "FLUSH"]);
    proxy.forget();
    proxy.wait_for(3, renews("a"));
    assert_eq!(guard.status(), Status::Held);
    server.cli(&["SCRIPT", "FLUSH"]);
    unlock(guard);
    server.cli(&["SCRIPT", "FLUSH"]);
    unlock(lock(&locks.mutex("a")));
}

#[test]
fn flushall_is_reported_within_one_renewal_and_tokens_still_grow() {
    let (server, proxy, locks) = proxied();
    let mutex = locks.mutex("a").ttl(ms(20_000));
    let renewal = proxy.inject(Fault::HoldRequest, renews("a"));
    let guard = lock(&mutex);
    // Flush while a renewal is in flight.
    renewal.wait();
    server.cli(&["FLUSHALL"]);
    renewal.release();
    assert_eq!(block_on(guard.lost()), Loss::Removed);
    assert_eq!(proxy.count(renews("a")), 1);
    let next = lock(&mutex);
    assert!(next.fencing_token() > guard.fencing_token());
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::HeldByOther);
}

#[test]
fn failed_snapshot_rejects_claims_and_the_guard_expires() {
    let server = RedisServer::builder().args(["--enable-protected-configs", "yes"]).start();
    let locks = connect(&server.url());
    let guard = lock(&locks.mutex("a").ttl(ms(2_000)));
    let folder = server.folder().join("gone");
    std::fs::create_dir(&folder).unwrap();
    assert_eq!(server.cli(&["CONFIG", "SET", "dir", folder.to_str().unwrap(), "save", "3600 1"]), "OK");
    std::fs::remove_dir(&folder).unwrap();
    server.cli(&["BGSAVE"]);
    eventually("the snapshot failed", || {
        server.cli(&["INFO", "persistence"]).contains("rdb_last_bgsave_status:err")
    });
    let error = block_on(locks.mutex("b").lock()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Rejected, "{error}");
    assert_eq!(block_on(guard.lost()), Loss::Expired);
    assert_eq!(server.cli(&["CONFIG", "SET", "save", ""]), "OK");
    unlock(lock_soon(&locks.mutex("a")));
}

#[test]
fn tokens_grow_after_restoring_an_old_snapshot() {
    let mut server = RedisServer::start();
    let locks = connect(&server.url());
    let mutex = locks.mutex("a");
    let first = lock(&mutex);
    let old = first.fencing_token();
    block_on(first.unlock()).unwrap();
    assert_eq!(server.cli(&["SAVE"]), "OK");
    let mut last = old;
    for _ in 0..20 {
        let guard = lock(&mutex);
        last = guard.fencing_token();
        block_on(guard.unlock()).unwrap();
    }
    server.restart();
    assert_eq!(
        server.cli(&["GET", "leasehold:{a}:fence:a"]),
        old.to_string(),
        "the old snapshot was restored"
    );
    assert!(lock_soon(&mutex).fencing_token() > last);
}

#[test]
fn tokens_grow_when_the_server_clock_steps_back() {
    let server = RedisServer::builder().own_clock().start();
    let locks = connect(&server.url());
    let mut last = FencingToken::new(0);
    for offset in [0, -3_600_000_000, 60_000_000, -86_400_000_000, -86_400_000_000] {
        server.set_clock_offset(offset);
        let guard = lock_soon(&locks.mutex("a"));
        assert!(guard.fencing_token() > last, "clock off by {offset} us");
        last = guard.fencing_token();
        unlock(guard);
    }
}

#[test]
fn forward_step_of_the_server_clock_is_reported_as_a_loss() {
    let server = RedisServer::builder().own_clock().start();
    let locks = connect(&server.url());
    let guard = lock(&locks.mutex("a").ttl(ms(20_000)));
    server.set_clock_offset(3_600_000_000);
    assert_eq!(block_on(guard.lost()), Loss::Removed);
    assert!(lock(&locks.mutex("a")).fencing_token() > guard.fencing_token());
}

#[test]
fn full_server_rejects_new_locks_and_keeps_held_ones() {
    let server = RedisServer::start();
    let locks = connect(&server.url());
    let guard = lock(&locks.mutex("a").ttl(ms(5_000)));
    server.cli(&["CONFIG", "SET", "maxmemory", "1"]);
    let error = block_on(locks.mutex("b").lock()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Rejected, "{error}");
    assert!(error.to_string().contains("memory"), "{error}");
    // Renewals write no new key: a held lock survives a full server.
    let before = guard.valid_until();
    eventually("renewed on a full server", || guard.valid_until() > before);
    unlock(guard);
    server.cli(&["CONFIG", "SET", "maxmemory", "0"]);
    unlock(lock(&locks.mutex("b")));
}

#[test]
fn demoted_master_rejects_claims_and_the_guard_is_lost() {
    let master = RedisServer::start();
    let server = RedisServer::start();
    let locks = connect(&server.url());
    let guard = lock(&locks.mutex("a").ttl(ms(1_500)));
    server.cli(&["REPLICAOF", "127.0.0.1", &master.port().to_string()]);
    let error = block_on(locks.mutex("b").lock()).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::Rejected | ErrorKind::Unavailable), "{error:?}");
    assert!(error.to_string().to_lowercase().contains("replica"), "the error gives the cause: {error}");
    block_on(guard.lost());
    assert_eq!(guard.status(), Status::Lost);
}

#[test]
fn demoted_master_triggers_rate_limited_reconnects() {
    let next = RedisServer::start();
    let (old, proxy, locks) = proxied();
    old.cli(&["REPLICAOF", "127.0.0.1", &next.port().to_string()]);
    let (before, started) = (proxy.accepted(), clock::now());
    for _ in 0..100 {
        assert!(
            block_on(locks.mutex("a").try_lock()).none_if_busy().is_err(),
            "the address still points to the old master"
        );
    }
    let (dials, seconds) = (proxy.accepted() - before, clock::now().since(started).as_secs());
    assert!(dials <= seconds + 1, "{dials} reconnects in {seconds} s");
    proxy.set_upstream(next.port());
    eventually("the new master grants the lock", || {
        matches!(block_on(locks.mutex("a").try_lock()).none_if_busy(), Ok(Some(_)))
    });
}

#[test]
fn revoked_permissions_are_reported_and_the_guard_expires() {
    let server = RedisServer::builder().user("app on >hunter2 ~* &* +@all").start();
    let locks = connect(&format!("redis://app:hunter2@127.0.0.1:{}", server.port()));
    warm_up(&locks);
    let guard = lock(&locks.mutex("a").ttl(ms(1_500)));
    server.cli(&["ACL", "SETUSER", "app", "-eval", "-evalsha"]);
    let error = block_on(locks.mutex("b").lock()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Rejected, "{error}");
    let text = format!("{error} {error:?} {locks:?} {guard:?}");
    assert!(!text.contains("hunter2"), "{text}");
    assert_eq!(block_on(guard.lost()), Loss::Expired);
}

#[test]
fn forbidden_lock_does_not_affect_others_in_its_batch() {
    let server = RedisServer::builder().user("app on >hunter2 ~* &* +@all").start();
    let locks = connect(&format!("redis://app:hunter2@127.0.0.1:{}", server.port()));
    warm_up(&locks);
    // These two are renewed in one command. Concurrent claims may also share one.
    let (mine, theirs) = (locks.mutex("mine").ttl(ms(4_000)), locks.mutex("theirs").ttl(ms(4_000)));
    let (kept, forbidden) = (lock(&mine), lock(&theirs));
    server.cli(&["ACL", "SETUSER", "app", "resetkeys", "~mine*", "~leasehold:*"]);
    assert_eq!(block_on(forbidden.lost()), Loss::Expired);
    let before = kept.valid_until();
    eventually("renewed after the other was lost", || kept.valid_until() > before.plus(ms(500)));
    assert_eq!(kept.status(), Status::Held);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let claims: Vec<_> = (0..64)
        .map(|n| {
            let mutex = locks.mutex(format!("{}-{n}", if n % 8 == 0 { "theirs" } else { "mine" }));
            runtime.spawn(async move { mutex.lock().await })
        })
        .collect();
    for (n, claim) in claims.into_iter().enumerate() {
        let reply = runtime.block_on(claim).unwrap();
        assert_eq!(reply.is_ok(), n % 8 != 0, "{n}: {reply:?}");
    }
    unlock(kept);
}

#[test]
fn foreign_keys_are_never_modified() {
    let server = RedisServer::start();
    let locks = connect(&server.url());
    server.cli(&["HSET", "hash", "field", "1"]);
    server.cli(&["RPUSH", "list", "1"]);
    for name in ["hash", "list"] {
        let error = block_on(locks.mutex(name).lock()).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Rejected, "{error}");
        assert!(error.to_string().contains(name), "the error names the type: {error}");
    }
    // Another library's lock is shown as foreign and can be acquired once it expires.
    server.cli(&["SET", "foreign", "d2f3a1\u{1b}[31m", "PX", "4000"]);
    let holder = block_on(locks.show("foreign")).unwrap().holder.unwrap();
    assert!(holder.foreign.unwrap().starts_with("d2f3a1\\u{1b}"));
    assert!(block_on(locks.mutex("foreign").try_lock()).none_if_busy().unwrap().is_none());
    unlock(lock_soon(&locks.mutex("foreign")));
    // Some libraries write keys without an expiry. Such a lock is never taken over.
    server.cli(&["SET", "endless", "1"]);
    assert!(block_on(locks.mutex("endless").lock_for(ms(100))).none_if_busy().unwrap().is_none());
    assert_eq!(server.cli(&["GET", "endless"]), "1");
}

#[test]
fn renewal_and_unlock_leave_an_overwritten_key_alone() {
    let server = RedisServer::start();
    let locks = connect(&server.url());
    let guard = lock(&locks.mutex("a").ttl(ms(5_000)));
    server.cli(&["SET", "a", "thief"]);
    assert_eq!(block_on(guard.lost()), Loss::Removed);
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::HeldByOther);
    assert_eq!((server.cli(&["GET", "a"]), server.cli(&["PTTL", "a"])), ("thief".into(), "-1".into()));
    // The same applies to a key of another type.
    let guard = lock(&locks.mutex("b").ttl(ms(5_000)));
    server.cli(&["DEL", "b"]);
    server.cli(&["RPUSH", "b", "1"]);
    assert_eq!(block_on(guard.lost()), Loss::Removed);
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::HeldByOther);
    assert_eq!(server.cli(&["TYPE", "b"]), "list");
}

#[test]
fn invalid_names_and_ttls_are_rejected_before_anything_is_sent() {
    let (_server, proxy, locks) = proxied();
    let long = vec![b'x'; 10 << 20];
    for name in [&b""[..], b"leasehold:{a}:fence:a", &long] {
        let error = block_on(locks.mutex(name).lock()).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid);
        assert!(error.to_string().len() < 1_000, "an error of {} bytes", error.to_string().len());
    }
    for ttl in [ms(0), ms(1), ms(400 * 24 * 3_600_000)] {
        assert_eq!(
            block_on(locks.mutex("a").ttl(ttl).lock()).unwrap_err().kind(),
            ErrorKind::Invalid,
            "{ttl:?}"
        );
    }
    assert_eq!(proxy.commands().len(), 0);
    let year = ms(365 * 24 * 3_600_000);
    let guard = lock(&locks.mutex("a").ttl(year));
    assert!(guard.remaining() > year.mul_f64(0.98) && guard.remaining() < year);
    unlock(guard);
}

#[test]
fn look_alike_names_are_different_locks() {
    let server = RedisServer::start();
    let locks = connect(&server.url());
    let names: &[&[u8]] = &[
        b"a",
        b"A",
        "\u{430}".as_bytes(),
        b"a ",
        b" a",
        b"a\0",
        b"\xff\xfe",
        b"\xc3\xa1",
        b"a\xcc\x81",
        b"{a}",
        b"a{}",
        b"{}a",
        b"{a",
        b"a}",
        b"a:b",
        b"a/b",
        b"fence:a",
        b"a\r\n",
        b"*1\r\n$4\r\nPING\r\n",
        b"*",
        b"?",
        b"[a]",
    ];
    let guards: Vec<_> =
        names.iter().map(|name| block_on(locks.mutex(name).try_lock()).expect("free")).collect();
    for name in names {
        assert!(
            block_on(locks.mutex(name).try_lock()).none_if_busy().unwrap().is_none(),
            "{}",
            Name::new(name).unwrap()
        );
    }
    for guard in guards {
        unlock(guard);
    }
}

#[test]
fn invalid_and_unreachable_urls_give_clear_errors() {
    let port = leasehold_chaos::servers::free_port();
    let refused = |url: &str| block_on(leasehold::connect(url)).map(|_: Locks| ()).unwrap_err();
    for (url, kind) in [
        ("no scheme", ErrorKind::Invalid),
        ("gopher://127.0.0.1", ErrorKind::Invalid),
        ("redis://", ErrorKind::Invalid),
        ("redis://:6379", ErrorKind::Invalid),
        ("redis://127.0.0.1:66000", ErrorKind::Invalid),
        (&format!("redis://user:hunter2@127.0.0.1:{port}"), ErrorKind::Unavailable),
        ("redis+unix:///no/such/socket", ErrorKind::Unavailable),
    ] {
        let error = refused(url);
        assert_eq!(error.kind(), kind, "{url}: {error}");
        assert!(!format!("{error} {error:?}").contains("hunter2"), "{error}");
    }
    let server = RedisServer::builder().requirepass("open-sesame").start();
    for url in [server.url(), format!("redis://:hunter2@127.0.0.1:{}", server.port())] {
        let error = refused(&url);
        assert_eq!(error.kind(), ErrorKind::Rejected, "{error}");
        assert!(!format!("{error} {error:?}").contains("hunter2"), "{error}");
        let findings = block_on(leasehold::admin::diagnose(&url));
        assert!(
            findings.iter().any(|finding| finding.severity == leasehold::admin::Severity::Failure),
            "{findings:?}"
        );
    }
}

#[test]
fn waiter_survives_the_server_reaching_maxclients() {
    let (server, proxy, locks) = proxied();
    let holder = lock(&connect(&server.url()).mutex("a").ttl(ms(60_000)));
    let mutex = locks.mutex("a").ttl(ms(20_000)).retry(Retry::constant(ms(20)));
    let waiter = thread::spawn(move || lock_soon(&mutex));
    proxy.wait_for(2, acquires("a"));
    let mut admin = server.connect();
    admin.call(&["CONFIG", "SET", "maxclients", "1"]).unwrap();
    proxy.cut_all();
    let accepted = proxy.accepted();
    eventually("several connections are rejected", || proxy.accepted() >= accepted + 3);
    admin.call(&["CONFIG", "SET", "maxclients", "1000"]).unwrap();
    unlock(holder);
    unlock(waiter.join().unwrap());
}

/// A server behind a fixed address returns these errors during a failover or while its replica restarts.
#[test]
fn waiter_survives_temporarily_rejected_writes() {
    fn lacks_replicas(server: &RedisServer, lacks: bool) {
        server.cli(&["CONFIG", "SET", "min-replicas-to-write", if lacks { "1" } else { "0" }]);
    }
    fn is_replica(server: &RedisServer, is_one: bool) {
        let port = leasehold_chaos::servers::free_port().to_string();
        server.cli(&if is_one { ["REPLICAOF", "127.0.0.1", &port] } else { ["REPLICAOF", "NO", "ONE"] });
    }
    type Refuse = fn(&RedisServer, bool);
    for (what, refuse) in [("NOREPLICAS", lacks_replicas as Refuse), ("READONLY", is_replica)] {
        let server = RedisServer::start();
        let holder = lock(&connect(&server.url()).mutex("a"));
        let waiter = Waiter::start(&connect(&server.url()).mutex("a").ttl(ms(3_000)));
        refuse(&server, true);
        let errors = || server.cli(&["INFO", "errorstats"]).matches(&format!("errorstat_{what}:")).count();
        eventually("a refresh is rejected", || errors() == 1);
        assert!(
            block_on(connect(&server.url()).mutex("b").try_lock()).none_if_busy().unwrap_err().is_transient(),
            "{what}"
        );
        refuse(&server, false);
        assert_eq!(block_on(holder.unlock()).unwrap(), Released::Released, "{what}");
        assert_eq!(block_on(waiter.guard().unlock()).unwrap(), Released::Released, "{what}");
    }
}
