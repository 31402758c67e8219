//! Direct sockets: which requests use them, and what happens when they, or their callers, fail.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Waker};

use futures_util::FutureExt as _;
use futures_util::future::join_all;
use leasehold::store::{Acquired, Held, Store, Woken};
use leasehold::{ErrorKind, Locks, NoneIfBusy, Released, blocking, clock};
use leasehold_chaos::cluster::Cluster;
use leasehold_chaos::proxy::{Command, Fault, Proxy};
use leasehold_chaos::sentinel::Deployment;
use leasehold_chaos::servers::RedisServer;
use leasehold_chaos::{WAIT_TIMEOUT, eventually, within};
use pollster::block_on;
use tokio::runtime::{Builder, Runtime};

use crate::support::faults::{
    Waiter, abandon, assert_never_waits_for, connect, lock, ms, proxied, proxied_to, unlock,
};
use crate::support::own_process::{is_isolated, test_path};
use crate::support::redis::{acquire_free, current_thread, has_key, multi_thread, store_on};
use crate::support::redis_server::{claim, store};
use crate::support::requests::redis::{acquires, releases, renews, subscribes};

/// The proxy's number for the command connection.
const COMMAND_CONNECTION: u64 = 1;

pub(crate) async fn cycle(locks: &Locks, name: &str) {
    let guard = locks.mutex(name).lock().await.unwrap();
    assert_eq!(guard.unlock().await.unwrap(), Released::Released);
}

/// The direct sockets that have run a script. Unlike command connections, they speak RESP2.
fn direct_sockets(server: &RedisServer) -> usize {
    let clients = server.cli(&["CLIENT", "LIST"]);
    clients.lines().filter(|client| client.contains("resp=2") && client.contains("cmd=evalsha")).count()
}

/// Repeats `work` until it uses a direct socket.
#[track_caller]
fn until_direct(server: &RedisServer, mut work: impl FnMut()) {
    eventually("a direct socket is used", || {
        work();
        direct_sockets(server) > 0
    });
}

/// Locks that have a direct socket through a proxy.
pub(crate) fn service(parameters: &str) -> (RedisServer, Proxy, Locks, Runtime) {
    let (server, proxy, locks) = proxied_to(RedisServer::start(), parameters);
    let runtime = multi_thread(1);
    until_direct(&server, || runtime.block_on(cycle(&locks, "warm-up")));
    proxy.forget();
    (server, proxy, locks, runtime)
}

/// For each matching command, whether it came on a direct socket.
pub(crate) fn were_direct(proxy: &Proxy, matches: impl Fn(&Command) -> bool) -> Vec<bool> {
    let commands = proxy.commands().into_iter().filter(matches);
    commands.map(|command| command.connection != COMMAND_CONNECTION).collect()
}

fn tombstones(server: &RedisServer) -> usize {
    server.cli(&["KEYS", "*:gone:a:*"]).lines().count()
}

#[test]
fn claims_and_releases_are_direct_and_the_keeper_does_the_rest() {
    let (server, proxy, locks, runtime) = service("");
    runtime.block_on(async {
        cycle(&locks, "a").await;
        let guard = locks.mutex("a").lock().await.unwrap();
        guard.extend(ms(60_000)).await.unwrap();
    });
    eventually("the dropped guard is released", || !has_key(&server, "a"));
    assert_eq!(were_direct(&proxy, acquires("a")), [true, true]);
    assert_eq!(were_direct(&proxy, releases("a")), [true, true]);
    assert_eq!(were_direct(&proxy, renews("a")).iter().max(), Some(&false));
    assert_eq!(tombstones(&server), 0, "a change of connection needs no tombstone");
}

#[test]
fn direct_calls_do_not_need_the_stores_runtime() {
    let server = RedisServer::start();
    let (stores, callers) = (Arc::new(current_thread()), multi_thread(1));
    let locks = Locks::over(store_on(&stores, &server.url())).unwrap();
    let ((stop, stopped), driven) = (tokio::sync::oneshot::channel::<()>(), stores.clone());
    let driver = std::thread::spawn(move || _ = driven.block_on(stopped));
    until_direct(&server, || callers.block_on(cycle(&locks, "a")));
    drop(stop);
    driver.join().unwrap();
    callers.block_on(cycle(&locks, "a"));
    // Once it has shut down, nothing could renew a grant.
    drop(stores);
    assert!(callers.block_on(locks.mutex("a").try_lock()).none_if_busy().is_err());
    assert!(!has_key(&server, "a"));
}

