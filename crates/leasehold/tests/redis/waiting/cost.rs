//! The cost of waiting, counted at a proxy that all processes share.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use leasehold::{Locks, clock};
use leasehold_chaos::eventually;
use leasehold_chaos::proxy::{Command, Proxy};
use leasehold_chaos::servers::RedisServer;
use pollster::block_on;

use super::waiting_channels;
use crate::support::faults::client_process::ClientProcess;
use crate::support::faults::{Waiter, assert_no_queue, connect, lock, ms, proxied, queue_len, unlock};
use crate::support::redis::{multi_thread, store_on};
use crate::support::requests::redis::{about, acquires, refreshes, releases};

/// Starts a proxy and ten processes behind it, each with `each` waiters for the lock `a`.
fn ten_waiting_processes(server: &RedisServer, each: usize) -> (Proxy, Vec<ClientProcess>) {
    let proxy = Proxy::start(server.port());
    let mut others: Vec<_> = (0..10).map(|_| ClientProcess::waiting(&proxy.url())).collect();
    for other in &mut others {
        other.queue_waiters("a", 30_000, each, "pass");
    }
    assert_eq!(queue_len(server, "a"), 10 * each);
    proxy.forget();
    (proxy, others)
}

#[test]
fn lock_costs_two_commands_again_after_its_queue_empties() {
    let (server, proxy, locks) = proxied();
    let holder = lock(&locks.mutex("a"));
    let waiter = Waiter::start(&locks.mutex("a"));
    unlock(holder);
    unlock(waiter.guard());
    assert_no_queue(&server, "a");
    // Keep the UNSUBSCRIBE, which follows a second later, and renewals out of the count.
    eventually("no subscribers are left", || server.cli(&["PUBSUB", "CHANNELS"]).is_empty());
    proxy.forget();
    let mutex = locks.mutex("a").ttl(ms(10_000)).renew(false);
    for round in 1..=20 {
        unlock(lock(&mutex));
        assert_eq!((proxy.count(about("a")), proxy.count(acquires("a"))), (2 * round, round));
    }
}

#[test]
fn hand_off_takes_one_command_and_wakes_one_waiter() {
    let server = RedisServer::start();
    let holder = lock(&connect(&server.url()).mutex("a"));
    let (proxy, mut others) = ten_waiting_processes(&server, 10);
    let released = clock::now();
    unlock(holder);
    for other in &mut others {
        for _ in 0..10 {
            other.receive_grant();
        }
    }
    let took = clock::now().since(released);
    proxy.wait_for(100, releases("a"));
    assert_no_queue(&server, "a");
    let (all, messages) = (proxy.count(about("a")), proxy.messages().len());
    println!("100 hand-offs in {took:?}: {all} commands, {messages} messages");
    assert_eq!(messages, 100, "one message per grant");
    assert_eq!((proxy.count(releases("a")), proxy.count(acquires("a"))), (100, 0));
    // If each hand-off waited for a refresh, the waiting processes would send over 500 of them.
    assert!(all <= 200, "{all} commands for 100 hand-offs");
}

#[test]
fn consecutive_waiters_of_one_process_need_no_refresh() {
    let (server, proxy, locks) = proxied();
    let mut holder = lock(&connect(&server.url()).mutex("a"));
    let waiters: Vec<_> = (0..10).map(|_| Waiter::start(&locks.mutex("a"))).collect();
    proxy.forget();
    let started = clock::now();
    for waiter in waiters {
        unlock(holder);
        holder = waiter.guard();
    }
    let refreshed = proxy.count(refreshes("a"));
    let due = usize::try_from(clock::now().since(started).as_secs() / 3).unwrap() + 1;
    assert!(refreshed <= due, "{refreshed} refreshes");
    unlock(holder);
}

