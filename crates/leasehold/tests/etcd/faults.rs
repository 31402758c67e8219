//! The public API under etcd faults: failed leaders, partitions, lost events, and manually deleted leases and
//! keys. Tokens must keep growing throughout.

use std::thread;

use futures_util::FutureExt;
use leasehold::{Guard, Loss, NoneIfBusy, Released, Status, clock};
use leasehold_chaos::etcd::{EtcdCluster, EtcdServer, Version};
use leasehold_chaos::eventually;
use leasehold_chaos::grpc::{Fault, GrpcProxy};
use pollster::block_on;

use crate::common::{
    ProxiedCluster, ProxiedServer, Tokens, compact, keys, url_via, wait_for_renewal, wait_until_free,
};
use crate::support::faults::client_process::ClientProcess;
use crate::support::faults::{HOUR, Waiter, abandon, connect, in_time, lock, lock_soon, ms, unlock};
use crate::support::requests::etcd::{acquires, keeps_alive, releases};

#[track_caller]
pub(crate) fn wait_for_loss(guard: &Guard) -> Loss {
    eventually("the loss is reported", || guard.status() == Status::Lost);
    block_on(guard.lost())
}

/// Asserts that a holder and a waiter survive `fault` on the leader, and that the hand-off works afterwards.
fn survives(fault: impl FnOnce(&mut EtcdCluster, usize)) {
    let mut env = ProxiedCluster::start();
    let guard = lock(&env.locks.mutex("a").ttl(ms(20_000)));
    env.tokens.record(&guard);
    let waiter = Waiter::start(&env.locks.mutex("a").ttl(ms(20_000)));
    let old = env.cluster.leader();
    fault(&mut env.cluster, old);
    let new = env.cluster.leader_excluding(old);
    wait_for_renewal(&guard);
    assert!(!waiter.has_ended(), "the waiter must keep waiting");
    let started = clock::now();
    unlock(guard);
    let next = waiter.guard();
    println!("handed over within {:?}", clock::now().since(started));
    env.tokens.record(&next);
    wait_for_renewal(&next);
    unlock(next);
    wait_until_free(&env.cluster.members[new], "a");
    env.tokens.record(&lock_soon(&env.direct_client().mutex("a")));
}

#[test]
fn lock_survives_a_stopped_leader() {
    survives(|cluster, leader| cluster.members[leader].stop());
}

#[test]
fn lock_survives_a_killed_leader() {
    survives(|cluster, leader| cluster.members[leader].kill9());
}

#[test]
fn lock_survives_a_paused_leader() {
    survives(|cluster, leader| cluster.members[leader].pause());
}

#[test]
fn long_timeout_outlasts_an_unanswered_ping() {
    let server = EtcdServer::start();
    let mutex = connect(&format!("{}?timeout=30s", server.url())).mutex("a").ttl(ms(120_000));
    server.pause();
    let attempt = thread::spawn(move || block_on(mutex.try_lock()).none_if_busy());
    // Longer than the interval of the pings plus their default timeout.
    block_on(clock::sleep(ms(9_000)));
    server.resume();
    assert!(attempt.join().unwrap().unwrap().is_some());
}

#[test]
fn unanswered_call_moves_to_another_member_however_long_the_timeout() {
    let server = EtcdServer::start();
    let proxies = [(); 2].map(|()| GrpcProxy::start(server.port()));
    let locks = connect(&url_via(&proxies, "?timeout=2m"));
    proxies.iter().for_each(GrpcProxy::forget);
    block_on(locks.show("a")).unwrap();
    proxies.iter().max_by_key(|proxy| proxy.count(|_| true)).unwrap().black_hole(true);
    // This call has a third of the TTL, far less than the timeout.
    assert!(block_on(locks.mutex("a").ttl(ms(6_000)).try_lock()).none_if_busy().unwrap().is_some());
}

#[test]
fn lock_survives_killing_each_member_in_turn() {
    let mut env = ProxiedCluster::start();
    let guard = lock(&env.locks.mutex("a").ttl(ms(20_000)));
    env.tokens.record(&guard);
    for number in 0..3 {
        env.cluster.members[number].kill9();
        wait_for_renewal(&guard);
        env.cluster.members[number].restart();
        env.cluster.wait_until_healthy();
    }
    unlock(guard);
    env.tokens.record(&lock_soon(&env.locks.mutex("a")));
}

