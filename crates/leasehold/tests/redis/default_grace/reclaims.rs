//! Which holders get their locks back.

use leasehold::admin::Broken;
use leasehold::{Guard, Mode, NoneIfBusy, Status, blocking};
use leasehold_chaos::default_grace::RECORD;
use leasehold_chaos::eventually;
use leasehold_chaos::proxy::{Command, Proxy};
use leasehold_chaos::servers::RedisServer;
use leasehold_chaos::site::Kind;
use pollster::block_on;

use super::{disconnect_clients, observer, promote};
use crate::support::default_grace::{EVERY_MODE, assert_kept, await_reclaims, hold_all};
use crate::support::faults::{HOUR, connect, in_time, lock_soon, ms, proxied, proxied_to, unlock};
use crate::support::redis::{call_count, has_key, master_and_replica};

/// Restarts the server, and keeps the proxy's clients away from it.
fn restart_behind(proxy: &Proxy, server: &mut RedisServer) {
    proxy.refuse(true);
    server.restart();
}

#[track_caller]
fn assert_lost(guard: &Guard) {
    eventually("the store replies", || !block_on(guard.extend(HOUR)).is_err_and(|it| it.is_transient()));
    assert_eq!(guard.status(), Status::Lost, "{}", guard.mode());
}

fn every_mode_outlasts(mut server: RedisServer, mut restart: impl FnMut(&mut RedisServer)) {
    let guards = hold_all(&connect(&server.url()), &EVERY_MODE);
    for _ in 0..2 {
        restart(&mut server);
        await_reclaims(&observer(&server), &guards);
    }
    assert_kept(&server.url(), guards);
}

#[test]
fn every_mode_outlasts_empty_restarts() {
    every_mode_outlasts(RedisServer::start(), RedisServer::restart);
}

#[test]
fn every_mode_outlasts_restarts_from_a_stale_snapshot() {
    let server = RedisServer::start();
    unlock(lock_soon(&connect(&server.url()).mutex("x")));
    assert_eq!(server.cli(&["SAVE"]), "OK");
    every_mode_outlasts(server, RedisServer::restart);
}

#[test]
fn every_mode_outlasts_restarts_that_lose_nothing() {
    every_mode_outlasts(RedisServer::builder().args(["--save", "3600 1"]).start(), |server| {
        server.stop();
        server.restart();
    });
}

#[test]
fn quorum_and_ring_outlast_a_restart_of_all_nodes() {
    for (kind, holds) in [(Kind::Quorum, &EVERY_MODE[..1]), (Kind::Ring, &EVERY_MODE[..])] {
        let mut nodes = [(); 3].map(|()| RedisServer::start());
        let [url, off] =
            ["", "?grace=off"].map(|options| kind.url_of(nodes.iter().map(|it| it.url() + options)));
        let guards = hold_all(&connect(&url), holds);
        nodes.iter_mut().for_each(RedisServer::kill9);
        nodes.iter_mut().for_each(RedisServer::restart);
        await_reclaims(&connect(&off), &guards);
        assert_kept(&url, guards);
    }
}

#[test]
fn blocking_guard_outlasts_a_restart() {
    let mut server = RedisServer::start();
    let guard = blocking::connect(&server.url()).unwrap().mutex("x").lock().unwrap();
    server.restart();
    eventually("the lock is reclaimed", || has_key(&server, "x"));
    assert!(
        blocking::connect(&server.url()).unwrap().mutex("x").try_lock().none_if_busy().unwrap().is_none()
    );
    guard.check().unwrap();
}

#[test]
fn holder_with_grace_off_loses_its_lock_even_in_a_period() {
    let (mut server, proxy, locks) = proxied_to(RedisServer::start(), "?grace=off");
    let guard = lock_soon(&locks.mutex("x").ttl(HOUR));
    restart_behind(&proxy, &mut server);
    server.begin_default_grace(HOUR);
    proxy.refuse(false);
    assert_lost(&guard);
}

#[test]
fn busy_process_reclaims_in_batches() {
    let (mut server, proxy, locks) = proxied();
    let mut guards = hold_all(&locks, &EVERY_MODE);
    guards.extend((0..500).map(|number| lock_soon(&locks.mutex(format!("n{number}")).ttl(HOUR))));
    restart_behind(&proxy, &mut server);
    server.begin_default_grace(HOUR);
    proxy.forget();
    proxy.refuse(false);
    await_reclaims(&observer(&server), &guards);
    let scripts = proxy.count(Command::is_script);
    assert!(scripts < 100 && call_count(&server, "eval") < 30, "{scripts} calls");
    server.end_default_grace();
    assert_kept(&server.url(), guards);
}

#[test]
fn guard_without_renewal_reclaims_its_remaining_time() {
    let mut server = RedisServer::start();
    let guard = lock_soon(&connect(&server.url()).mutex("x").ttl(ms(120_000)).renew(false));
    let left = |server: &RedisServer| server.cli(&["PTTL", "x"]).parse::<i64>().unwrap();
    let end = guard.valid_until();
    eventually("some of the lease has passed", || left(&server) < 116_000);
    server.restart();
    let guards = vec![guard];
    await_reclaims(&observer(&server), &guards);
    assert!((60_000..119_000).contains(&left(&server)), "{}", left(&server));
    assert!(guards[0].valid_until() <= end);
    assert_kept(&server.url(), guards);
}

