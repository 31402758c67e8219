//! The options `grace` and `replicas`: clauses 28 and 29 of the contract.

use leasehold::admin::Broken;
use leasehold::stores::grace::{Period, Verdict, reclaim};
use leasehold::{Connector, ErrorKind, Guard, Locks, Mode, NoneIfBusy, Status};
use leasehold_chaos::eventually;
use leasehold_chaos::servers::RedisServer;
use pollster::block_on;

use crate::support::faults::{HOUR, Waiter, connect, in_time, lock_soon, ms, proxied_to, unlock};
use crate::support::redis::{has_key, master_and_replica, serve_in_order};
use crate::support::requests::redis::renews;

/// A grace that only the test ends.
const GRACE: &str = "?grace=60m";
const PERMIT: Mode = Mode::Permit { count: 1, of: 2 };
const HOLDS: [(&str, Mode); 5] =
    [("x", Mode::Exclusive), ("s", Mode::Shared), ("s", Mode::Shared), ("p", PERMIT), ("p", PERMIT)];

/// A server whose first grace is over.
fn serving() -> RedisServer {
    let server = RedisServer::start();
    server.end_grace(HOUR);
    server
}

fn url(server: &RedisServer) -> String {
    server.url() + GRACE
}

fn hold(locks: &Locks, name: &str, mode: Mode) -> Guard {
    lock_soon(&locks.mutex(name).mode(mode).ttl(HOUR).label("billing"))
}

/// Renews until the store replies, and returns whether the lock is still held.
fn is_renewed(guard: &Guard) -> bool {
    eventually("the store replies", || !block_on(guard.extend(HOUR)).is_err_and(|it| it.is_transient()));
    guard.status() != Status::Lost
}

fn assert_in_grace(locks: &Locks, name: &str) {
    eventually("the store replies", || {
        block_on(locks.mutex(name).try_lock()).none_if_busy().unwrap_err().grace_left().is_some()
    });
}

/// The holds outlast two losses, exclude a rival after the grace, and are then handed off to it.
fn assert_reclaimed(
    url: &str,
    servers: &mut [RedisServer],
    holds: &[(&str, Mode)],
    forget: fn(&mut RedisServer),
) {
    let (locks, rival) = (connect(url), connect(url));
    assert_eq!(locks.guarantees().grace, Some(HOUR));
    let guards: Vec<_> = holds.iter().map(|(name, mode)| hold(&locks, name, *mode)).collect();
    let shown = || {
        let views = holds.iter().map(|(name, _)| block_on(connect(url).show(name)).unwrap());
        let holders = views.flat_map(|view| view.holders().cloned().collect::<Vec<_>>());
        holders.map(|holder| (holder.id, holder.token, holder.mode, holder.record)).collect::<Vec<_>>()
    };
    let before = shown();
    for _ in 0..2 {
        servers.iter_mut().for_each(forget);
        assert_in_grace(&rival, "x");
        assert!(guards.iter().rev().all(is_renewed));
        assert_eq!(shown(), before);
    }
    for server in servers {
        server.end_grace(HOUR);
    }
    let mut guards = guards.into_iter().peekable();
    while let Some(guard) = guards.next() {
        let waiter = Waiter::start(&rival.mutex(guard.name().as_bytes()));
        if let Some(other) = guards.next_if(|other| other.name() == guard.name()) {
            unlock(other);
        }
        serve_in_order(guard, [waiter]);
    }
}

#[test]
fn every_mode_is_reclaimed_after_an_empty_restart() {
    let server = serving();
    assert_reclaimed(&url(&server), &mut [server], &HOLDS, RedisServer::restart);
}

#[test]
fn every_mode_is_reclaimed_after_a_flush() {
    let server = serving();
    assert_reclaimed(&url(&server), &mut [server], &HOLDS, |server| drop(server.cli(&["FLUSHALL"])));
}

#[test]
fn every_mode_is_reclaimed_from_the_holders_of_a_stale_snapshot() {
    let server = serving();
    let locks = connect(&url(&server));
    let former =
        [("x", Mode::Shared), ("x", Mode::Shared), ("s", PERMIT), ("s", PERMIT), ("p", Mode::Exclusive)]
            .map(|(name, mode)| hold(&locks, name, mode));
    assert_eq!(server.cli(&["SAVE"]), "OK");
    former.into_iter().for_each(unlock);
    assert_reclaimed(&url(&server), &mut [server], &HOLDS, RedisServer::restart);
}