#[test]
fn other_callers_open_no_socket() {
    for (parameters, runtime, cycles) in [
        ("?direct=no", current_thread(), 200),
        ("?direct=no", multi_thread(1), 200),
        ("", multi_thread(1), 5),
    ] {
        let (_server, proxy, locks) = proxied_to(RedisServer::start(), parameters);
        (0..cycles).for_each(|_| runtime.block_on(cycle(&locks, "a")));
        (0..200).for_each(|_| block_on(cycle(&locks, "a")));
        assert_eq!(proxy.accepted(), 1, "{parameters:?}, {cycles} cycles");
    }
}

#[test]
fn current_thread_runtime_can_opt_in() {
    let (server, runtime) = (RedisServer::start(), current_thread());
    let locks = connect(&format!("{}?direct=yes", server.url()));
    until_direct(&server, || runtime.block_on(cycle(&locks, "a")));
}

#[test]
fn keeper_reports_the_replies_of_a_runtime_that_may_lack_io() {
    let (server, proxy, locks) = proxied_to(RedisServer::start(), "");
    let runtime = Builder::new_current_thread().build().unwrap();
    until_direct(&server, || runtime.block_on(cycle(&locks, "warm-up")));
    // A socket is closed if a timer has to find its replies.
    proxy.delay_replies(ms(2));
    (0..20).for_each(|_| runtime.block_on(cycle(&locks, "a")));
    assert_eq!(were_direct(&proxy, acquires("a")), [true; 20]);
}

#[test]
fn direct_sockets_log_in_over_tls_and_unix_sockets() {
    let server = RedisServer::builder().tls().unix_socket().user("u on >p ~* &* +@all").start();
    let password = server.folder().join("password");
    std::fs::write(&password, "p").unwrap();
    for url in [
        format!("rediss://u:p@127.0.0.1:{}/3?ca={}", server.tls_port(), server.ca_certificate().display()),
        format!("unix://{}?db=3&user=u&password_file={}", server.socket().display(), password.display()),
    ] {
        let mutex = blocking::connect(&url).unwrap().mutex("a");
        until_direct(&server, || mutex.run(|_| ()).unwrap());
        let clients = server.cli(&["CLIENT", "LIST"]);
        let mut ours = clients.lines().filter(|client| client.contains("cmd=eval"));
        assert!(ours.all(|client| client.contains(" db=3 ") && client.contains(" user=u ")), "{clients}");
        drop(mutex);
        eventually("the sockets are closed", || direct_sockets(&server) == 0);
    }
}

#[test]
fn claims_that_fill_the_send_buffer_block_nobody_and_all_arrive() {
    let (server, runtime) = (RedisServer::builder().tls().unix_socket().start(), multi_thread(1));
    let tls = format!("rediss://127.0.0.1:{}?ca={}&", server.tls_port(), server.ca_certificate().display());
    // A Unix socket takes about 200 kB, and TCP on loopback 4 MB.
    for (url, count) in [(format!("unix://{}?", server.socket().display()), 200), (tls, 2_000)] {
        let locks = connect(&format!("{url}timeout=10m"));
        until_direct(&server, || runtime.block_on(cycle(&locks, "a")));
        let mutex =
            |number| locks.mutex(format!("n{number}")).label(format!("{number:3000}")).ttl(ms(3_600_000));
        let mut calls: Vec<_> = (0..count).map(|number| Box::pin(mutex(number).try_lock())).collect();
        let _entered = runtime.enter();
        server.pause();
        assert!(calls.iter_mut().all(|call| call.now_or_never().is_none()));
        server.resume();
        let guards = runtime.block_on(join_all(calls));
        assert!(guards.iter().all(Result::is_ok));
        assert_eq!(server.cli(&["KEYS", "*:gone:*"]), "", "no claim was sent twice");
        drop(guards);
        runtime.block_on(locks.close());
        assert_eq!(server.cli(&["KEYS", "n*"]), "");
        eventually("the sockets are closed", || direct_sockets(&server) == 0);
    }
}

#[test]
fn sockets_are_closed_with_the_store_and_not_once_they_are_idle() {
    let server = RedisServer::start();
    assert_never_waits_for("the check for idle sockets", ms(5_000), || {
        let mutex = blocking::connect(&server.url()).unwrap().mutex("a");
        until_direct(&server, || (0..10).for_each(|_| mutex.run(|_| ()).unwrap()));
        drop(mutex);
        eventually("the sockets are closed", || direct_sockets(&server) == 0);
    });
}

