//! Waiting on etcd: the load that long queues cause, and the faults that waiters survive.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use leasehold::{ErrorKind, Guard, Mutex, Owner, clock};
use leasehold_chaos::eventually;
use leasehold_chaos::grpc::Message;
use pollster::block_on;
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinHandle;

use crate::common::{ProxiedCluster, ProxiedServer, keys, scan, wait_until_free};
use crate::support::faults::{Waiter, connect, lock, ms, unlock};

pub(crate) fn runtime() -> Runtime {
    Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap()
}

/// Spawns a waiter for each mutex, in order. Returns when all are queued.
#[track_caller]
pub(crate) fn wait_in_order(
    runtime: &Runtime,
    mutexes: impl IntoIterator<Item = Mutex>,
) -> Vec<JoinHandle<Guard>> {
    let start = |mutex: Mutex| {
        let is_queued = Arc::new(AtomicBool::new(false));
        let shared = is_queued.clone();
        let mutex = mutex.on_wait(move |_: &leasehold::store::Ticket| shared.store(true, Ordering::Release));
        let task = runtime.spawn(async move { mutex.lock().await.unwrap() });
        eventually("the waiter is queued", || is_queued.load(Ordering::Acquire));
        task
    };
    mutexes.into_iter().map(start).collect()
}

/// Matches a scan of all keys of the lock `zz`, whose range ends at `zz0`.
fn reads_queue(message: &Message) -> bool {
    ["Txn", "Range"].contains(&message.method.as_str()) && message.has("zz0")
}

#[test]
fn waiters_read_single_keys_only_while_the_lock_stays_held() {
    let ProxiedServer { server, proxy, locks } = ProxiedServer::for_load();
    let runtime = runtime();
    let held =
        lock(&connect(&format!("{}?timeout=30s", server.url())).mutex("zz").owner(&Owner::new("holder")));
    let with_owner = |number: usize| {
        let mutex = locks.mutex("zz");
        if number.is_multiple_of(2) {
            mutex.owner(&Owner::new("waiter")).deadlock_after(ms(100))
        } else {
            mutex
        }
    };
    let waiting = wait_in_order(&runtime, (0..40).map(with_owner));
    // Give every waiter time to find its predecessor.
    block_on(clock::sleep(ms(9_000)));
    proxy.forget();
    block_on(clock::sleep(ms(9_000)));
    let polls = proxy.count(|message| message.method == "Txn" && message.has("zz/"));
    assert!(polls >= waiting.len(), "every waiter polls for lost events: {polls}");
    let read: Vec<_> =
        proxy.messages().into_iter().filter(reads_queue).map(|message| message.method).collect();
    assert_eq!(read, Vec::<String>::new(), "the queue was read");
    unlock(held);
    for task in waiting {
        unlock(runtime.block_on(task).unwrap());
    }
    eventually("all keys of the lock are gone", || {
        scan(&server, "")
            .0
            .iter()
            .all(|entry| !entry.key.contains("zz/") && !entry.key.contains("leasehold:"))
    });
}

#[test]
fn hand_off_in_a_long_queue_searches_it_once() {
    let ProxiedServer { server, proxy, locks } = ProxiedServer::for_load();
    let runtime = runtime();
    let held = lock(&connect(&format!("{}?timeout=30s", server.url())).mutex("zz"));
    let others = connect(&format!("{}?timeout=30s", server.url()));
    let mutexes = (0..60).map(|number| if number % 2 == 0 { locks.mutex("zz") } else { others.mutex("zz") });
    let waiting = wait_in_order(&runtime, mutexes);
    let order: Vec<_> = keys(&server, "zz").iter().map(|entry| entry.created).collect();
    // Give every waiter time to find its predecessor.
    block_on(clock::sleep(ms(9_000)));
    proxy.forget();
    let mut tokens = vec![held.fencing_token().get()];
    unlock(held);
    for task in waiting {
        let guard = runtime.block_on(task).unwrap();
        tokens.push(guard.fencing_token().get());
        // Work that takes longer than a write.
        block_on(clock::sleep(ms(20)));
        unlock(guard);
    }
    assert_eq!(tokens, order, "first come, first served");
    let read = proxy.count(reads_queue);
    assert!((30..=35).contains(&read), "the queue was read {read} times for 30 hand-offs");
    wait_until_free(&server, "zz");
}