#[test]
fn quorum_and_ring_survive_a_restart_of_all_nodes() {
    for (scheme, holds) in [("quorum", &HOLDS[..1]), ("ring", &HOLDS[..])] {
        let mut servers = [(); 3].map(|()| serving());
        let nodes = servers.each_ref().map(url).join("&node=");
        assert_reclaimed(&format!("{scheme}:?node={nodes}"), &mut servers, holds, RedisServer::restart);
    }
}

#[test]
fn release_during_the_grace_hands_nothing_off() {
    let mut server = serving();
    let (locks, rival) = (connect(&url(&server)), connect(&url(&server)));
    let (guard, waiter) = (hold(&locks, "x", Mode::Exclusive), Waiter::start(&rival.mutex("x")));
    server.cli(&["SAVE"]);
    server.restart();
    assert_in_grace(&rival, "free");
    assert!(is_renewed(&guard));
    unlock(guard);
    assert!(!has_key(&server, "x") && !waiter.has_ended());
    server.end_grace(HOUR);
    unlock(waiter.guard());
}

#[test]
fn script_judges_reclaims_as_the_engine_does() {
    const SCRIPT: &str = concat!(
        // Each call starts a grace of 1 ms.
        "local GRACE_MS, CLOCK_KEY, DATABASE = '1', 'leasehold:clock' redis.call('DEL', 'leasehold:grace')\n",
        include_str!(concat!(env!("OUT_DIR"), "/reclaim.lua")),
    );
    const MODES: [(Mode, &str); 3] = [(Mode::Exclusive, "x"), (Mode::Shared, "s"), (PERMIT, "p1-2")];
    let server = RedisServer::start();
    let (locks, digest) = (connect(&server.url()), server.cli(&["SCRIPT", "LOAD", SCRIPT]));
    let orders = [[1, 2, 3], [1, 3, 2], [2, 1, 3], [2, 3, 1], [3, 1, 2], [3, 2, 1_u64]];
    for (case, tokens) in (0..54).flat_map(|case| orders.map(|tokens| (case, tokens))) {
        server.cli(&["FLUSHALL"]);
        let (modes, first_ends) = ([1, 3, 9].map(|place| MODES[case / place % 3]), case >= 27);
        let (mut holders, mut last_token) = (Vec::<(u64, Mode)>::new(), 0);
        // The last reclaim is resent.
        for step in [0, 1, 2, 2] {
            let (token, (mode, encoded)) = (tokens[step], modes[step]);
            let verdict = reclaim(mode, token, last_token, holders.first().map(|holder| holder.1));
            if verdict != Verdict::Refuse {
                holders.retain(|holder| verdict == Verdict::Join && holder.0 != token);
                holders.push((token, mode));
                holders.sort_by_key(|holder| holder.0);
                last_token = last_token.max(token);
            }
            let call = format!(
                "EVALSHA {digest} 2 x leasehold:{{x}}:fence:x lh1:{token:032}: {token} 1 {encoded} {{}} 600000"
            );
            let reply = server.cli(&call.split(' ').collect::<Vec<_>>());
            let view = block_on(locks.show("x")).unwrap();
            let shown: Vec<_> =
                view.holders().map(|holder| (holder.token.unwrap().get(), holder.mode)).collect();
            let expected = if verdict == Verdict::Refuse { "0" } else { "1" };
            assert_eq!((&*reply, &shown), (expected, &holders), "step {step} of {modes:?} {tokens:?}");
            if step == 0 && first_ends {
                server.cli(&["DEL", "x"]);
                holders.clear();
            }
        }
    }
}