#[test]
fn blocking_call_keeps_its_deadline_while_the_server_is_frozen() {
    let server = RedisServer::start();
    let mutex = blocking::connect(&format!("{}?timeout=10m", server.url())).unwrap().mutex("a");
    let mutex = mutex.ttl(ms(3_600_000));
    until_direct(&server, || mutex.run(|_| ()).unwrap());
    server.pause();
    let call = std::thread::spawn(move || mutex.lock_for(ms(50)).none_if_busy());
    eventually("the call gives up", || call.is_finished());
    assert_eq!(call.join().unwrap().unwrap_err().kind(), ErrorKind::Unknown);
}

#[test]
fn broken_direct_socket_affects_neither_the_claim_nor_the_subscription() {
    let (server, proxy, locks, runtime) = service("");
    let holder = lock(&connect(&server.url()).mutex("busy"));
    let waiter = Waiter::start(&locks.mutex("busy"));
    let _cut = proxy.inject(Fault::CutBeforeReply, acquires("a"));
    runtime.block_on(cycle(&locks, "a"));
    assert_eq!(were_direct(&proxy, acquires("a")), [true, false]);
    assert_eq!(tombstones(&server), 1);
    unlock(holder);
    unlock(waiter.guard());
    assert_eq!((proxy.count(subscribes), proxy.messages().len()), (1, 1));
}

#[test]
fn claim_that_is_overtaken_by_its_release_has_no_effect() {
    let (server, proxy, locks, runtime) = service("");
    let late = proxy.inject(Fault::HoldRequest, acquires("a"));
    let _entered = runtime.enter();
    abandon(locks.mutex("a").lock(), || late.happened());
    eventually("the keeper's release arrives first", || tombstones(&server) == 1);
    late.release();
    eventually("the claim is rejected", || server.cli(&["INFO", "errorstats"]).contains("WITHDRAWN"));
    assert!(!has_key(&server, "a"));
}

#[test]
fn reply_to_a_dropped_or_timed_out_call_never_reaches_the_next_one() {
    for is_dropped in [true, false] {
        let (server, proxy, locks, runtime) = service("?timeout=1s");
        server.cli(&["SET", "busy", "other"]);
        let grant = proxy.inject(Fault::HoldReply, acquires("a"));
        if is_dropped {
            let _entered = runtime.enter();
            abandon(locks.mutex("a").lock(), || grant.happened());
        } else {
            runtime.block_on(cycle(&locks, "a"));
        }
        eventually("the lock is released", || tombstones(&server) == 1);
        assert!(runtime.block_on(locks.mutex("busy").try_lock()).none_if_busy().unwrap().is_none());
        let used = |name| proxy.commands().into_iter().find(acquires(name)).unwrap().connection;
        assert_ne!(used("a"), used("busy"));
    }
}

#[test]
fn grant_message_may_overtake_the_reply_that_says_queued() {
    let (server, proxy, others) = proxied();
    let (store, runtime) =
        (block_on(store(&format!("{}?timeout=10s", proxy.url()))).unwrap(), multi_thread(1));
    let (holder, _busy) = (lock(&others.mutex("a")), lock(&others.mutex("busy")));
    until_direct(&server, || _ = runtime.block_on(store.acquire(&claim("busy"))));
    // Another waiter has subscribed, so the next claim queues at its first attempt.
    let _ = block_on(store.acquire(&claim("busy").with_queue(true))).unwrap();
    let mine = claim("a").with_queue(true);
    let reply = proxy.inject(Fault::HoldReply, |command| command.mentions("a") && command.contains("wait"));
    let joining = runtime.spawn({
        let (store, mine) = (store.clone(), mine.clone());
        async move { store.acquire(&mine).await }
    });
    reply.wait();
    unlock(holder);
    // A round trip on the command connection: its reply follows the message.
    block_on(acquire_free(&*store, &claim("later")));
    assert!(!joining.is_finished());
    reply.release();
    let Ok(Acquired::Queued(ticket)) = block_on(joining).unwrap() else { panic!("not queued") };
    let woken = pin!(store.wait_for_grant(&ticket)).poll(&mut Context::from_waker(Waker::noop()));
    let std::task::Poll::Ready(Woken::Granted { grant, .. }) = woken else { panic!("{woken:?}") };
    assert_eq!(block_on(store.release(&Held::new(&mine, &grant))).unwrap(), Released::Released);
}