#[test]
fn thousand_waiters_cost_under_one_command_per_second_per_process() {
    let server = RedisServer::start();
    // A short lease, renewed every 200 ms, must not make the waiters poll more often.
    let holder = lock(&connect(&server.url()).mutex("a").ttl(ms(2_000)));
    let (proxy, _others) = ten_waiting_processes(&server, 100);
    let seconds = std::env::var("LEASEHOLD_TEST_WAIT_SECONDS").ok().map_or(10, |text| text.parse().unwrap());
    block_on(clock::sleep(ms(seconds * 1_000)));
    let (all, messages) = (proxy.commands().len(), proxy.messages().len());
    println!("1,000 waiters in 10 processes, {seconds} s: {all} commands, {messages} messages");
    assert!(all as u64 >= seconds, "the waiters are refreshed: {all}");
    assert!((all as u64) < 10 * seconds, "{all} commands in {seconds} s of 10 processes");
    let others = proxy.count(|command| !refreshes("a")(command));
    assert_eq!((others, messages), (0, 0), "only refreshes are sent");
    assert_eq!(queue_len(&server, "a"), 1_000);
    drop(holder);
}

#[test]
fn first_of_a_thousand_waiters_gets_the_lock_when_a_killed_holder_expires() {
    let server = RedisServer::start();
    let mut holder = ClientProcess::waiting(&server.url());
    holder.hold("a", ms(3_000));
    let (proxy, mut others) = ten_waiting_processes(&server, 100);
    holder.kill9();
    let left: u64 = server.cli(&["PTTL", "a"]).parse().unwrap();
    let expiry = clock::now().plus(ms(left));
    // Start counting just before the expiry.
    block_on(clock::sleep_until(clock::now().plus(ms(left - 10))));
    proxy.forget();
    let (_, since) = others[0].receive_grant();
    let commands = proxy.commands();
    let granted = clock::Instant::since_boot(std::time::Duration::from_nanos(since));
    let late = granted.since(expiry);
    // Stop counting at the new holder's release.
    let until = commands.iter().position(releases("a")).unwrap_or(commands.len());
    println!("held {late:?} after the expiry, {until} commands");
    assert!(
        until <= 5,
        "{until} commands: {:?}",
        commands[..until].iter().map(Command::name).collect::<Vec<_>>()
    );
    for (index, other) in others.iter_mut().enumerate() {
        for _ in usize::from(index == 0)..100 {
            other.receive_grant();
        }
    }
    assert_no_queue(&server, "a");
}

#[test]
fn cancelling_a_thousand_waits_leaves_nothing() {
    const WAITERS: usize = 1_000;
    let server = RedisServer::start();
    let proxy = Proxy::start(server.port());
    let driver = multi_thread(1);
    let store = store_on(&driver, &format!("{}?timeout=10s", proxy.url()));
    let locks = Locks::over(store.clone()).unwrap();
    let holder = lock(&connect(&server.url()).mutex("a"));
    let runtime = multi_thread(1);
    let joined = Arc::new(AtomicUsize::new(0));
    let counted = joined.clone();
    let mutex = Arc::new(locks.mutex("a").on_wait(move |_| {
        counted.fetch_add(1, Ordering::SeqCst);
    }));
    let tasks: Vec<_> = (0..WAITERS)
        .map(|_| {
            let mutex = mutex.clone();
            runtime.spawn(async move { mutex.lock().await.map(drop) })
        })
        .collect();
    eventually("all waiters have joined", || joined.load(Ordering::SeqCst) >= WAITERS);
    assert_eq!(queue_len(&server, "a"), WAITERS);
    assert!(store.remembered() >= WAITERS);
    assert_eq!(waiting_channels(&server).lines().count(), 1);
    proxy.forget();
    tasks.iter().for_each(tokio::task::JoinHandle::abort);
    eventually("the queue is empty", || queue_len(&server, "a") == 0);
    drop((mutex, tasks));
    eventually("no state is left", || store.remembered() == 0);
    eventually("no subscribers are left", || waiting_channels(&server).is_empty());
    let all = proxy.commands().len();
    println!("{WAITERS} waits given up: {all} commands");
    assert!(all <= 150, "{all} commands");
    unlock(holder);
    assert_no_queue(&server, "a");
    let gone = server.cli(&["KEYS", "*:gone:*"]).lines().count();
    assert_eq!(gone, 0, "answered claims need no tombstones");
}
