//! The period after a flush. A test that needs it to last stops the server's clock.

use leasehold::admin::{Broken, Record};
use leasehold::store::{Acquired, Claim, Held, Revoked, Store as _};
use leasehold::{Guard, Locks, Loss, Status, clock};
use leasehold_chaos::default_grace::FLUSH_RECORD;
use leasehold_chaos::eventually;
use leasehold_chaos::servers::RedisServer;
use leasehold_chaos::site::Kind;
use pollster::block_on;

use super::observer;
use crate::support::default_grace::{
    EVERY_MODE, assert_flush_is_outlasted, assert_kept, await_reclaims, hold_all, refusal,
};
use crate::support::faults::{HOUR, Waiter, connect, in_time, lock_soon, proxied, unlock};
use crate::support::redis::{CLOCK_KEY, has_key, serve_in_any_order, side_key};
use crate::support::redis_server::{claim, store};

fn with_own_clock() -> RedisServer {
    RedisServer::builder().own_clock().start()
}

/// Takes the lock `x` in database 0, and waits for its first renewal. The second is minutes away.
fn renewed(server: &RedisServer, locks: &Locks) -> Guard {
    let guard = lock_soon(&locks.mutex("x").ttl(HOUR));
    server.await_flush_listeners(0, 1);
    guard
}

/// Takes the lock `x` so that a default client would listen for a flush.
fn extended(url: &str) -> Guard {
    let guard = lock_soon(&connect(url).mutex("x").ttl(HOUR));
    block_on(guard.extend(HOUR)).unwrap();
    guard
}

/// Asserts that the clients who have extended their locks do not listen. A later one in database 9 does by then.
#[track_caller]
fn assert_nobody_listens(server: &RedisServer) {
    let later = lock_soon(&connect(&(server.url() + "/9")).mutex("x").ttl(HOUR));
    server.await_flush_listeners(9, 1);
    assert_eq!(server.cli(&["PUBSUB", "CHANNELS", "leasehold:held:*"]), "leasehold:held:9");
    unlock(later);
}

#[track_caller]
fn assert_lost(guard: &Guard) {
    let _ = block_on(guard.extend(HOUR));
    assert_eq!(guard.status(), Status::Lost);
}

fn every_kind_outlasts(flush: &str, database: u8, options: &str) {
    let server = with_own_clock();
    let url = format!("{}/{database}{options}", server.url());
    let locks = connect(&url);
    let mut guards = hold_all(&locks, &EVERY_MODE);
    guards.push(lock_soon(&locks.mutex("fixed").ttl(HOUR).renew(false)));
    guards.push(block_on(locks.election("leader").ttl(HOUR).campaign()).unwrap());
    guards.extend(block_on(locks.all(["a", "b"]).ttl(HOUR).lock()).unwrap().into_guards());
    for _ in 0..2 {
        assert_flush_is_outlasted(&server, flush, database, &url, &guards);
    }
    assert_kept(&url, guards);
}

#[test]
fn every_kind_of_lock_outlasts_a_flush() {
    every_kind_outlasts("FLUSHDB", 0, "");
    every_kind_outlasts("FLUSHALL", 0, "?keep_tokens=1m");
}

#[test]
fn every_kind_of_lock_outlasts_a_flush_in_another_database() {
    every_kind_outlasts("FLUSHDB", 3, "");
    every_kind_outlasts("FLUSHALL", 3, "");
}

#[test]
fn rival_recalls_the_holder() {
    let server = with_own_clock();
    let guards = vec![renewed(&server, &connect(&server.url()))];
    assert_flush_is_outlasted(&server, "FLUSHDB", 0, &server.url(), &guards);
    assert_kept(&server.url(), guards);
}

#[test]
fn holder_needs_no_rival_to_keep_its_lock() {
    let server = with_own_clock();
    let locks = connect(&server.url());
    let (guard, finishing) = (renewed(&server, &locks), lock_soon(&locks.mutex("y").ttl(HOUR)));
    server.stop_clock();
    server.cli(&["FLUSHDB"]);
    unlock(finishing);
    block_on(guard.extend(HOUR)).unwrap();
    server.resume_clock();
    assert_kept(&server.url(), vec![guard]);
}

