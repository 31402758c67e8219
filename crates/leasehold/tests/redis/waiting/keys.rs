//! Waiting when the keys are deleted, corrupted or written by another library, and when the server restarts
//! or runs out of memory.

use leasehold::{ErrorKind, Guard, Locks, Loss, NoneIfBusy, Released, Status, clock};
use leasehold_chaos::eventually;
use leasehold_chaos::servers::RedisServer;
use pollster::block_on;

use super::waiting_channels;
use crate::support::faults::{
    HOUR, Waiter, assert_no_queue, connect, lock, ms, proxied, proxied_to, queue_len, unlock,
};
use crate::support::redis::{Expiries, serve_in_any_order};
use crate::support::requests::redis::{about, refreshes};

const QUEUE: &str = "leasehold:{a}:queue:a";
const ALIVE: &str = "leasehold:{a}:alive:a";
const ORDER: &str = "leasehold:{a}:order:a";
const FENCE: &str = "leasehold:{a}:fence:a";

/// A holder and two waiters in separate processes, each with a TTL of 9 s.
fn holder_and_two_waiters(server: &RedisServer) -> (Guard, Waiter, Waiter) {
    holder_with_options_and_two_waiters(server, "")
}

fn holder_with_options_and_two_waiters(server: &RedisServer, options: &str) -> (Guard, Waiter, Waiter) {
    let holder = lock(&connect(&(server.url() + options)).mutex("a").ttl(ms(9_000)));
    // Waiters also look at a lock when it is due to expire, which must not stand in for a refresh.
    block_on(holder.extend(HOUR)).unwrap();
    let waiter = || Waiter::start(&connect(&server.url()).mutex("a").ttl(ms(9_000)));
    (holder, waiter(), waiter())
}

/// Asserts that both get the lock in order.
#[track_caller]
fn both_in_turn(first: Waiter, second: Waiter) {
    let guard = first.guard();
    let token = guard.fencing_token();
    assert!(!second.has_ended());
    unlock(guard);
    let guard = second.guard();
    assert!(guard.fencing_token() > token);
    unlock(guard);
}

#[test]
fn manually_deleted_lock_goes_to_the_first_waiter() {
    let server = RedisServer::start();
    let (holder, first, second) = holder_and_two_waiters(&server);
    server.cli(&["DEL", "a"]);
    both_in_turn(first, second);
    assert_eq!(block_on(holder.lost()), Loss::Removed);
    assert_eq!(block_on(holder.unlock()).unwrap(), Released::NotHeld);
    assert_no_queue(&server, "a");
}

#[test]
fn lock_released_by_another_library_goes_to_the_first_waiter() {
    let server = RedisServer::start();
    let (_holder, first, second) = holder_and_two_waiters(&server);
    let value = server.cli(&["GET", "a"]);
    let compare_and_delete =
        "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) end return 0";
    assert_eq!(server.cli(&["EVAL", compare_and_delete, "1", "a", &value]), "1");
    both_in_turn(first, second);
    assert_no_queue(&server, "a");
}

#[test]
fn waiter_entry_is_extended_while_it_waits() {
    let server = RedisServer::start();
    let (holder, first, second) = holder_and_two_waiters(&server);
    let entry = format!("leasehold:{{a}}:waiter:a:{}", server.cli(&["ZRANGE", ORDER, "0", "-1"]));
    let left = || server.cli(&["PTTL", &entry]).parse::<i64>().unwrap();
    // The entry lasts a minute and is extended only during four of every sixteen seconds.
    eventually("most refreshes do not extend the entry", || left() < 50_000);
    eventually("the entry is extended", || left() > 55_000);
    unlock(holder);
    both_in_turn(first, second);
    assert_no_queue(&server, "a");
}

#[test]
fn waiters_rejoin_after_flushall() {
    let server = RedisServer::start();
    // By default, the holder would reclaim its lock.
    let (holder, first, second) = holder_with_options_and_two_waiters(&server, "?grace=off");
    let token = holder.fencing_token();
    let expiries = Expiries::watch(&server, "a");
    server.cli(&["FLUSHALL"]);
    assert_eq!(block_on(holder.lost()), Loss::Removed);
    serve_in_any_order(token, vec![first, second]);
    assert_eq!(expiries.count(), 0, "no lease had to expire");
    assert_no_queue(&server, "a");
}

