//! What a period means for those who want a lock.

use std::thread;

use leasehold::admin::Broken;
use leasehold::{Connector, ErrorKind, Locks, Mode, blocking, clock};
use leasehold_chaos::eventually;
use leasehold_chaos::proxy::Command;
use leasehold_chaos::servers::RedisServer;
use leasehold_chaos::site::Kind;
use pollster::block_on;

use super::{disconnect_clients, observer};
use crate::support::default_grace::{PERMIT, assert_new_client_gets_its_locks, await_refusal};
use crate::support::faults::{HOUR, Waiter, connect, in_time, lock_soon, ms, proxied_to, unlock, warm_up};
use crate::support::redis::has_key;
use crate::support::requests::redis::renews;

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
        |url| block_on(Connector::new(url).connect_lazy().unwrap().mutex("x").try_lock()).unwrap().is_some(),
        |url| block_on(connect(url).all(["x", "y"]).try_lock()).unwrap().is_some(),
        |url| block_on(connect(url).semaphore("x", 2).try_acquire()).unwrap().is_some(),
        |url| block_on(connect(url).mutex("x").max_wait(ms(900)).lock()).is_ok(),
        |url| blocking::connect(url).unwrap().mutex("x").try_lock().unwrap().is_some(),
        |url| blocking::connect(url).unwrap().rw_lock("x").read_for(ms(900)).unwrap().is_some(),
    ];
    for (number, is_granted) in calls.into_iter().enumerate() {
        let (server, began) = (RedisServer::fresh(), clock::now());
        assert!(is_granted(&server.url()), "call {number}");
        assert!(clock::now().since(began) >= ms(990), "call {number}");
    }
}

#[test]
#[ignore = "takes a minute: scripts/test grace"]
fn idle_client_waits_like_a_new_one() {
    let mut server = RedisServer::start();
    let locks = active_client(&server);
    // The time without a request is the input of this test.
    block_on(clock::sleep(ms(63_000)));
    server.restart();
    unlock(in_time("the period ends", locks.mutex("x").try_lock()).unwrap().unwrap());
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
        assert!(in_time("its turn comes", second.mutex("x").try_lock()).unwrap().is_none());
        unlock(first.join().unwrap());
    }
}

#[test]
fn new_client_breaks_a_lock_after_the_period() {
    let server = RedisServer::start();
    let token = block_on(lock_soon(&observer(&server).mutex("x").ttl(HOUR)).leak()).unwrap();
    let began = clock::now();
    server.begin_default_grace(ms(2_000));
    let broken = in_time("the period ends", connect(&server.url()).break_lock("x", token, "hangs", ms(0)));
    assert!(matches!(broken, Ok(Broken::Broken(_))), "{broken:?}");
    assert!(clock::now().since(began) >= ms(1_990));
}

#[test]
fn active_client_keeps_its_limits() {
    let server = RedisServer::start();
    let locks = active_client(&server);
    server.begin_default_grace(HOUR);
    disconnect_clients(&server);
    // The first refusal is `Unknown` if its call has also sent a claim on the closed connection.
    await_refusal(&locks, "x");
    let refusal = await_refusal(&locks, "x");
    assert!(
        refusal.kind() == ErrorKind::Unavailable && refusal.to_string().contains("grace=off"),
        "{refusal}"
    );
    for error in [
        in_time("the limit ends", locks.mutex("x").lock_for(ms(200))).unwrap_err(),
        in_time("the limit ends", locks.mutex("x").max_wait(ms(200)).lock()).unwrap_err(),
        in_time("the call returns", locks.all(["x", "y"]).try_lock()).unwrap_err(),
    ] {
        assert!(error.grace_left() > Some(HOUR / 2), "{error}");
    }
}

#[test]
fn period_does_not_renew_the_limit_of_a_waiter() {
    let server = RedisServer::start();
    let _holder = lock_soon(&connect(&server.url()).mutex("x").ttl(HOUR));
    let wait = connect(&server.url()).mutex("x").lock_for(ms(5_000));
    let waiter = thread::spawn(move || block_on(wait));
    let watcher = observer(&server);
    eventually("it waits", || waiter.is_finished() || block_on(watcher.show("x")).unwrap().waiters == 1);
    server.begin_default_grace(HOUR);
    disconnect_clients(&server);
    eventually("its limit ends", || waiter.is_finished());
    assert!(!matches!(waiter.join().unwrap(), Ok(Some(_))));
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
        // The arguments after the script's digest and number of keys differ from claim to claim.
        let shape = |command: Command| (command.args[..3].to_vec(), command.args.len());
        let commands = proxy.commands().into_iter().filter(|command| !renews("x")(command));
        commands.filter(|command| command.name() != "EVAL").map(shape).collect::<Vec<_>>()
    });
    assert_eq!(default.len(), 6);
    assert_eq!(default, off);
}