#[test]
fn only_a_large_step_back_of_the_clock_ends_the_period() {
    let server = with_own_clock();
    let _guard = renewed(&server, &connect(&server.url()));
    server.stop_clock();
    server.cli(&["FLUSHDB"]);
    for (offset, is_running) in [(0, true), (-100_000, true), (-60_000_000, false)] {
        server.set_clock_offset(offset);
        assert_eq!(refusal(&server.url()).is_some(), is_running, "{offset}");
    }
}

#[test]
fn waiters_stay_behind_the_holder() {
    let server = with_own_clock();
    let guards = [renewed(&server, &connect(&server.url()))];
    let waiters = [(); 2].map(|()| Waiter::start(&connect(&server.url()).mutex("x")));
    assert_flush_is_outlasted(&server, "FLUSHALL", 0, &server.url(), &guards);
    let observer = observer(&server);
    eventually("both have queued again", || block_on(observer.show("x")).unwrap().waiters == 2);
    let [guard] = guards;
    let token = guard.fencing_token();
    unlock(guard);
    serve_in_any_order(token, waiters.into());
}

/// Any grant would write the clock key, and so end the period.
#[test]
fn note_waits_for_the_period() {
    let server = with_own_clock();
    let guards = vec![renewed(&server, &connect(&server.url()))];
    let writer = connect(&server.url());
    server.stop_clock();
    server.cli(&["FLUSHDB"]);
    let writing =
        std::thread::spawn(move || block_on(writer.write_note("x", "mine", &Record::default(), HOUR)));
    await_reclaims(&observer(&server), &guards);
    assert!(!has_key(&server, CLOCK_KEY));
    server.resume_clock();
    writing.join().unwrap().unwrap();
    assert_kept(&server.url(), guards);
}

#[test]
fn deleted_lock_stays_lost_in_a_period() {
    let server = with_own_clock();
    let guard = renewed(&server, &connect(&server.url()));
    server.stop_clock();
    assert_eq!(server.cli(&["DEL", "x", CLOCK_KEY]), "2");
    assert!(refusal(&server.url()).is_some());
    assert_eq!(in_time("the holder is recalled", guard.lost()), Loss::Removed);
    assert!(!has_key(&server, "x"));
}

#[test]
fn lock_that_is_deleted_after_the_period_stays_lost() {
    let server = with_own_clock();
    let guards = [renewed(&server, &connect(&server.url()))];
    assert_flush_is_outlasted(&server, "FLUSHDB", 0, &server.url(), &guards);
    // Nothing is granted, so the clock key stays missing.
    server.set_clock_offset(1_000_000);
    server.cli(&["DEL", "x", "leasehold:index:"]);
    assert_lost(&guards[0]);
}

#[test]
fn victim_of_a_revocation_is_told_before_a_flush_can_undo_it() {
    let revocations: [fn(&str, &Guard); 2] = [
        |url, guard| {
            let broken = block_on(connect(url).break_lock("x", guard.fencing_token(), "hangs", HOUR));
            assert!(matches!(broken, Ok(Broken::Broken(_))), "{broken:?}");
        },
        // This is the request of `take_over`.
        |url, guard| {
            let victim = Held::unanswered(&Claim::new(guard.name().clone(), guard.claim_id(), HOUR));
            let revoked = block_on(async { store(url).await.unwrap().revoke(&victim, &claim("x")).await });
            assert!(matches!(revoked, Ok(Revoked::Revoked(_))), "{revoked:?}");
        },
    ];
    for revoke in revocations {
        let server = RedisServer::start();
        let guard = renewed(&server, &connect(&server.url()));
        revoke(&server.url(), &guard);
        in_time("the victim is told", guard.lost());
        server.cli(&["FLUSHDB"]);
        assert_lost(&guard);
        assert!(!has_key(&server, "x"));
    }
}