#[test]
fn foreign_lock_is_polled_with_backoff_and_passed_on_in_order() {
    let (server, proxy, locks) = proxied();
    assert_eq!(server.cli(&["SET", "a", "somebody", "NX", "PX", "600000"]), "OK");
    let mutex = |locks: &Locks| locks.mutex("a").ttl(ms(30_000)).max_queue(2);
    let first = Waiter::start(&mutex(&locks));
    let second = Waiter::start(&mutex(&connect(&server.url())));
    let error = block_on(mutex(&connect(&server.url())).lock()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::QueueFull, "{error}");
    // The first waiter polls, backing off from 10 ms to 500 ms.
    let start = clock::now();
    proxy.wait_for(12, refreshes("a"));
    let settled = clock::now();
    proxy.forget();
    proxy.wait_for(8, refreshes("a"));
    let (eight, twelve) = (clock::now().since(settled), settled.since(start));
    println!("first 12 polls in {twelve:?}, next 8 in {eight:?}");
    assert!(eight > ms(7 * 250), "at most one poll every 250 ms: {eight:?}");
    let others = proxy.count(|command| about("a")(command) && !refreshes("a")(command));
    assert_eq!(others, 0, "only refreshes are sent");
    assert_eq!(server.cli(&["GET", "a"]), "somebody", "the foreign value is unchanged");
    server.cli(&["DEL", "a"]);
    both_in_turn(first, second);
    assert_no_queue(&server, "a");
}

#[test]
fn expired_foreign_lock_is_passed_on_in_order() {
    let (server, _proxy, locks) = proxied();
    assert_eq!(server.cli(&["SET", "a", "somebody", "NX", "PX", "600000"]), "OK");
    let first = Waiter::start(&locks.mutex("a"));
    let second = Waiter::start(&connect(&server.url()).mutex("a"));
    let shortened = clock::now();
    assert_eq!(server.cli(&["PEXPIRE", "a", "1500"]), "1");
    both_in_turn(first, second);
    let waited = clock::now().since(shortened);
    assert!(waited >= ms(1_500), "{waited:?}");
    assert_no_queue(&server, "a");
}

#[test]
fn queue_survives_a_restart_with_persistence() {
    let server = RedisServer::builder().args(["--appendonly", "yes", "--appendfsync", "always"]).start();
    let (mut server, proxy, locks) = proxied_to(server, "");
    let direct = connect(&server.url());
    let holder = lock(&direct.mutex("a"));
    let first = Waiter::start(&locks.mutex("a"));
    let second = Waiter::start(&direct.mutex("a"));
    server.restart();
    eventually("both waiters resubscribe", || {
        waiting_channels(&server).lines().count() == 2 && queue_len(&server, "a") == 2
    });
    assert!(proxy.count(about("a")) > 0);
    assert_ne!(holder.status(), Status::Lost);
    unlock(holder);
    both_in_turn(first, second);
    assert_no_queue(&server, "a");
}

#[test]
fn waiters_rejoin_after_a_restart_without_persistence() {
    let mut server = RedisServer::start();
    let (holder, first, second) = holder_and_two_waiters(&server);
    let token = holder.fencing_token();
    server.restart();
    eventually("the holder has reclaimed its lock, and both wait again", || {
        server.cli(&["GET", "a"]).contains(&token.to_string()) && queue_len(&server, "a") == 2
    });
    unlock(holder);
    serve_in_any_order(token, vec![first, second]);
    assert_no_queue(&server, "a");
}

#[test]
fn entry_that_cannot_be_read_is_dropped() {
    let server = RedisServer::start();
    let holder = lock(&connect(&server.url()).mutex("a"));
    server.cli(&["LPUSH", QUEUE, "2 something new"]);
    let waiter = Waiter::start(&connect(&server.url()).mutex("a"));
    unlock(holder);
    unlock(waiter.guard());
    assert_no_queue(&server, "a");
}

