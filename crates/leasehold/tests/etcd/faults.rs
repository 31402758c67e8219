//! Bad days of etcd, with real servers: three members behind links, whose leader stops, dies or freezes, whom nobody reaches, who lose
//! events; leases and keys that go by hand. Whatever happens, a later grant has a larger token.
#![allow(clippy::unwrap_used, reason = "a test")]

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use leasehold::{ErrorKind, Guard, Locks, Loss, Released, Status, clock};
use leasehold_chaos::checker::{Hold, boot_nanos, first_overlap, first_token_step_back};
use leasehold_chaos::etcd::{EtcdCluster, EtcdServer, Version};
use leasehold_chaos::eventually;
use leasehold_chaos::grpc::Fault;
use pollster::block_on;

use crate::common;
use crate::common::{Day, Linked, Tokens, acquires, becomes_free, keeps_alive, keys, releases};
use crate::support::bad_days::other::Other;
use crate::support::bad_days::{Waiter, abandon, connect, lock, lock_soon, ms};

/// Waits until a renewal that was sent from now on has been confirmed.
#[track_caller]
fn renewed(guard: &Guard) {
    let before = guard.valid_until().plus(ms(100));
    eventually("renewed", || guard.valid_until() > before && guard.status() == Status::Held);
}

/// How it was lost, once it is told, in time.
#[track_caller]
fn told(guard: &Guard) -> Loss {
    eventually("told that it is lost", || guard.status() == Status::Lost);
    block_on(guard.lost())
}

/// A lock that is held and has a waiter outlasts what happens to the leader, and goes on from one to the other.
fn outlasts(fault: impl FnOnce(&mut EtcdCluster, usize)) {
    let mut day = Day::start();
    let guard = lock(&day.locks.mutex("a").ttl(ms(20_000)));
    day.tokens.note(&guard);
    let waiter = Waiter::start(&day.locks.mutex("a").ttl(ms(20_000)));
    let old = day.cluster.leader();
    fault(&mut day.cluster, old);
    let new = day.cluster.leader_but(old);
    renewed(&guard);
    assert!(!waiter.has_ended(), "it waits as long as the lock is held");
    let began = clock::now();
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::Released);
    let next = waiter.guard();
    println!("handed over within {:?}", clock::now().since(began));
    day.tokens.note(&next);
    renewed(&next);
    assert_eq!(block_on(next.unlock()).unwrap(), Released::Released);
    becomes_free(&day.cluster.members[new], "a");
    day.tokens.note(&lock_soon(&day.others().mutex("a")));
}

#[test]
fn a_leader_that_is_stopped_while_a_lock_is_held_costs_nothing() {
    outlasts(|cluster, leader| cluster.members[leader].stop());
}

#[test]
fn a_leader_that_is_killed_while_a_lock_is_held_costs_nothing() {
    outlasts(|cluster, leader| cluster.members[leader].kill9());
}

#[test]
fn a_leader_that_freezes_while_a_lock_is_held_costs_nothing() {
    outlasts(|cluster, leader| cluster.members[leader].pause());
}

#[test]
fn members_that_are_killed_one_after_the_other_cost_nothing() {
    let mut day = Day::start();
    let guard = lock(&day.locks.mutex("a").ttl(ms(20_000)));
    day.tokens.note(&guard);
    for number in 0..3 {
        day.cluster.members[number].kill9();
        renewed(&guard);
        day.cluster.members[number].restart();
        day.cluster.wait_until_healthy();
    }
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::Released);
    day.tokens.note(&lock_soon(&day.locks.mutex("a")));
}

#[test]
fn without_a_majority_the_guard_is_lost_in_time_and_nobody_else_gets_the_lock_before() {
    let mut day = Day::start();
    let guard = lock(&day.locks.mutex("a").ttl(ms(4_000)));
    day.tokens.note(&guard);
    let leader = day.cluster.leader();
    day.cluster.members[leader].kill9();
    let second = day.cluster.leader_but(leader);
    day.cluster.members[second].kill9();
    let error = block_on(day.locks.mutex("b").lock()).unwrap_err();
    assert!(error.is_transient(), "{error:?}");
    let until = guard.valid_until();
    assert_eq!(told(&guard), Loss::Expired);
    assert!(clock::now() >= until && guard.valid_until() >= until, "not before its time");
    day.cluster.members[leader].restart();
    day.cluster.members[second].restart();
    day.cluster.wait_until_healthy();
    let next = lock_soon(&day.others().mutex("a"));
    day.tokens.note(&next);
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::HeldByOther);
    assert_eq!(next.status(), Status::Held);
}