#[test]
fn used_handle_stays_used() {
    let server = with_own_clock();
    let mutex = connect(&server.url()).mutex("x").ttl(HOUR);
    let handle = block_on(lock_soon(&mutex).hand_over()).unwrap();
    let guards = vec![block_on(mutex.take_over(&handle)).unwrap()];
    assert_flush_is_outlasted(&server, "FLUSHDB", 0, &server.url(), &guards);
    assert!(block_on(mutex.take_over(&handle)).is_err());
    assert_kept(&server.url(), guards);
}

#[test]
fn flush_delays_nobody_without_a_renewed_lock_in_its_database() {
    let server = RedisServer::start();
    let (idle, elsewhere) = (connect(&server.url()), extended(&(server.url() + "/5")));
    server.await_flush_listeners(5, 1);
    unlock(renewed(&server, &idle));
    server.await_flush_listeners(0, 0);
    // Such as a monitoring tool.
    let mut bystander = server.connect();
    bystander.call(&["PSUBSCRIBE", "*"]).unwrap();

    let suite = block_on(store(&server.url())).unwrap();
    for _ in 0..3 {
        server.cli(&["FLUSHDB"]);
        assert!(matches!(block_on(suite.acquire(&claim("x"))), Ok(Acquired::Granted(_))));
        assert!(!has_key(&server, FLUSH_RECORD));
    }
    unlock(elsewhere);
}

#[test]
fn client_listens_only_while_it_has_a_renewed_lock() {
    let server = RedisServer::start();
    let locks = connect(&server.url());
    assert_nobody_listens(&server);
    let endings: [fn(&RedisServer, Guard); 4] = [
        |_, guard| unlock(guard),
        |_, guard| drop(guard),
        |server, guard| {
            server.cli(&["DEL", "x"]);
            assert_lost(&guard);
        },
        |_, guard| drop(block_on(guard.hand_over()).unwrap()),
    ];
    for end in endings {
        end(&server, renewed(&server, &locks));
        eventually("it subscribes to nothing", || server.cli(&["PUBSUB", "CHANNELS"]).is_empty());
    }
}

#[test]
fn holder_listens_again_on_a_new_connection() {
    let server = with_own_clock();
    let guards = vec![renewed(&server, &connect(&server.url()))];
    assert_eq!(server.cli(&["CLIENT", "KILL", "TYPE", "pubsub"]), "1");
    assert_flush_is_outlasted(&server, "FLUSHDB", 0, &server.url(), &guards);
    assert_kept(&server.url(), guards);
}

#[test]
fn empty_restart_does_not_count_as_a_flush_too() {
    let (mut server, proxy, locks) = proxied();
    let guards = [renewed(&server, &locks)];
    proxy.refuse(true);
    server.restart();
    server.begin_default_grace(HOUR);
    proxy.refuse(false);
    await_reclaims(&observer(&server), &guards);
    server.await_flush_listeners(0, 1);
    server.end_default_grace();
    assert!(refusal(&server.url()).is_none());
}

#[test]
fn user_of_the_manual_needs_no_further_permission() {
    let server = RedisServer::builder().own_clock().rented("lock:").start();
    let url = server.url();
    let guards = hold_all(&connect(&url), &EVERY_MODE);
    server.await_flush_listeners(0, 1);
    server.cli(&["ACL", "LOG", "RESET"]);
    assert_flush_is_outlasted(&server, "FLUSHDB", 0, &url, &guards);
    assert_kept(&url, guards);
    server.await_flush_listeners(0, 0);
    let denied = server.cli(&["ACL", "LOG"]);
    assert!(denied.is_empty(), "{denied}");
}

#[test]
fn user_who_may_not_count_listeners_is_protected() {
    let server = RedisServer::builder().own_clock().user("app on >secret ~* &* +@all -pubsub").start();
    let url = server.url().replace("//", "//app:secret@");
    server.cli(&["FLUSHDB"]);
    assert!(refusal(&url).is_none() && !has_key(&server, FLUSH_RECORD));
    let guards = vec![extended(&url)];
    assert_flush_is_outlasted(&server, "FLUSHDB", 0, &url, &guards);
    assert_kept(&url, guards);
}

