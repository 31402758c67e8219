//! Servers and holders that are killed, restarted or frozen. In every case later grants have larger tokens,
//! and a guard reports its loss before the lock is granted again.
#![allow(clippy::unwrap_used, reason = "a test")]

use std::time::Duration;

use leasehold::{ErrorKind, Guard, Locks, Loss, Mode, Mutex, NoneIfBusy, Released, Status, clock};
use leasehold_chaos::site::{Kind, Server, Site};
use leasehold_chaos::{WAIT_TIMEOUT, on_every_store, within};
use pollster::block_on;
use rustix::process::Signal;

use crate::support::faults::client_process::ClientProcess;
use crate::support::faults::{Waiter, connect, lock, ms, unlock};

on_every_store! {
    [
        holder_and_waiter_survive_a_server_restart
        dead_server_fails_fast_and_the_guard_expires
        guard_is_lost_before_a_frozen_server_can_grant_again
    ];
    via with_short_ttl;
    gate redis postgres etcd consul;
    except sqlite: "it has no server";
}
on_every_store!(killed_holders_lock_is_free_within_the_guaranteed_time; via with_short_ttl; gate redis);
on_every_store!(holder_paused_past_its_lease_sees_the_loss_immediately; via with_short_ttl; gate redis);
on_every_store! {
    killed_holder_frees_only_its_permit_when_its_lease_expires; via with_short_ttl; gate redis;
    except quorum: "it has only mutexes";
    except sqlite: "it frees a dead process's permit at once";
}

fn with_short_ttl(kind: Kind, scenario: fn(&mut Site, &str, Duration)) {
    let (options, ttl) = match kind {
        Kind::Redis | Kind::Rented => ("", 1_000),
        Kind::Etcd => ("", 4_000),
        Kind::Kubernetes => ("timeout=5s", 6_000),
        Kind::Consul => ("lock_delay=0s&timeout=3s", 10_000),
        _ => ("", 2_000),
    };
    let mut site = Site::durable(kind);
    let url = site.url_with(options);
    scenario(&mut site, &url, ms(ttl));
}

/// The time until an unrenewed lock is free, plus an allowance for a busy machine.
fn time_to_expire(locks: &Locks, ttl: Duration) -> Duration {
    locks.guarantees().free_after(ttl) + WAIT_TIMEOUT
}

/// Acquires the lock, retrying after transient errors.
#[track_caller]
fn lock_eventually(locks: &Locks, mutex: &Mutex, ttl: Duration) -> Guard {
    let mutex = mutex.clone().wait_for_store(true);
    block_on(mutex.lock_for(time_to_expire(locks, ttl))).expect("the lock is free in time")
}

fn holder_and_waiter_survive_a_server_restart(site: &mut Site, url: &str, _: Duration) {
    let (locks, others) = (connect(url), connect(url));
    let guard = lock(&locks.mutex("a").ttl(ms(60_000)));
    let waiter = Waiter::start(&others.mutex("a").ttl(ms(60_000)));
    site.each(Server::kill9);
    site.restart();
    let before = guard.valid_until();
    within(time_to_expire(&locks, ms(0)), "the restarted server renews the lock", || {
        guard.valid_until() > before && guard.status() == Status::Held
    });
    assert!(!waiter.has_ended(), "the lock is still held");
    let token = guard.fencing_token();
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::Released);
    let next = waiter.guard();
    assert!(next.fencing_token() > token);
    assert_eq!(block_on(next.unlock()).unwrap(), Released::Released);
}