#[test]
fn requests_for_a_queued_claim_stay_in_order_with_push_messages() {
    let (server, runtime) = (RedisServer::start(), multi_thread(1));
    let proxy = Proxy::start(server.port());
    let store = block_on(store(&proxy.url())).unwrap();
    server.cli(&["SET", "a", "other"]);
    until_direct(&server, || _ = runtime.block_on(store.acquire(&claim("a"))));
    let mine = claim("a").with_queue(true);
    let Ok(Acquired::Queued(ticket)) = runtime.block_on(store.acquire(&mine)) else { panic!("not queued") };
    proxy.forget();
    let _ = runtime.block_on(store.acquire(&mine)).unwrap();
    runtime.block_on(store.release(&Held::queued(&mine, ticket.session))).unwrap();
    assert_eq!(were_direct(&proxy, Command::is_script).iter().max(), Some(&false));
}

#[test]
fn blocked_runtime_gets_its_replies_and_falls_back_to_the_keeper() {
    let (server, proxy, locks, runtime) = service("");
    proxy.delay_replies(ms(2));
    // The task blocks the only worker, so the runtime reports no events.
    let task = runtime.spawn(tokio::task::unconstrained(async move {
        eventually("the keeper takes over", || {
            block_on(cycle(&locks, "a"));
            were_direct(&proxy, acquires("a")).contains(&false)
        });
    }));
    block_on(task).unwrap();
    assert_eq!(tombstones(&server), 0, "no request timed out");
}

#[test]
fn nested_executor_without_a_budget_does_not_hang() {
    let (_server, _proxy, locks, runtime) = service("");
    let task = runtime.spawn(async move {
        while tokio::task::coop::consume_budget().now_or_never().is_some() {}
        block_on(cycle(&locks, "a"));
    });
    // Dropping the runtime would wait for a task that hangs.
    std::mem::forget(runtime);
    eventually("the calls return", || task.is_finished());
    block_on(task).unwrap();
}

#[test]
fn socket_that_reaches_another_server_is_not_used() {
    let ((_server, proxy, locks), other, runtime) = (proxied(), RedisServer::fresh(), multi_thread(1));
    proxy.set_upstream(other.port());
    eventually("two sockets were opened and rejected", || {
        runtime.block_on(cycle(&locks, "a"));
        proxy.accepted() >= 3 && proxy.open_connections() == 1
    });
    assert_eq!(other.cli(&["DBSIZE"]), "0");
}

#[test]
fn grant_that_outlives_the_command_connection_is_confirmed_on_the_next_one() {
    let (server, proxy, locks, runtime) = service("?timeout=10s");
    let (mutex, reply) = (locks.mutex("a"), proxy.inject(Fault::HoldReply, acquires("a")));
    let locking = runtime.spawn(async move { mutex.try_lock().await.none_if_busy() });
    reply.wait();
    let _cut = proxy.inject(Fault::CutBeforeRequest, acquires("b"));
    block_on(cycle(&locks, "b"));
    // As on a new master that has missed the grant.
    server.cli(&["SET", "a", "other"]);
    reply.release();
    assert!(block_on(locking).unwrap().unwrap().is_none());
}

#[test]
fn unlock_succeeds_if_both_connections_were_dead() {
    let (_server, proxy, locks, runtime) = service("");
    let guard = runtime.block_on(locks.mutex("a").lock()).unwrap();
    let _direct = proxy.inject(Fault::CutBeforeRequest, releases("a"));
    let _main = proxy.inject(Fault::CutBeforeRequest, |command| command.connection == COMMAND_CONNECTION);
    assert_eq!(runtime.block_on(guard.unlock()).unwrap(), Released::Released);
}

#[test]
fn release_that_overtakes_a_renewal_is_not_a_loss() {
    let (server, proxy, locks, runtime) = service("?timeout=10s");
    let renewal = proxy.inject(Fault::HoldRequest, renews("a"));
    let guard = runtime.block_on(locks.mutex("a").lock()).unwrap();
    renewal.wait();
    let (lost, unlocking) = (guard.lost(), runtime.spawn(guard.unlock()));
    eventually("the release arrives first", || !has_key(&server, "a"));
    renewal.release();
    assert_eq!(block_on(unlocking).unwrap().unwrap(), Released::Released);
    assert_eq!(lost.now_or_never(), None);
}

#[test]
fn call_and_socket_outlive_their_runtime() {
    let (_server, proxy, locks, runtime) = service("");
    let (mutex, reply) = (locks.mutex("a"), proxy.inject(Fault::HoldReply, acquires("a")));
    let mut locking = pin!(mutex.lock());
    runtime.block_on(async { abandon(locking.as_mut(), || reply.happened()) });
    drop(runtime);
    reply.release();
    let guard = block_on(locking).unwrap();
    assert_eq!(multi_thread(1).block_on(guard.unlock()).unwrap(), Released::Released);
    assert_eq!([were_direct(&proxy, acquires("a")), were_direct(&proxy, releases("a"))], [[true], [true]]);
}

