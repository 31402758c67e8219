//! What a period means for those who want a lock.

use std::thread;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _, TryFutureExt as _};
use leasehold::admin::Broken;
use leasehold::{Connector, ErrorKind, Locks, Mode, NoneIfBusy, blocking, clock};
use leasehold_chaos::eventually;
use leasehold_chaos::proxy::Command;
use leasehold_chaos::servers::RedisServer;
use leasehold_chaos::site::Kind;
use pollster::block_on;

use super::{disconnect_clients, observer};
use crate::support::default_grace::{PERMIT, assert_new_client_gets_its_locks, await_refusal};
use crate::support::faults::{HOUR, Waiter, connect, in_time, lock_soon, ms, proxied_to, unlock, warm_up};
use crate::support::redis::has_key;
use crate::support::requests::redis::{listens_for_flush, renews};

fn active_client(server: &RedisServer) -> Locks {
    let locks = connect(&server.url());
    warm_up(&locks);
    locks
}

#[test]
fn short_limits_fail_no_call_of_a_new_client() {
    for (kind, count) in [(Kind::Redis, 1), (Kind::Quorum, 3), (Kind::Ring, 3), (Kind::ChangingRing, 2)] {
        let nodes: Vec<_> = (0..count).map(|_| RedisServer::fresh()).collect();
        assert_new_client_gets_its_locks(&kind.url_of(nodes.iter().map(RedisServer::url)));
    }
}

#[test]
fn every_kind_of_first_call_waits_for_the_whole_period() {
    let calls: [fn(&str) -> bool; 6] = [
        |url| {
            block_on(Connector::new(url).connect_lazy().unwrap().mutex("x").try_lock())
                .none_if_busy()
                .unwrap()
                .is_some()
        },
        |url| block_on(connect(url).all(["x", "y"]).try_lock()).none_if_busy().unwrap().is_some(),
        |url| block_on(connect(url).semaphore("x", 2).try_acquire()).none_if_busy().unwrap().is_some(),
        |url| block_on(connect(url).mutex("x").max_wait(ms(900)).lock()).is_ok(),
        |url| blocking::connect(url).unwrap().mutex("x").try_lock().none_if_busy().unwrap().is_some(),
        |url| {
            blocking::connect(url).unwrap().rw_lock("x").read_for(ms(900)).none_if_busy().unwrap().is_some()
        },
    ];
    for (number, is_granted) in calls.into_iter().enumerate() {
        let (server, began) = (RedisServer::fresh(), clock::now());
        assert!(is_granted(&server.url()), "call {number}");
        assert!(clock::now().since(began) >= ms(990), "call {number}");
    }
}

#[test]
fn first_of_two_callers_wins() {
    for shares_a_client in [true, false] {
        let server = RedisServer::start();
        server.begin_default_grace(ms(4_000));
        let locks = connect(&server.url());
        let first = locks.mutex("x");
        let first = thread::spawn(move || lock_soon(&first));
        let watcher = connect(&server.url());
        eventually("the period is almost over", || {
            block_on(watcher.show("x")).unwrap().grace_left.is_none_or(|left| left < ms(100))
        });
        let second = if shares_a_client { locks } else { connect(&server.url()) };
        assert!(in_time("its turn comes", second.mutex("x").try_lock()).none_if_busy().unwrap().is_none());
        unlock(first.join().unwrap());
    }
}

#[test]
fn lock_is_broken_after_the_period() {
    let server = RedisServer::start();
    let token = block_on(lock_soon(&observer(&server).mutex("x").ttl(HOUR)).leak()).unwrap();
    let began = clock::now();
    server.begin_default_grace(ms(2_000));
    let broken = in_time("the period ends", connect(&server.url()).break_lock("x", token, "hangs", ms(0)));
    assert!(matches!(broken, Ok(Broken::Broken(_))), "{broken:?}");
    assert!(clock::now().since(began) >= ms(1_990));
}

#[test]
fn active_client_waits_beyond_its_limits() {
    let server = RedisServer::start();
    let locks = active_client(&server);
    let began = clock::now();
    server.begin_default_grace(ms(3_000));
    disconnect_clients(&server);
    // A request on the closed connection may fail.
    eventually("it has reconnected", || block_on(locks.show("x")).is_ok());
    let is_granted: [&(dyn Fn() -> bool + Sync); 3] = [
        &|| in_time("the period ends", locks.mutex("a").try_lock()).none_if_busy().unwrap().is_some(),
        &|| {
            in_time("the period ends", locks.mutex("b").lock_for(ms(1_000))).none_if_busy().unwrap().is_some()
        },
        &|| in_time("the period ends", locks.all(["c", "d"]).try_lock()).none_if_busy().unwrap().is_some(),
    ];
    thread::scope(|scope| {
        for is_granted in is_granted {
            scope.spawn(move || assert!(is_granted() && clock::now().since(began) >= ms(2_990)));
        }
    });
}

#[test]
fn calls_beyond_the_lock_and_its_queue_are_turned_away_during_the_period() {
    let server = RedisServer::start();
    server.begin_default_grace(HOUR);
    let locks = connect(&server.url());
    let (mutex, set) = (locks.mutex("x").max_queue(3), locks.all(["y", "z"]).max_queue(3));
    let single = (0..12).map(|_| mutex.lock().map_ok(drop).boxed());
    let mut calls: FuturesUnordered<_> =
        single.chain((0..12).map(|_| set.lock().map_ok(drop).boxed())).collect();
    for _ in 0..16 {
        let error = in_time("a call is turned away", calls.next()).unwrap().unwrap_err();
        assert!(
            error.kind() == ErrorKind::QueueFull && error.to_string().contains("grace period"),
            "{error}"
        );
    }
    assert!(in_time("the try is turned away", mutex.try_lock()).none_if_busy().unwrap().is_none());
    assert!(in_time("the try is turned away", set.try_lock()).none_if_busy().unwrap().is_none());
    assert!(calls.next().now_or_never().is_none(), "four wait for each");

    drop(calls);
    let refusal = await_refusal(&locks, "x");
    assert!(
        refusal.kind() == ErrorKind::Unavailable && refusal.to_string().contains("grace=off"),
        "{refusal}"
    );
}

#[test]
fn release_during_the_period_hands_nothing_off() {
    let server = RedisServer::start();
    let (locks, rival) = (connect(&server.url()), connect(&server.url()));
    let (guard, waiter) = (lock_soon(&locks.mutex("x").ttl(HOUR)), Waiter::start(&rival.mutex("x")));
    server.begin_default_grace(HOUR);
    disconnect_clients(&server);
    await_refusal(&locks, "free");
    await_refusal(&rival, "free");
    unlock(guard);
    assert!(!has_key(&server, "x") && !waiter.has_ended());
}

#[test]
fn free_lock_takes_the_same_commands_as_with_grace_off() {
    let [default, off] = ["", "?grace=off"].map(|options| {
        let (_server, proxy, locks) = proxied_to(RedisServer::start(), options);
        for mode in [Mode::Exclusive, Mode::Shared, PERMIT] {
            unlock(lock_soon(&locks.mutex("x").mode(mode)));
        }
        // Only one of the scripts checks for a flush. The arguments after the number of keys differ from claim to claim.
        let shape = |command: Command| (command.name(), command.args[2].clone(), command.args.len());
        let commands = proxy.commands().into_iter().filter(|it| !renews("x")(it) && !listens_for_flush(it));
        commands.filter(|command| command.name() != "EVAL").map(shape).collect::<Vec<_>>()
    });
    assert_eq!(default.len(), 6);
    assert_eq!(default, off);
}