#[test]
fn lock_expires_without_a_majority() {
    let mut env = ProxiedCluster::start();
    let guard = lock(&env.locks.mutex("a").ttl(ms(4_000)));
    env.tokens.record(&guard);
    let leader = env.cluster.leader();
    env.cluster.members[leader].kill9();
    let second = env.cluster.leader_excluding(leader);
    env.cluster.members[second].kill9();
    let error = block_on(env.locks.mutex("b").lock()).unwrap_err();
    assert!(error.is_transient(), "{error:?}");
    let until = guard.valid_until();
    assert_eq!(wait_for_loss(&guard), Loss::Expired);
    assert!(clock::now() >= until && guard.valid_until() >= until, "the lock expired early");
    env.cluster.members[leader].restart();
    env.cluster.members[second].restart();
    env.cluster.wait_until_healthy();
    let next = lock_soon(&env.direct_client().mutex("a"));
    env.tokens.record(&next);
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::HeldByOther);
    assert_eq!(next.status(), Status::Held);
}

#[test]
fn holder_cut_off_from_all_members_loses_the_lock_before_the_next_grant() {
    let mut env = ProxiedCluster::start();
    let guard = lock(&env.locks.mutex("a").ttl(ms(4_000)));
    env.tokens.record(&guard);
    let others = env.direct_client();
    let waiter = Waiter::start(&others.mutex("a"));
    env.proxies.iter().for_each(|proxy| proxy.black_hole(true));
    let next = waiter.guard();
    assert_eq!((guard.status(), guard.remaining()), (Status::Lost, ms(0)), "lost before the next grant");
    env.tokens.record(&next);
    env.proxies.iter().for_each(|proxy| proxy.black_hole(false));
    // The delayed requests arrive now and must have no effect.
    assert_eq!(wait_for_loss(&guard), Loss::Expired);
    wait_for_renewal(&next);
    unlock(next);
    env.tokens.record(&lock_soon(&env.locks.mutex("a")));
}

#[test]
fn client_fails_over_from_an_unreachable_member() {
    let mut env = ProxiedCluster::start();
    let guard = lock(&env.locks.mutex("a").ttl(ms(10_000)));
    env.tokens.record(&guard);
    let waiter = Waiter::start(&env.locks.mutex("a"));
    for number in 0..3 {
        env.proxies[number].black_hole(true);
        wait_for_renewal(&guard);
        let free = lock_soon(&env.locks.mutex("b"));
        block_on(free.unlock()).unwrap();
        env.proxies[number].black_hole(false);
    }
    unlock(guard);
    env.tokens.record(&waiter.guard());
}

#[test]
fn dead_first_endpoint_barely_delays_connecting() {
    let mut cluster = EtcdCluster::start();
    cluster.members[0].kill9();
    cluster.leader();
    // Waiting for the dead member would take the whole timeout. The long TTL does not shorten it.
    let lock_via = |url: &str| {
        let locks =
            in_time("the client connects", leasehold::connect(&format!("{url}?timeout=10m"))).unwrap();
        in_time("the lock is granted", locks.mutex("a").ttl(HOUR).lock()).unwrap()
    };
    unlock(lock_via(&cluster.url()));
    // The harder case: an endpoint that accepts connections but never replies.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let others: Vec<_> =
        cluster.members[1..].iter().map(|member| format!("127.0.0.1:{}", member.port())).collect();
    let guard = lock_via(&format!("etcd://{},{}", silent.local_addr().unwrap(), others.join(",")));
    unlock(guard);
}