#[test]
fn waiter_moves_up_when_those_ahead_leave() {
    let ProxiedServer { server, proxy: _proxy, locks } = ProxiedServer::for_load();
    let runtime = runtime();
    let held = lock(&locks.mutex("a"));
    let others = connect(&format!("{}?timeout=30s", server.url()));
    let leaving = wait_in_order(&runtime, (0..40).map(|_| others.mutex("a")));
    let last = Waiter::start(&locks.mutex("a"));
    assert_eq!(block_on(locks.show("a")).unwrap().waiters, 41);
    leaving.iter().for_each(JoinHandle::abort);
    eventually("the cancelled waiters have left", || keys(&server, "a").len() == 2);
    assert!(!last.has_ended());
    unlock(held);
    unlock(last.guard());
    wait_until_free(&server, "a");
}

#[test]
fn waiter_survives_a_majority_outage_longer_than_its_lease() {
    let mut env = ProxiedCluster::start();
    let held = lock(&env.locks.mutex("a").ttl(ms(4_000)));
    let token = held.fencing_token();
    let waiter = Waiter::start(&env.locks.mutex("a").ttl(ms(4_000)));
    let leader = env.cluster.leader();
    env.cluster.members[leader].kill9();
    let second = env.cluster.leader_excluding(leader);
    env.cluster.members[second].kill9();
    block_on(held.lost());
    block_on(clock::sleep(ms(6_000)));
    assert!(!waiter.has_ended(), "the waiter gave up");
    env.cluster.members[leader].restart();
    env.cluster.members[second].restart();
    env.cluster.wait_until_healthy();
    let next = waiter.guard();
    assert!(next.fencing_token() > token);
    unlock(next);
}

#[test]
fn waiters_survive_repeated_elections() {
    let env = ProxiedCluster::start();
    let held = lock(&env.locks.mutex("a").ttl(ms(20_000)));
    let waiters: Vec<_> = (0..3).map(|_| Waiter::start(&env.locks.mutex("a").ttl(ms(20_000)))).collect();
    for _ in 0..3 {
        let leader = env.cluster.leader();
        env.cluster.members[leader].pause();
        env.cluster.leader_excluding(leader);
        env.cluster.members[leader].resume();
        env.cluster.wait_until_healthy();
        assert!(waiters.iter().all(|waiter| !waiter.has_ended()));
    }
    unlock(held);
    for waiter in waiters {
        unlock(waiter.guard());
    }
}

#[test]
fn queue_position_ignores_keys_of_nested_names() {
    let ProxiedServer { server, proxy: _proxy, locks } = ProxiedServer::for_load();
    let runtime = runtime();
    let longer: Vec<_> = (0..12).map(|number| lock(&locks.mutex(format!("a/{number}")))).collect();
    let held = lock(&locks.mutex("a"));
    let waiting = wait_in_order(&runtime, (0..40).map(|_| locks.mutex("a")));
    let ahead = Arc::new(std::sync::Mutex::new(None));
    let shared = ahead.clone();
    let mutex = locks.mutex("a").on_wait(move |ticket: &leasehold::store::Ticket| {
        shared.lock().unwrap().get_or_insert((ticket.ahead(), ticket.holder().and_then(|holder| holder.id)));
    });
    let last = runtime.spawn(async move { mutex.lock().await.unwrap() });
    eventually("the waiter is queued", || ahead.lock().unwrap().is_some());
    assert_eq!(*ahead.lock().unwrap(), Some((Some(40), Some(held.claim_id()))));
    let full = block_on(locks.mutex("a").max_queue(41).lock()).unwrap_err();
    assert_eq!(full.kind(), ErrorKind::QueueFull, "{full}");
    unlock(held);
    for task in waiting.into_iter().chain([last]) {
        unlock(runtime.block_on(task).unwrap());
    }
    longer.into_iter().for_each(unlock);
    wait_until_free(&server, "a");
}
