//! An address that moves to a promoted replica, while the old master stays writable. A proxy stands for the address.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use leasehold::{ErrorKind, Guard, Locks, NoneIfBusy, Status, clock};
use leasehold_chaos::eventually;
use leasehold_chaos::proxy::{Fault, Proxy};
use leasehold_chaos::servers::RedisServer;
use pollster::block_on;

use crate::support::default_grace::{EVERY_MODE, assert_kept, await_reclaims, hold_all};
use crate::support::faults::{HOUR, Waiter, connect, in_time, lock_soon, ms, queue_len, unlock};
use crate::support::redis::{has_key, master_and_replica};

/// Longer than twice the time for which a master's answer counts.
const IDLE: Duration = Duration::from_millis(4500);

fn mark_key(address: &Proxy) -> String {
    format!("leasehold:scout:127.0.0.1:{}", address.port())
}

fn promote(replica: &RedisServer) {
    assert_eq!(replica.cli(&["REPLICAOF", "NO", "ONE"]), "OK");
}

fn master_id(server: &RedisServer) -> String {
    let info = server.cli(&["INFO", "replication"]);
    info.lines().find_map(|line| line.strip_prefix("master_replid:")).unwrap().trim().into()
}

/// Takes a free lock with a single attempt, which must report nothing.
#[track_caller]
fn lock_quietly(locks: &Locks, name: &str) {
    let has_reported = Arc::new(AtomicBool::new(false));
    let reported = has_reported.clone();
    let mutex = locks.mutex(name).on_outage(move |_| reported.store(true, Ordering::Relaxed));
    unlock(in_time("the attempt ends", mutex.try_lock()).expect("the lock is free"));
    assert!(!has_reported.load(Ordering::Relaxed));
}

/// Moves the address while a client holds locks of every mode, which the replica has never seen.
fn move_with_holders() -> (RedisServer, RedisServer, Proxy, Vec<Guard>) {
    let (old, new) = master_and_replica();
    let address = Proxy::start(old.port());
    assert_eq!(new.cli(&["CONFIG", "SET", "masterauth", "prevents-reconnecting"]), "OK");
    assert_eq!(old.cli(&["CLIENT", "KILL", "TYPE", "replica"]), "1");
    let guards = hold_all(&connect(&address.url()), &EVERY_MODE);
    promote(&new);
    address.set_upstream(new.port());
    await_reclaims(&connect(&(new.url() + "?grace=off")), &guards);
    (old, new, address, guards)
}

#[test]
fn holders_follow_the_address_and_keep_their_locks() {
    let (_old, _new, address, guards) = move_with_holders();
    assert_kept(&address.url(), guards);
}

#[test]
fn old_master_is_refused_until_its_successor_is_gone() {
    let (old, mut new, address, _guards) = move_with_holders();
    eventually("the old master is marked", || old.cli(&["GET", &mark_key(&address)]) == master_id(&old));
    address.set_upstream(old.port());
    let late = connect(&address.url());
    let error = block_on(late.mutex("free").try_lock()).none_if_busy().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    assert!(["stop or demote", &master_id(&old)].iter().all(|it| error.to_string().contains(it)), "{error}");
    // Another application, whose address has not moved, may go on with the old master.
    lock_quietly(&connect(&old.url()), "free");
    new.kill9();
    eventually("the mark lapses", || {
        matches!(block_on(late.mutex("free").try_lock()).none_if_busy(), Ok(Some(_)))
    });
}

#[test]
fn holder_that_returns_without_its_lock_stops_while_the_mark_lasts() {
    let (old, mut new, address, guards) = move_with_holders();
    // Its lease has run out there.
    assert_eq!(old.cli(&["DEL", "x"]), "1");
    address.set_upstream(old.port());
    new.kill9();
    eventually("the holder knows", || {
        old.cli(&["SET", &mark_key(&address), &master_id(&old)]);
        guards[0].status() == Status::Lost
    });
}