#[test]
fn a_client_that_reaches_no_member_loses_before_another_gets_the_lock() {
    let mut day = Day::start();
    let guard = lock(&day.locks.mutex("a").ttl(ms(4_000)));
    day.tokens.note(&guard);
    let others = day.others();
    let waiter = Waiter::start(&others.mutex("a"));
    day.links.iter().for_each(|link| link.black_hole(true));
    let next = waiter.guard();
    assert_eq!((guard.status(), guard.remaining()), (Status::Lost, ms(0)), "lost before that moment");
    day.tokens.note(&next);
    day.links.iter().for_each(|link| link.black_hole(false));
    // What was sent meanwhile goes through now: it changes nothing.
    assert_eq!(told(&guard), Loss::Expired);
    renewed(&next);
    assert_eq!(block_on(next.unlock()).unwrap(), Released::Released);
    day.tokens.note(&lock_soon(&day.locks.mutex("a")));
}

#[test]
fn a_member_that_cannot_be_reached_is_left_for_another_in_time() {
    let mut day = Day::start();
    let guard = lock(&day.locks.mutex("a").ttl(ms(10_000)));
    day.tokens.note(&guard);
    let waiter = Waiter::start(&day.locks.mutex("a"));
    for number in 0..3 {
        day.links[number].black_hole(true);
        renewed(&guard);
        let free = lock_soon(&day.locks.mutex("b"));
        block_on(free.unlock()).unwrap();
        day.links[number].black_hole(false);
    }
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::Released);
    day.tokens.note(&waiter.guard());
}

#[test]
fn a_dead_member_first_in_the_list_costs_little() {
    let mut cluster = EtcdCluster::start();
    cluster.members[0].kill9();
    cluster.leader();
    let began = clock::now();
    let locks = connect(&cluster.url());
    let guard = lock(&locks.mutex("a"));
    let waited = clock::now().since(began);
    println!("connected and locked within {waited:?}");
    assert!(waited < ms(3_000), "{waited:?}");
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::Released);
    // One that takes connections and never answers is worse than a dead one.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let others: Vec<_> =
        cluster.members[1..].iter().map(|member| format!("127.0.0.1:{}", member.port())).collect();
    let began = clock::now();
    let locks = connect(&format!("etcd://{},{}", silent.local_addr().unwrap(), others.join(",")));
    let guard = lock(&locks.mutex("a"));
    let waited = clock::now().since(began);
    println!("with a silent one within {waited:?}");
    assert!(waited < ms(8_000), "{waited:?}");
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::Released);
}

#[test]
fn a_lease_that_is_revoked_by_hand_is_told_to_every_guard_on_it() {
    let Linked { server, proxy: _proxy, locks } = Linked::start();
    let mut tokens = Tokens::default();
    // Renewed every two seconds: told well before half of the lease is over.
    let mutex = |name: &str| locks.mutex(name).ttl(ms(20_000));
    let guards: Vec<_> = ["a", "b", "c"].iter().map(|name| lock(&mutex(name))).collect();
    tokens.note(&guards[0]);
    let waiter = Waiter::start(&locks.mutex("a").ttl(ms(30_000)));
    let lease = keys(&server, "a")[0].lease.clone();
    assert_eq!(keys(&server, "b")[0].lease, lease, "locks of one TTL share a lease");
    let began = clock::now();
    server.etcdctl(&["lease", "revoke", &lease]);
    for guard in &guards {
        assert_eq!(told(guard), Loss::Removed);
    }
    let waited = clock::now().since(began);
    println!("told within {waited:?}");
    assert!(waited < ms(8_000), "{waited:?}");
    let next = waiter.guard();
    tokens.note(&next);
    // The pool makes a new lease.
    for name in ["b", "c"] {
        assert_eq!(block_on(lock_soon(&mutex(name)).unlock()).unwrap(), Released::Released);
    }
    for guard in guards {
        let held = guard.name().to_string() == "a";
        let expected = if held { Released::HeldByOther } else { Released::NotHeld };
        assert_eq!(block_on(guard.unlock()).unwrap(), expected);
    }
    assert_eq!(block_on(next.unlock()).unwrap(), Released::Released);
}