#[test]
fn holder_of_a_long_lease_notices_a_silent_master() {
    let (old, new) = master_and_replica();
    promote(&new);
    new.begin_default_grace(HOUR);
    let (old, address, locks) = proxied_to(old, "");
    let guards = hold_all(&locks, &EVERY_MODE);
    // No other request is left that could find the silence.
    address.wait_for(1, |command| command.mentions(RECORD));
    old.pause();
    address.set_upstream(new.port());
    await_reclaims(&observer(&new), &guards);
}

#[test]
fn hanging_dial_does_not_delay_the_next() {
    let (old, address, locks) = proxied_to(RedisServer::start(), "?timeout=10m");
    let (new, guards) = (RedisServer::start(), hold_all(&locks, &EVERY_MODE));
    new.begin_default_grace(HOUR);
    old.pause();
    let accepted = address.accepted();
    address.cut_all();
    eventually("several dials hang", || address.accepted() >= accepted + 5);
    address.set_upstream(new.port());
    await_reclaims(&observer(&new), &guards);
}

#[test]
fn released_long_lease_causes_no_traffic() {
    let [(_server, proxy, locks), (_other, clock, holder)] = [(); 2].map(|()| proxied());
    let (guard, _kept) = (lock_soon(&locks.mutex("x").ttl(HOUR)), lock_soon(&holder.mutex("x").ttl(HOUR)));
    let asks = |command: &Command| command.mentions(RECORD);
    proxy.wait_for(1, asks);
    unlock(guard);
    // The other client, which keeps its lock, asks at the same pace.
    clock.wait_for(clock.count(asks) + 1, asks);
    proxy.forget();
    clock.wait_for(clock.count(asks) + 2, asks);
    assert_eq!(proxy.count(Command::is_script), 0, "{:?}", proxy.commands());
}

#[test]
fn lock_that_is_removed_after_the_period_does_not_come_back() {
    let removals: [fn(&RedisServer, &Guard); 5] = [
        |server, _| assert_eq!(server.cli(&["DEL", "x"]), "1"),
        |server, _| assert_eq!(server.cli(&["FLUSHALL"]), "OK"),
        |server, _| {
            server.cli(&["FLUSHALL"]);
            disconnect_clients(server);
        },
        |server, guard| {
            let operator = connect(&server.url());
            let broken = block_on(operator.break_lock("x", guard.fencing_token(), "hangs", ms(0)));
            let Ok(Broken::Broken(broken)) = broken else { panic!("{broken:?}") };
            let _ = block_on(broken.pass_on()).unwrap();
        },
        // Like a backup, the first replica changes the replication id.
        |server, _| {
            let _replica = RedisServer::builder().replica_of(server.port()).start();
            eventually("it is online", || server.cli(&["INFO", "replication"]).contains("state=online"));
            server.cli(&["DEL", "x"]);
            disconnect_clients(server);
        },
    ];
    let server = RedisServer::fresh();
    let locks = connect(&server.url());
    for remove in removals {
        let guard = lock_soon(&locks.mutex("x").ttl(HOUR));
        remove(&server, &guard);
        assert_lost(&guard);
        eventually("the client is connected again", || block_on(locks.show("x")).is_ok());
        assert!(!has_key(&server, "x"));
    }
}

/// A holder is that late if it was frozen, or if a proxy such as Envoy has hidden the restart from it.
#[test]
fn late_holder_is_told_of_its_rival() {
    let permit = Mode::Permit { count: 1, of: 1 };
    for is_in_a_period in [false, true] {
        for (mode, rivals, rival_stays) in [
            (Mode::Exclusive, Mode::Exclusive, true),
            (Mode::Exclusive, Mode::Shared, true),
            (permit, permit, true),
            (Mode::Shared, Mode::Exclusive, false),
        ] {
            let (mut server, proxy, locks) = proxied();
            let guard = lock_soon(&locks.mutex("x").mode(mode).ttl(HOUR));
            restart_behind(&proxy, &mut server);
            server.end_default_grace();
            let rival = lock_soon(&connect(&server.url()).mutex("x").mode(rivals).ttl(HOUR));
            let rival = if rival_stays {
                Some(rival)
            } else {
                unlock(rival);
                None
            };
            if is_in_a_period {
                server.begin_default_grace(HOUR);
            }
            proxy.refuse(false);
            assert_lost(&guard);
            let view = in_time("the lock is shown", observer(&server).show("x")).unwrap();
            let tokens: Vec<_> = view.holders().filter_map(|holder| holder.token).collect();
            assert_eq!(tokens, Vec::from_iter(rival.as_ref().map(Guard::fencing_token)), "{mode}");
        }
    }
}

#[test]
fn release_of_a_broken_reader_is_no_success_in_a_period() {
    let server = RedisServer::start();
    let guard = lock_soon(&connect(&server.url()).mutex("x").mode(Mode::Shared).ttl(HOUR));
    let broken = block_on(observer(&server).break_lock("x", guard.fencing_token(), "hangs", HOUR));
    assert!(matches!(broken, Ok(Broken::Broken(_))), "{broken:?}");
    server.begin_default_grace(HOUR);
    let released = block_on(guard.unlock());
    assert_ne!(released.unwrap(), leasehold::Released::Released);
}