#[test]
fn idle_client_sends_nothing_and_follows_the_address_when_it_wakes() {
    let (old, new) = master_and_replica();
    let address = Proxy::start(old.port());
    let idle = connect(&address.url());
    unlock(lock_soon(&idle.mutex("a")));
    promote(&new);
    address.set_upstream(new.port());
    address.forget();
    block_on(clock::sleep(IDLE));
    assert_eq!(address.commands(), []);
    eventually("the client uses the successor", || {
        let Ok(Some(guard)) = block_on(idle.mutex("a").try_lock()).none_if_busy() else { return false };
        let is_on_successor = has_key(&new, "a");
        drop(block_on(guard.unlock()));
        is_on_successor
    });
}

#[test]
fn missing_replica_fails_no_call_and_costs_one_dial_a_second() {
    let (master, mut replica) = master_and_replica();
    let address = Proxy::start(master.port());
    let clients: Vec<_> = (0..12).map(|_| connect(&address.url())).collect();
    let round = || clients.iter().for_each(|client| lock_quietly(client, "a"));
    round();
    replica.kill9();
    let (began, dials) = (clock::now(), address.accepted());
    address.forget();
    eventually("each client has checked twice", || {
        round();
        address.count(|command| command.name() == "GET") >= 2 * clients.len()
    });
    let scouts = address.accepted() - dials;
    assert!(
        (1..=clock::now().since(began).as_secs() + 1).contains(&scouts),
        "{scouts} in {:?}",
        clock::now().since(began)
    );
}

#[test]
fn wait_for_a_scout_that_hangs_counts_towards_no_limit() {
    let (master, mut replica) = master_and_replica();
    let address = Proxy::start(master.port());
    let idle = connect(&address.url());
    unlock(lock_soon(&idle.mutex("a")));
    replica.kill9();
    block_on(clock::sleep(IDLE));
    let known = address.accepted();
    let hang = address.inject(Fault::HoldRequest, move |command| command.connection > known);
    let began = clock::now();
    let guard = in_time("the call ends", idle.mutex("a").lock_for(ms(200))).none_if_busy();
    unlock(guard.unwrap().expect("the lock is free"));
    hang.wait();
    assert!(clock::now().since(began) >= ms(250), "the claim did not wait for the scout");
}

#[test]
fn set_keeps_its_turn_through_a_slow_check() {
    let (master, _replica) = master_and_replica();
    let address = Proxy::start(master.port());
    address.delay_replies(ms(40));
    let rivals = connect(&master.url());
    let holder = lock_soon(&rivals.mutex("a"));
    // With this TTL, the waiting set sends nothing, so its client's trust expires.
    let set = connect(&address.url()).all(["a", "b"]).ttl(HOUR);
    let waiting = std::thread::spawn(move || in_time("the set has its locks", set.lock()).unwrap());
    eventually("the set waits", || queue_len(&master, "a") == 1);
    let later = Waiter::start(&rivals.mutex("a"));
    block_on(clock::sleep(IDLE));
    unlock(holder);
    let guards = waiting.join().unwrap();
    assert!(!later.has_ended());
    drop(guards);
    unlock(later.guard());
}

#[test]
fn master_without_replicas_is_asked_once_and_not_at_all_without_grace() {
    let server = RedisServer::start();
    for (options, checks) in [("", 1), ("?grace=off", 0)] {
        let address = Proxy::start(server.port());
        let locks = connect(&(address.url() + options));
        (0..20).for_each(|_| lock_quietly(&locks, "a"));
        assert_eq!(address.count(|command| command.mentions(mark_key(&address))), checks, "{options}");
    }
}

#[test]
fn user_who_may_not_read_the_mark_locks_as_before() {
    let rules = "app on >secret ~lock:* ~leasehold:[^s]* &* +@all";
    let server = RedisServer::builder().user(rules).start();
    let locks = connect(&(server.url().replace("//", "//app:secret@") + "?prefix=lock:"));
    lock_quietly(&locks, "a");
}