#[test]
fn a_waiter_whose_lease_is_revoked_by_hand_joins_the_line_again() {
    let Linked { server, proxy: _proxy, locks } = Linked::start();
    let mut tokens = Tokens::default();
    let others = connect(&server.url());
    let guard = lock(&others.mutex("a"));
    tokens.note(&guard);
    let waiter = Waiter::start(&locks.mutex("a"));
    let waiting = keys(&server, "a").remove(1);
    server.etcdctl(&["lease", "revoke", &waiting.lease]);
    eventually("it is in line again", || keys(&server, "a").len() == 2);
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::Released);
    let next = waiter.guard();
    tokens.note(&next);
    assert!(next.fencing_token().get() > waiting.created, "with a key of its own and a later token");
    renewed(&next);
    assert_eq!(block_on(next.unlock()).unwrap(), Released::Released);
}

#[test]
fn a_key_that_is_deleted_by_hand_is_told_and_its_neighbours_keep_theirs() {
    let Linked { server, proxy: _proxy, locks } = Linked::start();
    let mut tokens = Tokens::default();
    let mutex = |name: &str| locks.mutex(name).ttl(ms(20_000));
    let (guard, neighbour) = (lock(&mutex("a")), lock(&mutex("b")));
    tokens.note(&guard);
    server.etcdctl(&["del", &keys(&server, "a")[0].key]);
    assert_eq!(told(&guard), Loss::Removed);
    let next = lock_soon(&mutex("a"));
    tokens.note(&next);
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::HeldByOther);
    renewed(&next);
    assert_eq!((next.status(), neighbour.status()), (Status::Held, Status::Held));
    assert_eq!(block_on(next.unlock()).unwrap(), Released::Released);
    assert_eq!(block_on(neighbour.unlock()).unwrap(), Released::Released);
}

#[test]
fn a_key_that_somebody_wrote_over_is_no_longer_ours() {
    let Linked { server, proxy: _proxy, locks } = Linked::start();
    let guard = lock(&locks.mutex("a").ttl(ms(10_000)));
    let key = keys(&server, "a")[0].key.clone();
    server.etcdctl(&["del", &key]);
    server.etcdctl(&["put", &key, "thief"]);
    assert_eq!(told(&guard), Loss::Removed);
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::HeldByOther);
    assert_eq!(keys(&server, "a").len(), 1, "what is there now is not ours to delete");
    assert!(block_on(locks.mutex("a").try_lock()).unwrap().is_none());
}

#[test]
fn the_release_of_an_expired_lock_deletes_nothing_newer() {
    let Linked { server, proxy, locks } = Linked::start();
    let mut tokens = Tokens::default();
    let guard = lock(&locks.mutex("a").ttl(ms(20_000)));
    tokens.note(&guard);
    let lease = keys(&server, "a")[0].lease.clone();
    let held = proxy.inject(Fault::HoldRequest, releases("a"));
    let unlocking = thread::spawn(move || block_on(guard.unlock()));
    held.wait();
    server.etcdctl(&["lease", "revoke", &lease]);
    let others = connect(&server.url());
    let next = lock_soon(&others.mutex("a"));
    tokens.note(&next);
    held.release();
    let answer = unlocking.join().unwrap();
    assert!(answer.is_err() || answer.as_ref().unwrap() == &Released::HeldByOther, "{answer:?}");
    assert_eq!(keys(&server, "a")[0].created, next.fencing_token().get());
    renewed(&next);
    assert_eq!(block_on(next.unlock()).unwrap(), Released::Released);
}