#[test]
fn user_without_channels_locks_but_is_not_protected() {
    let server = RedisServer::builder().user("app on >secret ~* resetchannels +@all").start();
    let url = server.url().replace("//", "//app:secret@");
    let guard = extended(&url);
    eventually("the subscription is refused", || server.cli(&["ACL", "LOG"]).contains("leasehold:held:0"));
    block_on(guard.extend(HOUR)).unwrap();
    server.cli(&["FLUSHDB"]);
    assert!(refusal(&url).is_none());
    assert_lost(&guard);
    unlock(extended(&url));
}

#[test]
fn grace_off_neither_listens_nor_waits() {
    let server = RedisServer::start();
    let off = server.url() + "?grace=off";
    let guard = extended(&off);
    assert_nobody_listens(&server);
    server.cli(&["FLUSHDB"]);
    assert_lost(&guard);

    let _listening = renewed(&server, &connect(&server.url()));
    for url in [off.clone(), off + "&keep_tokens=1m"] {
        server.cli(&["FLUSHDB"]);
        assert!(refusal(&url).is_none(), "{url}");
    }
}

/// Fills the server to 95 % of its limit, with so many keys that freeing them takes a while.
fn fill(server: &RedisServer, policy: &str) {
    server.cli(&["EVAL", "for n = 1, 100000 do redis.call('SET', n, string.rep('x', 300)) end", "0"]);
    let memory = server.cli(&["INFO", "memory"]);
    let used: u64 = memory.lines().find_map(|it| it.strip_prefix("used_memory:")?.parse().ok()).unwrap();
    assert_eq!(server.cli(&["CONFIG", "SET", "maxmemory", &(used / 95 * 100).to_string()]), "OK");
    assert_eq!(server.cli(&["CONFIG", "SET", "maxmemory-policy", policy]), "OK");
}

#[test]
fn flush_is_no_eviction_while_it_still_frees_memory() {
    let server = RedisServer::start();
    let _guard = renewed(&server, &connect(&server.url()));
    fill(&server, "allkeys-lru");
    let (mut admin, script) = (server.connect(), leasehold::stores::redis::acquire_script());
    let rival = format!("lh1:{:032}:", 1);
    admin.call(&["MULTI"]).unwrap();
    admin.call(&["FLUSHDB", "ASYNC"]).unwrap();
    admin.call(&["EVAL", script, "2", "x", &side_key("x", "fence"), &rival, "{}", "60000"]).unwrap();
    let replies = admin.call(&["EXEC"]).unwrap().to_string();
    assert!(replies.contains("FLUSHED"), "{replies}");
}

#[test]
fn full_server_that_evicts_any_key_has_no_period() {
    for (policy, has_period) in [("allkeys-lru", false), ("volatile-lru", true)] {
        let server = with_own_clock();
        let guard = renewed(&server, &connect(&server.url()));
        fill(&server, policy);
        server.stop_clock();
        server.cli(&["DEL", CLOCK_KEY]);
        assert_eq!(refusal(&server.url()).is_some(), has_period, "{policy}");

        // A flush makes room.
        let guards = vec![guard];
        assert_flush_is_outlasted(&server, "FLUSHDB", 0, &server.url(), &guards);
        assert_kept(&server.url(), guards);
    }
}

#[test]
fn nodes_of_a_quorum_or_a_ring_neither_listen_nor_wait() {
    for kind in [Kind::Quorum, Kind::Ring] {
        let nodes = [(); 3].map(|()| RedisServer::start());
        let url = kind.url_of(nodes.iter().map(RedisServer::url));
        let guard = extended(&url);
        nodes.iter().for_each(assert_nobody_listens);
        unlock(guard);

        // A node never has the clock key, whoever else listens there.
        let _listeners = nodes.each_ref().map(|node| {
            let mut listener = node.connect();
            listener.call(&["SUBSCRIBE", "leasehold:held:0"]).unwrap();
            listener
        });
        unlock(lock_soon(&connect(&url).mutex(clock::claim_id().to_string())));
        assert!(!nodes.iter().any(|node| has_key(node, FLUSH_RECORD)), "{url}");
    }
}