#[test]
fn script_keeps_the_period_as_the_engine_does() {
    const SCRIPT: &str = concat!(
        "local GRACE_MS, CLOCK_KEY, real = ARGV[1], 'leasehold:clock', redis
         local redis = {call = function() return {0, ARGV[2] * 1000} end, pcall = function(verb, ...)
           return verb == 'INFO' and 'role:master master_replid:' .. ARGV[3] or real.pcall(verb, ...)
         end}
         return (function()\n",
        include_str!(concat!(env!("OUT_DIR"), "/start_grace.lua")),
        "end)()[1]",
    );
    let (server, mut random) = (RedisServer::start(), fastrand::Rng::with_seed(1));
    let (mut stored, mut incarnation) = (None, 0);
    for _ in 0..300 {
        if random.u8(..6) == 0 {
            stored = None;
            server.cli(&["FLUSHALL"]);
        }
        incarnation ^= u64::from(random.u8(..4) == 0);
        let (length, now) = (random.u64(2..5), random.u64(1..9));
        let period = Period::at(stored, incarnation, ms(length), ms(now));
        let [length, time, id] = [length, now, incarnation].map(|number| number.to_string());
        let left = stored.insert(period).left(ms(now)).as_millis();
        assert_eq!(server.cli(&["EVAL", SCRIPT, "0", &length, &time, &id]), left.to_string());
    }
}

#[test]
fn replacement_that_was_started_early_keeps_a_whole_grace() {
    let server = RedisServer::builder().own_clock().start();
    server.set_clock_offset(25 * 3600 * 1_000_000);
    eventually("the server has aged", || server.cli(&["INFO", "server"]).contains("uptime_in_days:1"));
    assert_in_grace(&connect(&url(&server)), "x");
}

#[test]
fn default_ttl_fits_the_grace_only_while_it_is_renewed() {
    let (server, grace) = (RedisServer::start(), ms(20_000));
    server.end_grace(grace);
    let url = server.url() + "?grace=20s";
    for locks in [connect(&url), Connector::new(&url).connect_lazy().unwrap()] {
        let (mutex, is_refusal) =
            (locks.mutex("x"), |it: leasehold::Error| it.to_string().contains("beyond_grace"));
        let guard = lock_soon(&mutex);
        assert!(guard.remaining() <= grace);
        assert!(block_on(guard.hand_over()).is_err_and(is_refusal));
        for refused in [mutex.clone().renew(false), mutex.clone().ttl(leasehold::admin::DEFAULT_TTL)] {
            assert!(block_on(refused.try_lock()).none_if_busy().is_err_and(is_refusal));
        }
        let handle = block_on(lock_soon(&mutex.clone().beyond_grace(true)).hand_over()).unwrap();
        assert!(ms(server.cli(&["PTTL", "x"]).parse().unwrap()) > grace);
        unlock(block_on(mutex.take_over(&handle)).unwrap());
    }
}

#[test]
fn longer_lease_works_on_every_layout_once_its_caller_gives_up_the_protection() {
    let servers = [(); 3].map(|()| serving());
    let nodes = servers.each_ref().map(url).join("&node=");
    for url in [url(&servers[0]), format!("quorum:?node={nodes}"), format!("ring:?node={nodes}")] {
        let locks = connect(&url);
        let mutex = locks.mutex(&url).ttl(HOUR * 2).beyond_grace(true);
        let guard = lock_soon(&mutex);
        assert!(block_on(guard.extend(HOUR * 3)).unwrap() > HOUR * 2);
        let handle = block_on(guard.hand_over()).unwrap();
        assert_eq!(block_on(locks.renew(&handle, HOUR * 4)).unwrap_err().kind(), ErrorKind::Invalid);
        let _ = block_on(locks.renew_beyond_grace(&handle, HOUR * 4)).unwrap();
        let heir = block_on(mutex.take_over(&handle)).unwrap();
        let broken = block_on(locks.break_lock(&url, heir.fencing_token(), "hangs", HOUR * 2)).unwrap();
        assert!(matches!(broken, Broken::Broken(broken) if broken.free_in() > HOUR));
    }
}

#[test]
fn broken_holder_does_not_come_back() {
    for mode in [Mode::Exclusive, Mode::Shared, PERMIT] {
        let (mut server, proxy, locks) = proxied_to(serving(), GRACE);
        let (guard, operator) = (hold(&locks, "x", mode), connect(&url(&server)));
        // The holder learns nothing until the grace has begun.
        proxy.refuse(true);
        proxy.cut_all();
        let broken = block_on(operator.break_lock("x", guard.fencing_token(), "hangs", ms(0))).unwrap();
        let Broken::Broken(broken) = broken else { panic!("{broken:?}") };
        let _ = block_on(broken.pass_on()).unwrap();
        server.cli(&["SAVE"]);
        server.restart();
        proxy.refuse(false);
        assert!(!is_renewed(&guard) && !has_key(&server, "x"), "{mode}");
    }
}

#[test]
fn lease_is_limited_and_not_restored_outside_a_grace() {
    let server = serving();
    let guard = hold(&connect(&url(&server)), "x", Mode::Exclusive);
    let error = block_on(guard.extend(HOUR + ms(1))).unwrap_err();
    assert!(error.kind() == ErrorKind::Invalid && error.to_string().contains("grace="), "{error}");
    assert!(is_renewed(&guard));
    server.cli(&["DEL", "x"]);
    assert!(!is_renewed(&guard));
}

#[test]
fn free_lock_takes_no_further_command() {
    for options in ["", GRACE] {
        let (_server, proxy, locks) = proxied_to(serving(), options);
        for mode in [Mode::Exclusive, Mode::Shared, PERMIT] {
            proxy.forget();
            unlock(hold(&locks, "x", mode));
            assert_eq!(proxy.count(|command| !renews("x")(command)), 2, "{:?}", proxy.commands());
        }
    }
}

#[test]
fn grants_hand_offs_and_renewals_need_the_replicas() {
    let (master, mut replica) = master_and_replica();
    master.end_grace(HOUR);
    let [locks, rival] = [(); 2].map(|()| connect(&(url(&master) + "&replicas=1")));
    for mode in [Mode::Exclusive, Mode::Shared, PERMIT] {
        let guard = hold(&locks, "x", mode);
        assert!(has_key(&replica, "x") && is_renewed(&guard));
        serve_in_order(guard, [&rival, &locks].map(|locks| Waiter::start(&locks.mutex("x"))));
    }
    let guard = hold(&locks, "x", Mode::Exclusive);
    replica.kill9();
    let refused = [
        block_on(guard.extend(HOUR)).unwrap_err(),
        block_on(rival.mutex("y").try_lock()).none_if_busy().unwrap_err(),
    ];
    for error in refused {
        assert!(error.is_transient() && error.to_string().contains("only 0 of 1"), "{error}");
    }
    replica.restart();
    assert!(is_renewed(&guard));
    unlock(lock_soon(&locks.mutex("y")));
}

#[test]
fn replaced_master_keeps_its_holder_unless_replicas_are_awaited() {
    let ((old, new), ttl) = (master_and_replica(), ms(10_000));
    old.end_grace(ttl);
    let mutex = |server: &RedisServer, options: &str, name: &str| {
        connect(&format!("{}?grace={ttl:?}{options}", server.url())).mutex(name).ttl(ttl)
    };
    let holders = [("&replicas=1", "awaits"), ("", "does not")]
        .map(|(options, name)| (name, lock_soon(&mutex(&old, options, name))));
    new.cli(&["REPLICAOF", "NO", "ONE"]);
    let overlaps = holders.map(|(name, holder)| {
        let _rival = in_time("the new master grants the lock", mutex(&new, "", name).lock()).unwrap();
        holder.status() != Status::Lost
    });
    assert_eq!(overlaps, [false, true]);
}

#[test]
fn client_leaves_a_replaced_master_that_can_confirm_nothing() {
    for (options, required) in [("?grace=60m&replicas=1", "0"), ("", "1")] {
        let ((old, mut replica), (new, _replica)) = (master_and_replica(), master_and_replica());
        old.end_grace(HOUR);
        new.end_grace(HOUR);
        let (old, address, locks) = proxied_to(old, options);
        unlock(lock_soon(&locks.mutex("x")));
        replica.kill9();
        eventually("the replica is missed", || {
            old.cli(&["INFO", "replication"]).contains("connected_slaves:0")
        });
        old.cli(&["CONFIG", "SET", "min-replicas-to-write", required]);
        address.set_upstream(new.port());
        let _guard = lock_soon(&locks.mutex("y").wait_for_store(true));
        assert!(has_key(&new, "y"));
    }
}