#[test]
fn a_release_on_its_way_leaves_what_somebody_else_put_at_its_key() {
    let Linked { server, proxy, locks } = Linked::start();
    let guard = lock(&locks.mutex("a").ttl(ms(20_000)));
    let key = keys(&server, "a")[0].key.clone();
    let held = proxy.inject(Fault::HoldRequest, releases("a"));
    let unlocking = thread::spawn(move || block_on(guard.unlock()));
    held.wait();
    server.etcdctl(&["del", &key]);
    server.etcdctl(&["put", &key, "thief"]);
    held.release();
    let answer = unlocking.join().unwrap();
    assert!(!matches!(answer, Ok(Released::Released)), "{answer:?}");
    assert_eq!(server.etcdctl(&["get", &key, "--print-value-only"]), "thief");
}

#[test]
fn a_compaction_under_a_watch_loses_no_release() {
    let Linked { server, proxy, locks } = Linked::start();
    let mut tokens = Tokens::default();
    let others = connect(&server.url());
    let guard = lock(&others.mutex("a"));
    tokens.note(&guard);
    let waiter = Waiter::start(&locks.mutex("a"));
    proxy.wait_for(1, |message| message.method == "Watch");
    // While its watch is gone the history that it would go on from is thrown away, and the release with it.
    proxy.refuse(true);
    proxy.cut_all();
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::Released);
    for number in 0..20 {
        server.etcdctl(&["put", "other", &number.to_string()]);
    }
    let (_, revision) = common::look(&server, "");
    server.etcdctl(&["compaction", &revision.to_string()]);
    proxy.refuse(false);
    let next = waiter.guard();
    tokens.note(&next);
    renewed(&next);
    assert_eq!(block_on(next.unlock()).unwrap(), Released::Released);
}

#[test]
fn a_watch_that_begins_after_the_release_loses_nothing() {
    let Linked { server, proxy, locks } = Linked::start();
    let others = connect(&server.url());
    let guard = lock(&others.mutex("a"));
    // The order to watch is on its way for so long that the release is history, and thrown away, when it arrives.
    let held = proxy.inject(Fault::HoldRequest, |message| message.method == "Watch");
    let waiter = Waiter::start(&locks.mutex("a"));
    held.wait();
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::Released);
    server.etcdctl(&["put", "other", "1"]);
    let (_, revision) = common::look(&server, "");
    server.etcdctl(&["compaction", &revision.to_string()]);
    held.release();
    assert_eq!(block_on(waiter.guard().unlock()).unwrap(), Released::Released);
}

#[test]
fn an_event_that_gets_lost_costs_a_few_seconds_and_not_the_lock() {
    let Linked { server, proxy, locks } = Linked::start();
    let mut tokens = Tokens::default();
    let others = connect(&server.url());
    let guard = lock(&others.mutex("a"));
    tokens.note(&guard);
    let waiter = Waiter::start(&locks.mutex("a"));
    proxy.wait_for(1, |message| message.method == "Watch");
    eventually("it watches", || server.metric("etcd_debugging_mvcc_watcher_total", &[]) > 0.0);
    proxy.lose(|message| message.method == "Watch" && message.has("a/"));
    let began = clock::now();
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::Released);
    let next = waiter.guard();
    let waited = clock::now().since(began);
    println!("handed over without its event after {waited:?}, {} lost", proxy.lost());
    // A look of the waiter may have overtaken it.
    eventually("its event is lost: else this showed nothing", || proxy.lost() > 0);
    assert!(waited < ms(15_000), "{waited:?}");
    tokens.note(&next);
    assert_eq!(block_on(next.unlock()).unwrap(), Released::Released);
}

#[test]
fn watches_that_say_nothing_cost_a_few_seconds_and_not_the_lock() {
    let Linked { server, proxy, locks } = Linked::start();
    let others = connect(&server.url());
    proxy.mute("Watch", true);
    let guard = lock(&others.mutex("a"));
    let waiter = Waiter::start(&locks.mutex("a"));
    proxy.wait_for(1, |message| message.method == "Watch");
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::Released);
    assert_eq!(block_on(waiter.guard().unlock()).unwrap(), Released::Released);
}