fn dead_server_fails_fast_and_the_guard_expires(site: &mut Site, url: &str, ttl: Duration) {
    let locks = connect(url);
    let guard = lock(&locks.mutex("a").ttl(ttl));
    site.each(Server::kill9);
    // The first request may be sent before the broken connection is noticed, so its outcome may be unknown.
    assert!(block_on(locks.mutex("b").lock()).unwrap_err().is_transient());
    let error = block_on(locks.mutex("b").lock()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    let until = guard.valid_until();
    assert_eq!(block_on(guard.lost()), Loss::Expired);
    assert!(clock::now() >= until && guard.valid_until() == until, "failed renewals extend nothing");
    assert!(block_on(guard.unlock()).unwrap_err().is_transient());
}

fn guard_is_lost_before_a_frozen_server_can_grant_again(site: &mut Site, url: &str, ttl: Duration) {
    let (locks, others) = (connect(url), connect(url));
    let guard = lock(&locks.mutex("a").ttl(ttl));
    let token = guard.fencing_token();
    site.each(Server::pause);
    let frozen = clock::now();
    // The lease expires during the freeze, so the server could grant the lock as soon as it resumes.
    block_on(clock::sleep_until(frozen.plus(ttl)));
    assert_eq!((guard.status(), guard.remaining()), (Status::Lost, ms(0)));
    assert!(block_on(others.mutex("b").lock()).unwrap_err().is_transient());
    site.each(Server::resume);
    // Renewals from the old holder may still be in the socket buffer. They must have no effect.
    let next = lock_eventually(&others, &others.mutex("a").ttl(ms(60_000)), ttl);
    assert!(next.fencing_token() > token);
    assert_eq!(block_on(guard.lost()), Loss::Expired);
    assert_ne!(block_on(guard.unlock()).ok(), Some(Released::Released));
    assert_eq!(block_on(next.unlock()).unwrap(), Released::Released);
}

fn killed_holders_lock_is_free_within_the_guaranteed_time(_: &mut Site, url: &str, ttl: Duration) {
    let mut other = ClientProcess::waiting(url);
    let token = other.hold("a", ttl);
    let locks = connect(url);
    let waiter = Waiter::start(&locks.mutex("a"));
    other.kill9();
    let killed = clock::now();
    let next = waiter.guard_within(time_to_expire(&locks, ttl));
    println!("free {:?} after the kill, with a TTL of {ttl:?}", clock::now().since(killed));
    assert!(next.fencing_token().get() > token);
}

fn killed_holder_frees_only_its_permit_when_its_lease_expires(_: &mut Site, url: &str, ttl: Duration) {
    // The holder must keep its permit while the others queue.
    let ttl = ttl.max(ms(6_000));
    let locks = connect(url);
    let permit = locks.mutex("a").mode(Mode::Permit { count: 1, of: 2 }).ttl(ms(600_000));
    let survivor = lock(&permit);
    let mut other = ClientProcess::waiting(url);
    let valid_until = other.hold_permit("a", ttl, 2);
    let (first, second) = (Waiter::start(&permit), Waiter::start(&permit));
    other.kill9();
    within(time_to_expire(&locks, ttl), "a waiter gets the permit", || {
        first.has_ended() || second.has_ended()
    });
    assert!(clock::now() >= valid_until, "granted before the expiry");
    let in_order = locks.guarantees().fifo;
    let (next, last) =
        if in_order || first.has_ended() { (first.guard(), second) } else { (second.guard(), first) };
    let view = block_on(locks.show("a")).unwrap();
    let mut tokens: Vec<_> = view.holders().map(|holder| holder.token).collect();
    tokens.sort();
    assert_eq!(tokens, [&survivor, &next].map(|guard| Some(guard.fencing_token())));
    assert!(!last.has_ended() && (view.waiters == 1 || !in_order), "{view:?}");
    assert!(block_on(permit.try_lock()).none_if_busy().unwrap().is_none());
    block_on(survivor.extend(ms(600_000))).unwrap();
    unlock(survivor);
    [last.guard(), next].into_iter().for_each(unlock);
}

fn holder_paused_past_its_lease_sees_the_loss_immediately(_: &mut Site, url: &str, ttl: Duration) {
    let mut other = ClientProcess::waiting(url);
    let token = other.hold("a", ttl);
    let locks = connect(url);
    other.signal(Signal::STOP);
    let next = lock_eventually(&locks, &locks.mutex("a"), ttl);
    assert!(next.fencing_token().get() > token);
    // Sent during the pause, so checking the guard is the first thing that the process does.
    other.order("unlock");
    other.signal(Signal::CONT);
    assert_eq!(other.receive(), "Lost Ok(HeldByOther)");
    assert_eq!(next.status(), Status::Held);
}