#[test]
fn malformed_messages_are_ignored() {
    let server = RedisServer::start();
    let (holder, first, second) = holder_and_two_waiters(&server);
    let entry = server.cli(&["LINDEX", QUEUE, "0"]);
    let claim = entry.split(' ').nth(1).unwrap();
    for channel in server.cli(&["PUBSUB", "CHANNELS"]).lines() {
        for message in ["", "1", "garbage", "1 x y z", &format!("2 {claim} 9000000000000000 3000 1 a")] {
            assert_eq!(server.cli(&["PUBLISH", channel, message]), "1");
        }
    }
    // A well-formed message about a request that was never sent is at most a hint.
    let forged = format!("1 {claim} 9000000000000000 3000 999999 a");
    assert_eq!(server.cli(&["PUBLISH", entry.split(' ').nth(2).unwrap(), &forged]), "1");
    assert_eq!(queue_len(&server, "a"), 2);
    // Replies to the next refreshes arrive after those messages.
    let liveness = server.cli(&["HVALS", ALIVE]);
    eventually("both waiters refresh", || {
        let now = server.cli(&["HVALS", ALIVE]);
        liveness.lines().all(|line| !now.contains(line))
    });
    assert!(!first.has_ended() && !second.has_ended() && holder.status() == Status::Held);
    unlock(holder);
    both_in_turn(first, second);
    assert_no_queue(&server, "a");
}

#[test]
fn side_key_of_another_type_rejects_claims_but_allows_release() {
    for key in [QUEUE, ALIVE, ORDER, FENCE] {
        let server = RedisServer::start();
        let holder = lock(&connect(&server.url()).mutex("a"));
        let waiting = connect(&server.url()).mutex("a").ttl(ms(3_000));
        let (sender, joined) = std::sync::mpsc::channel();
        let mutex = waiting.clone().on_wait(move |_| {
            let _ = sender.send(());
        });
        let waiter = std::thread::spawn(move || {
            block_on(mutex.lock_for(leasehold_chaos::WAIT_TIMEOUT)).none_if_busy()
        });
        joined.recv_timeout(leasehold_chaos::WAIT_TIMEOUT).unwrap();
        server.cli(&["DEL", key]);
        server.cli(&["SADD", key, "x"]);
        // New claims fail immediately, and waiters at their next refresh.
        let error = block_on(waiting.clone().lock()).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Rejected, "{key}: {error}");
        assert_eq!(block_on(holder.unlock()).unwrap(), Released::Released, "{key}");
        assert_eq!(server.cli(&["TYPE", key]), "set", "{key} is unchanged");
        match waiter.join().unwrap() {
            Err(error) => assert_eq!(error.kind(), ErrorKind::Rejected, "{key}: {error}"),
            Ok(guard) => {
                let guard = guard.unwrap_or_else(|| panic!("{key}: the waiter timed out"));
                assert_eq!(block_on(guard.unlock()).unwrap(), Released::Released, "{key}");
            }
        }
        // Delete all queue keys, as the error advises. The others would otherwise linger for a minute.
        server.cli(&["DEL", key, QUEUE, ALIVE, ORDER]);
        assert_eq!(block_on(lock(&waiting).unlock()).unwrap(), Released::Released, "{key}");
        assert_no_queue(&server, "a");
    }
}

#[test]
fn full_server_hands_off_but_rejects_new_claims() {
    let (server, _proxy, locks) = proxied();
    let holder = lock(&connect(&server.url()).mutex("a"));
    let waiter = Waiter::start(&locks.mutex("a").ttl(ms(3_000)));
    server.cli(&["CONFIG", "SET", "maxmemory", "1"]);
    // A hand-off frees memory before it allocates any.
    unlock(holder);
    let guard = waiter.guard();
    let error = block_on(locks.mutex("b").lock()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Rejected, "{error}");
    let error = block_on(connect(&server.url()).mutex("a").lock()).unwrap_err();
    assert!(error.to_string().contains("memory"), "joining the queue fails: {error}");
    unlock(guard);
    server.cli(&["CONFIG", "SET", "maxmemory", "0"]);
    unlock(lock(&locks.mutex("a")));
    assert_no_queue(&server, "a");
}