#[test]
fn a_keep_alive_stream_that_says_nothing_is_made_anew_or_the_guard_is_lost_in_time() {
    let Linked { server, proxy, locks } = Linked::start();
    let guard = lock(&locks.mutex("a").ttl(ms(4_000)));
    proxy.wait_for(1, keeps_alive);
    proxy.mute("LeaseKeepAlive", true);
    let others = connect(&server.url());
    told(&guard);
    assert_eq!((guard.status(), guard.remaining()), (Status::Lost, ms(0)));
    proxy.mute("LeaseKeepAlive", false);
    let next = lock_soon(&others.mutex("a"));
    assert!(next.fencing_token() > guard.fencing_token());
    // And locks are kept again.
    let kept = lock(&locks.mutex("b").ttl(ms(4_000)));
    renewed(&kept);
}

#[test]
fn a_lost_reply_of_an_acquire_is_unknown_and_the_lock_is_freed() {
    let Linked { server, proxy, locks } = Linked::start();
    let lost = proxy.inject(Fault::CutBeforeReply, acquires("a"));
    let answer = block_on(locks.mutex("a").lock());
    assert!(lost.happened());
    match answer {
        Err(error) => assert_eq!(error.kind(), ErrorKind::Unknown, "{error}"),
        Ok(guard) => assert_eq!(keys(&server, "a")[0].created, guard.fencing_token().get()),
    }
    becomes_free(&server, "a");
    assert_eq!(block_on(lock_soon(&locks.mutex("a")).unlock()).unwrap(), Released::Released);
}

#[test]
fn a_request_that_never_arrived_leaves_nothing() {
    let Linked { server, proxy, locks } = Linked::start();
    let cut = proxy.inject(Fault::CutBeforeRequest, acquires("a"));
    if let Err(error) = block_on(locks.mutex("a").lock()) {
        assert!(error.is_transient(), "{error}");
    }
    assert!(cut.happened());
    becomes_free(&server, "a");
    assert_eq!(block_on(lock_soon(&locks.mutex("a")).unlock()).unwrap(), Released::Released);
}

#[test]
fn an_acquire_that_arrives_after_its_release_creates_nothing() {
    for version in [Version::V3_4, Version::V3_5] {
        let Linked { server, proxy, locks } = Linked::to(EtcdServer::builder().version(version).start());
        let held = proxy.inject(Fault::HoldRequest, acquires("a"));
        // Without an answer the claim is presented once more, and that is answered.
        let guard = lock(&locks.mutex("a"));
        held.wait();
        assert_eq!(keys(&server, "a")[0].created, guard.fencing_token().get());
        assert_eq!(block_on(guard.unlock()).unwrap(), Released::Released);
        assert_eq!(keys(&server, "a"), []);
        held.release();
        assert_eq!(keys(&server, "a"), [], "it came too late");
        assert_eq!(block_on(lock_soon(&locks.mutex("a")).unlock()).unwrap(), Released::Released);
    }
}

#[test]
fn a_try_lock_that_arrives_after_it_was_dropped_creates_nothing() {
    let Linked { server, proxy, locks } = Linked::start();
    let held = proxy.inject(Fault::HoldRequest, acquires("a"));
    abandon(block_on_later(&locks), || held.happened());
    // Waits for what is sent for it.
    block_on(locks.close());
    held.release();
    becomes_free(&server, "a");
    assert_eq!(block_on(lock_soon(&connect(&server.url()).mutex("a")).unlock()).unwrap(), Released::Released);
}

fn block_on_later(locks: &Locks) -> impl Future<Output = Option<Guard>> {
    let mutex = locks.mutex("a");
    async move { mutex.try_lock().await.unwrap() }
}

#[test]
fn a_waiter_that_is_dropped_leaves_the_line_and_those_behind_it_move_up() {
    let Linked { server, proxy, locks } = Linked::start();
    let others = connect(&server.url());
    let guard = lock(&others.mutex("a"));
    let mutex = locks.mutex("a");
    abandon(async move { mutex.lock().await }, || proxy.count(|message| message.method == "Watch") > 0);
    let behind = Waiter::start(&others.mutex("a"));
    eventually("its key is gone", || keys(&server, "a").len() == 2);
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::Released);
    assert_eq!(block_on(behind.guard().unlock()).unwrap(), Released::Released);
}