#[test]
fn revoked_lease_is_reported_to_all_its_guards() {
    let ProxiedServer { server, proxy: _proxy, locks } = ProxiedServer::start();
    let mut tokens = Tokens::default();
    let mutex = |name: &str| locks.mutex(name).ttl(ms(20_000));
    let guards: Vec<_> = ["a", "b", "c"].iter().map(|name| lock(&mutex(name))).collect();
    tokens.record(&guards[0]);
    let waiter = Waiter::start(&locks.mutex("a").ttl(ms(30_000)));
    let lease = keys(&server, "a")[0].lease.clone();
    assert_eq!(keys(&server, "b")[0].lease, lease, "locks of one TTL share a lease");
    server.etcdctl(&["lease", "revoke", &lease]);
    let revoked = clock::now();
    for guard in &guards {
        assert_eq!(wait_for_loss(guard), Loss::Removed, "detected by renewal, not by expiry");
        assert!(guard.valid_until() < revoked.plus(ms(20_000)), "a later renewal missed the loss");
    }
    let next = waiter.guard();
    tokens.record(&next);
    // The pool creates a new lease.
    for name in ["b", "c"] {
        unlock(lock_soon(&mutex(name)));
    }
    for guard in guards {
        let held = guard.name().to_string() == "a";
        let expected = if held { Released::HeldByOther } else { Released::NotHeld };
        assert_eq!(block_on(guard.unlock()).unwrap(), expected);
    }
    unlock(next);
}

#[test]
fn waiter_rejoins_the_queue_after_its_lease_is_revoked() {
    let ProxiedServer { server, proxy: _proxy, locks } = ProxiedServer::start();
    let mut tokens = Tokens::default();
    let others = connect(&server.url());
    let guard = lock(&others.mutex("a"));
    tokens.record(&guard);
    let waiter = Waiter::start(&locks.mutex("a"));
    let waiting = keys(&server, "a").remove(1);
    server.etcdctl(&["lease", "revoke", &waiting.lease]);
    eventually("the waiter rejoins the queue", || keys(&server, "a").len() == 2);
    unlock(guard);
    let next = waiter.guard();
    tokens.record(&next);
    assert!(next.fencing_token().get() > waiting.created, "expected a new key with a later token");
    wait_for_renewal(&next);
    unlock(next);
}

#[test]
fn deleted_key_loses_only_that_lock() {
    let ProxiedServer { server, proxy: _proxy, locks } = ProxiedServer::start();
    let mut tokens = Tokens::default();
    let mutex = |name: &str| locks.mutex(name).ttl(ms(20_000));
    let (guard, neighbour) = (lock(&mutex("a")), lock(&mutex("b")));
    tokens.record(&guard);
    server.etcdctl(&["del", &keys(&server, "a")[0].key]);
    assert_eq!(wait_for_loss(&guard), Loss::Removed);
    let next = lock_soon(&mutex("a"));
    tokens.record(&next);
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::HeldByOther);
    wait_for_renewal(&next);
    assert_eq!((next.status(), neighbour.status()), (Status::Held, Status::Held));
    unlock(next);
    unlock(neighbour);
}

#[test]
fn lock_is_lost_when_its_key_is_replaced() {
    let ProxiedServer { server, proxy: _proxy, locks } = ProxiedServer::start();
    let guard = lock(&locks.mutex("a").ttl(ms(10_000)));
    let key = keys(&server, "a")[0].key.clone();
    server.etcdctl(&["del", &key]);
    server.etcdctl(&["put", &key, "thief"]);
    assert_eq!(wait_for_loss(&guard), Loss::Removed);
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::HeldByOther);
    assert_eq!(keys(&server, "a").len(), 1, "the foreign key must not be deleted");
    assert!(block_on(locks.mutex("a").try_lock()).none_if_busy().unwrap().is_none());
}

#[test]
fn late_release_of_an_expired_lock_leaves_the_next_holder_alone() {
    let ProxiedServer { server, proxy, locks } = ProxiedServer::start();
    let mut tokens = Tokens::default();
    let guard = lock(&locks.mutex("a").ttl(ms(20_000)));
    tokens.record(&guard);
    let lease = keys(&server, "a")[0].lease.clone();
    let held = proxy.inject(Fault::HoldRequest, releases("a"));
    let unlocking = thread::spawn(move || block_on(guard.unlock()));
    held.wait();
    server.etcdctl(&["lease", "revoke", &lease]);
    let others = connect(&server.url());
    let next = lock_soon(&others.mutex("a"));
    tokens.record(&next);
    held.release();
    let reply = unlocking.join().unwrap();
    assert!(reply.is_err() || reply.as_ref().unwrap() == &Released::HeldByOther, "{reply:?}");
    assert_eq!(keys(&server, "a")[0].created, next.fencing_token().get());
    wait_for_renewal(&next);
    unlock(next);
}