#[test]
fn runtime_without_io_uses_the_keeper() {
    static PANICS: AtomicUsize = AtomicUsize::new(0);
    if !is_isolated(test_path!("runtime_without_io_uses_the_keeper")) {
        return;
    }
    let (_server, proxy, locks, _) = service("");
    let runtime = Builder::new_multi_thread().worker_threads(1).build().unwrap();
    std::panic::set_hook(Box::new(|_| _ = PANICS.fetch_add(1, Ordering::Relaxed)));
    (0..100).for_each(|_| runtime.block_on(cycle(&locks, "a")));
    drop(std::panic::take_hook());
    assert_eq!(were_direct(&proxy, acquires("a")), [false; 100]);
    assert_eq!(PANICS.load(Ordering::Relaxed), 1, "tokio's panic is caught, and not provoked again");
}

#[test]
fn flushed_scripts_and_closed_sockets_lose_no_request() {
    let (server, runtime) = (RedisServer::start(), multi_thread(1));
    let locks = connect(&server.url());
    until_direct(&server, || runtime.block_on(cycle(&locks, "a")));
    server.cli(&["SCRIPT", "FLUSH"]);
    runtime.block_on(cycle(&locks, "a"));
    for client in server.cli(&["CLIENT", "LIST"]).lines().filter(|client| client.contains("resp=2")) {
        server.cli(&["CLIENT", "KILL", "ID", client.split([' ', '=']).nth(1).unwrap()]);
    }
    runtime.block_on(cycle(&locks, "a"));
    assert_eq!((direct_sockets(&server), tombstones(&server)), (0, 0));
}

#[test]
fn idle_sockets_are_closed_and_reopened_on_demand() {
    let (server, proxy, locks, runtime) = service("");
    within(2 * WAIT_TIMEOUT, "only the command connection is left", || proxy.open_connections() == 1);
    eventually("the server has noticed", || direct_sockets(&server) == 0);
    until_direct(&server, || runtime.block_on(cycle(&locks, "a")));
}

#[test]
fn full_server_is_not_flooded_with_connections() {
    let ((server, proxy, locks), runtime) = (proxied(), multi_thread(1));
    server.cli(&["CONFIG", "SET", "maxclients", "1"]);
    let start = clock::now();
    (0..500).for_each(|_| runtime.block_on(cycle(&locks, "a")));
    let allowed = 2 * (1 + clock::now().since(start).as_secs() / 5);
    assert!((1..=allowed).contains(&(proxy.accepted() - 1)), "{}", proxy.accepted());
    assert_eq!(were_direct(&proxy, acquires("a")), [false; 500]);
}

#[test]
fn direct_call_to_a_frozen_master_moves_to_the_new_one() {
    let (deployment, runtime) = (Deployment::start(), multi_thread(1));
    let locks = connect(&format!("{}?timeout=10m", deployment.url()));
    let old = deployment.master();
    until_direct(&deployment.servers[old], || runtime.block_on(cycle(&locks, "warm-up")));
    deployment.servers[old].pause();
    let mutex = locks.mutex("a").ttl(ms(3_600_000)).wait_for_store(true);
    let locking = runtime.spawn(async move { mutex.lock().await });
    let new = &deployment.servers[deployment.promoted(old).0];
    eventually("the claim is granted", || locking.is_finished());
    let guard = block_on(locking).unwrap().unwrap();
    assert!(has_key(new, "a"));
    until_direct(new, || runtime.block_on(cycle(&locks, "b")));
    unlock(guard);
}

#[test]
fn direct_release_follows_a_slot_that_moved() {
    let (cluster, runtime) = (Cluster::without_replicas(&[]), multi_thread(1));
    let (locks, name) = (connect(&cluster.url()), cluster.name_at(0, "a"));
    until_direct(&cluster.nodes[0], || runtime.block_on(cycle(&locks, &name)));
    let guard = runtime.block_on(locks.mutex(&name).lock()).unwrap();
    cluster.migrate_slot(cluster.slot(name.as_bytes()), 0, 1);
    assert_eq!(runtime.block_on(guard.unlock()).unwrap(), Released::Released);
    until_direct(&cluster.nodes[1], || runtime.block_on(cycle(&locks, &name)));
}