#[test]
fn a_waiter_that_is_killed_delays_the_others_by_a_lease_at_most() {
    let server = EtcdServer::start();
    let locks = connect(&server.url());
    let guard = lock(&locks.mutex("a"));
    let mut other = Other::waiting(&server.url());
    other.wait_in_line("a", 4_000, 20, "pass");
    let behind = Waiter::start(&locks.mutex("a"));
    other.kill9();
    let began = clock::now();
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::Released);
    let next = behind.guard();
    let waited = clock::now().since(began);
    println!("past twenty dead waiters after {waited:?}");
    assert!(waited < ms(12_000), "{waited:?}");
    assert_eq!(block_on(next.unlock()).unwrap(), Released::Released);
}

/// Takes the lock over and over, and tells when it was inside for certain.
fn cycle(locks: &Locks, stop: &AtomicBool, by_hand: &AtomicBool) -> Vec<Hold> {
    let mutex = locks.mutex("a").ttl(ms(6_000));
    let mut holds = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let Ok(Some(guard)) = block_on(mutex.lock_for(ms(2_000))) else {
            // An error may come at once.
            block_on(clock::sleep(ms(20)));
            continue;
        };
        let (start, token) = (boot_nanos(), guard.fencing_token().get());
        block_on(clock::sleep(ms(5)));
        let end = boot_nanos();
        let sure = guard.remaining() > ms(0);
        let released = block_on(guard.unlock());
        // What somebody takes away by hand is given to the next before its holder can hear of it, so then only those count who
        // still had it at the end, as the server says. Before, everybody who trusted his lease.
        if sure && (!by_hand.load(Ordering::Relaxed) || matches!(released, Ok(Released::Released))) {
            holds.push(Hold { start, end, token });
        }
    }
    holds
}

/// The revision of the store goes on as the lock goes from one to the next.
fn served(day: &Day) {
    let member = day.cluster.leader();
    let (_, before) = common::look(&day.cluster.members[member], "");
    eventually("it goes on", || common::look(&day.cluster.members[member], "").1 > before + 40);
}

#[test]
fn through_a_whole_day_of_faults_nobody_is_inside_together_and_no_token_is_smaller_than_an_earlier_one() {
    let mut day = Day::start();
    let (stop, by_hand) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicBool::new(false)));
    let workers: Vec<_> = (0..4)
        .map(|number| {
            let locks = if number < 2 { day.locks.clone() } else { day.others() };
            let (stop, by_hand) = (Arc::clone(&stop), Arc::clone(&by_hand));
            thread::spawn(move || cycle(&locks, &stop, &by_hand))
        })
        .collect();
    served(&day);
    for fault in 0..6 {
        let leader = day.cluster.leader();
        by_hand.store(fault >= 4, Ordering::Relaxed);
        match fault {
            0 => day.cluster.members[leader].stop(),
            1 => day.cluster.members[leader].kill9(),
            2 => day.cluster.members[leader].pause(),
            3 => day.links.iter().for_each(|link| link.black_hole(true)),
            4 => {
                for lease in day.cluster.etcdctl(&["lease", "list"]).lines().skip(1) {
                    // Its own process may have ended it since it was listed: gone is gone.
                    let server = &day.cluster.members[leader];
                    if let Err(why) = server.try_etcdctl(&["lease", "revoke", lease.trim()]) {
                        assert!(why.contains("lease not found"), "{why}");
                    }
                }
            }
            _ => {
                let (_, revision) = common::look(&day.cluster.members[leader], "");
                day.cluster.etcdctl(&["compaction", &revision.to_string()]);
                day.cluster.etcdctl(&["del", "a/", "--prefix"]);
            }
        }
        if fault < 3 {
            day.cluster.leader_but(leader);
            if fault == 2 {
                day.cluster.members[leader].resume();
            } else {
                day.cluster.members[leader].restart();
            }
        }
        day.cluster.wait_until_healthy();
        served(&day);
        day.links.iter().for_each(|link| link.black_hole(false));
        served(&day);
    }
    stop.store(true, Ordering::Relaxed);
    let mut holds: Vec<_> = workers.into_iter().flat_map(|worker| worker.join().unwrap()).collect();
    println!("{} holds", holds.len());
    assert!(holds.len() > 100, "{} holds", holds.len());
    assert_eq!(first_overlap(&mut holds), None);
    assert_eq!(first_token_step_back(&mut holds), None);
}