#[test]
fn late_release_leaves_a_replaced_key_alone() {
    let ProxiedServer { server, proxy, locks } = ProxiedServer::start();
    let guard = lock(&locks.mutex("a").ttl(ms(20_000)));
    let key = keys(&server, "a")[0].key.clone();
    let held = proxy.inject(Fault::HoldRequest, releases("a"));
    let unlocking = thread::spawn(move || block_on(guard.unlock()));
    held.wait();
    server.etcdctl(&["del", &key]);
    server.etcdctl(&["put", &key, "thief"]);
    held.release();
    let reply = unlocking.join().unwrap();
    assert!(!matches!(reply, Ok(Released::Released)), "{reply:?}");
    assert_eq!(server.etcdctl(&["get", &key, "--print-value-only"]), "thief");
}

#[test]
fn waiter_sees_a_release_compacted_while_it_was_disconnected() {
    let ProxiedServer { server, proxy, locks } = ProxiedServer::start();
    let mut tokens = Tokens::default();
    let others = connect(&server.url());
    let guard = lock(&others.mutex("a"));
    tokens.record(&guard);
    let waiter = Waiter::start(&locks.mutex("a"));
    proxy.wait_for(1, |message| message.method == "Watch");
    // While the watch is disconnected, compaction discards the release event.
    proxy.refuse(true);
    proxy.cut_all();
    unlock(guard);
    for number in 0..20 {
        server.etcdctl(&["put", "other", &number.to_string()]);
    }
    compact(&server);
    proxy.refuse(false);
    let next = waiter.guard();
    tokens.record(&next);
    wait_for_renewal(&next);
    unlock(next);
}

#[test]
fn waiter_sees_a_release_compacted_before_its_watch_started() {
    let ProxiedServer { server, proxy, locks } = ProxiedServer::start();
    let others = connect(&server.url());
    let guard = lock(&others.mutex("a"));
    // Delay the watch request until the release has been compacted.
    let held = proxy.inject(Fault::HoldRequest, |message| message.method == "Watch");
    let waiter = Waiter::start(&locks.mutex("a"));
    held.wait();
    unlock(guard);
    server.etcdctl(&["put", "other", "1"]);
    compact(&server);
    held.release();
    unlock(waiter.guard());
}

#[test]
fn lost_watch_event_only_delays_the_hand_off() {
    let ProxiedServer { server, proxy, locks } = ProxiedServer::start();
    let mut tokens = Tokens::default();
    let others = connect(&server.url());
    // No lease ends during the test, so only a poll can find the release.
    let guard = lock(&others.mutex("a").ttl(HOUR));
    tokens.record(&guard);
    let waiter = Waiter::start(&locks.mutex("a").ttl(HOUR));
    proxy.wait_for(1, |message| message.method == "Watch");
    eventually("the watch is registered", || server.metric("etcd_debugging_mvcc_watcher_total", &[]) > 0.0);
    proxy.lose(|message| message.method == "Watch" && message.has("a/"));
    unlock(guard);
    let next = waiter.guard();
    // The waiter's poll may have overtaken the event.
    eventually("the proxy drops the event", || proxy.lost() > 0);
    tokens.record(&next);
    unlock(next);
}

#[test]
fn silent_watch_only_delays_the_hand_off() {
    let ProxiedServer { server, proxy, locks } = ProxiedServer::start();
    let others = connect(&server.url());
    proxy.mute("Watch", true);
    let guard = lock(&others.mutex("a"));
    let waiter = Waiter::start(&locks.mutex("a"));
    proxy.wait_for(1, |message| message.method == "Watch");
    unlock(guard);
    unlock(waiter.guard());
}

#[test]
fn silent_keep_alive_stream_loses_the_lock_and_recovers() {
    let ProxiedServer { server, proxy, locks } = ProxiedServer::start();
    let guard = lock(&locks.mutex("a").ttl(ms(4_000)));
    proxy.wait_for(1, keeps_alive);
    proxy.mute("LeaseKeepAlive", true);
    let others = connect(&server.url());
    wait_for_loss(&guard);
    assert_eq!((guard.status(), guard.remaining()), (Status::Lost, ms(0)));
    proxy.mute("LeaseKeepAlive", false);
    let next = lock_soon(&others.mutex("a"));
    assert!(next.fencing_token() > guard.fencing_token());
    // Renewals work again.
    let kept = lock(&locks.mutex("b").ttl(ms(4_000)));
    wait_for_renewal(&kept);
}

#[test]
fn acquire_that_timed_out_on_a_live_connection_creates_nothing() {
    for version in [Version::V3_4, Version::V3_5] {
        let ProxiedServer { server, proxy, locks } =
            ProxiedServer::to(EtcdServer::builder().version(version).start());
        let held = proxy.inject(Fault::HoldRequest, acquires("a"));
        // The first request times out and the retry succeeds.
        let guard = lock(&locks.mutex("a"));
        held.wait();
        assert_eq!(keys(&server, "a")[0].created, guard.fencing_token().get());
        unlock(guard);
        assert_eq!(keys(&server, "a"), []);
        held.release();
        assert_eq!(keys(&server, "a"), [], "the late request created a key");
        unlock(lock_soon(&locks.mutex("a")));
    }
}

#[test]
fn late_request_whose_tombstone_was_deleted_does_not_keep_the_lock() {
    let ProxiedServer { server, proxy, locks } = ProxiedServer::start();
    let late = proxy.inject(Fault::HoldRequest, acquires("a"));
    let second_look = proxy.inject(Fault::HoldRequest, |it| releases("a")(it) && !it.has("gone/"));
    // The first request times out and the retry succeeds. Their lease outlasts the test.
    let _keeps_the_lease_alive = lock(&locks.mutex("b"));
    unlock(lock(&locks.mutex("a")));
    server.etcdctl(&["del", "leasehold:gone/", "--prefix"]);
    late.release();
    assert_eq!(keys(&server, "a").len(), 1);
    second_look.let_go();
    wait_until_free(&server, "a");
}

#[test]
fn dropped_try_lock_that_its_release_overtakes_creates_nothing() {
    let ProxiedServer { server, proxy, locks } = ProxiedServer::start();
    let held = proxy.inject(Fault::HoldRequest, acquires("a"));
    abandon(locks.mutex("a").try_lock().map(NoneIfBusy::none_if_busy), || held.happened());
    // Closing waits for the background release.
    block_on(locks.close());
    held.release();
    wait_until_free(&server, "a");
    unlock(lock_soon(&connect(&server.url()).mutex("a")));
}

#[test]
fn dropped_waiter_leaves_the_queue() {
    let ProxiedServer { server, proxy, locks } = ProxiedServer::start();
    let others = connect(&server.url());
    let guard = lock(&others.mutex("a"));
    let mutex = locks.mutex("a");
    abandon(async move { mutex.lock().await }, || proxy.count(|message| message.method == "Watch") > 0);
    let behind = Waiter::start(&others.mutex("a"));
    eventually("the dropped waiter's key is gone", || keys(&server, "a").len() == 2);
    unlock(guard);
    unlock(behind.guard());
}

#[test]
fn killed_waiters_delay_the_queue_by_at_most_one_lease() {
    let server = EtcdServer::start();
    let locks = connect(&server.url());
    let guard = lock(&locks.mutex("a"));
    let mut other = ClientProcess::waiting(&server.url());
    other.queue_waiters("a", 4_000, 20, "pass");
    let behind = Waiter::start(&locks.mutex("a"));
    let mut leases: Vec<_> = keys(&server, "a")[1..=20].iter().map(|key| key.lease.clone()).collect();
    leases.dedup();
    for lease in leases {
        let shown = server.etcdctl(&["lease", "timetolive", &lease]);
        assert!(shown.contains("granted with TTL(4s)"), "a waiter outlives its TTL: {shown}");
    }
    other.kill9();
    unlock(guard);
    // Twenty leases, one after another, would take 80 s.
    let next = behind.guard();
    unlock(next);
}
