//! Network faults while waiting: cut connections, lost or late messages, a silent host, and cancellation
//! during a hand-off.

use std::task::{Context, Waker};

use leasehold::store::{Claim, Name, Store};
use leasehold::{NoneIfBusy, Released, Status, clock};
use leasehold_chaos::checker::boot_nanos;
use leasehold_chaos::eventually;
use leasehold_chaos::proxy::{Fault, Proxy, PushFault};
use leasehold_chaos::servers::RedisServer;
use pollster::block_on;

use super::waiting_channels;
use crate::errors::documented_acl;
use crate::support::faults::client_process::ClientProcess;
use crate::support::faults::{
    Waiter, assert_no_queue, connect, in_time, lock, ms, proxied, proxied_to, queue_len, unlock,
};
use crate::support::redis::{Expiries, current_thread, multi_thread, serve_in_order, store_on};
use crate::support::requests::redis::{acquires, refreshes, subscribes};

#[test]
fn waiters_keep_their_order_after_a_reconnect() {
    let (server, proxy, locks) = proxied();
    let (direct, second_process) = (connect(&server.url()), connect(&server.url()));
    let holder = lock(&direct.mutex("a"));
    let waiters =
        [&locks, &second_process, &locks].map(|locks| Waiter::start(&locks.mutex("a").ttl(ms(30_000))));
    assert_eq!(queue_len(&server, "a"), 3);
    proxy.forget();
    proxy.cut_all();
    proxy.wait_for(1, subscribes);
    proxy.wait_for(1, refreshes("a"));
    eventually("both processes are subscribed", || waiting_channels(&server).lines().count() == 2);
    assert_eq!((queue_len(&server, "a"), proxy.count(acquires("a"))), (3, 0), "no waiter had to rejoin");
    serve_in_order(holder, waiters);
    assert_no_queue(&server, "a");
}

#[test]
fn unconfirmed_waiter_keeps_its_place_on_a_new_channel_with_the_documented_permissions() {
    let server = RedisServer::start();
    let acl = documented_acl().replace("PASSWORD", "pw").replace("~lock:*", "~a");
    assert_eq!(server.cli(&acl.split(' ').collect::<Vec<_>>()), "OK");
    let proxy = Proxy::start(server.port());
    let locks = connect(&format!("redis://locks:pw@127.0.0.1:{}?timeout=60s", proxy.port()));
    let direct = connect(&server.url()).mutex("a").ttl(ms(600_000));
    let holder = lock(&direct);
    let joined = proxy.inject(Fault::HoldReply, |command| command.contains(r#""wait":"#));
    let mutex = locks.mutex("a").ttl(ms(600_000));
    let first = std::thread::spawn(move || Waiter::start(&mutex));
    joined.wait();
    eventually("the claim is queued", || queue_len(&server, "a") == 1);
    let old_channel = waiting_channels(&server);
    let second = Waiter::start(&direct);
    proxy.cut_all();
    let front = "leasehold:{a}:queue:a";
    eventually("its entry has a new channel", || !server.cli(&["LINDEX", front, "0"]).contains(&old_channel));
    assert_eq!(queue_len(&server, "a"), 2);
    assert_ne!(server.cli(&["PTTL", front]), "-1");
    serve_in_order(holder, [first.join().unwrap(), second]);
    assert_no_queue(&server, "a");
}

#[test]
fn stalled_future_does_not_keep_other_waiters_from_joining() {
    let (server, proxy, locks) = proxied();
    let others = connect(&server.url());
    let _held = lock(&others.mutex("a"));
    let holder = lock(&others.mutex("b"));
    // The delay ensures that polling stops before the reply arrives.
    proxy.delay_replies(ms(300));
    let mutex = locks.mutex("a");
    let mut begun = Box::pin(mutex.lock());
    eventually("SUBSCRIBE is sent", || {
        assert!(begun.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        proxy.count(subscribes) > 0
    });
    proxy.delay_replies(ms(0));
    let waiter = Waiter::start(&locks.mutex("b"));
    unlock(holder);
    unlock(waiter.guard());
    drop(begun);
}

#[test]
fn joining_times_out_when_the_connections_runtime_is_stalled() {
    let server = RedisServer::start();
    let _held = lock(&connect(&server.url()).mutex("a"));
    let runtime = current_thread();
    let store = store_on(&runtime, &server.url());
    let claim = Claim::new(Name::new("a").unwrap(), clock::claim_id(), ms(30_000)).with_queue(true);
    let mut asked = store.acquire(&claim);
    assert!(asked.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
    // Run long enough to receive the busy reply. The subscription that follows is never driven.
    runtime.block_on(clock::sleep(ms(500)));
    let _reply = in_time("the acquire ends", asked);
}

#[test]
fn refresh_recovers_from_a_lost_message() {
    let (server, proxy, locks) = proxied();
    let holder = lock(&connect(&server.url()).mutex("a"));
    let waiter = Waiter::start(&locks.mutex("a").ttl(ms(6_000)));
    let lost = proxy.inject_push(PushFault::Drop, |_| true);
    let token = holder.fencing_token();
    unlock(holder);
    let handed_off = block_on(locks.show("a")).unwrap().holder.unwrap().token;
    lost.wait();
    assert!(
        block_on(connect(&server.url()).mutex("a").try_lock()).none_if_busy().unwrap().is_none(),
        "the waiter holds the lock"
    );
    let guard = waiter.guard();
    assert_eq!(Some(guard.fencing_token()), handed_off, "the grant expired before it was found");
    assert!(guard.fencing_token() > token);
    assert_eq!((guard.status(), proxy.messages().len()), (Status::Held, 1));
    unlock(guard);
    assert_no_queue(&server, "a");
}

#[test]
fn late_message_does_not_release_a_grant_found_by_refresh() {
    let (server, proxy, locks) = proxied();
    let holder = lock(&connect(&server.url()).mutex("a"));
    let waiter = Waiter::start(&locks.mutex("a").ttl(ms(6_000)));
    let late = proxy.inject_push(PushFault::Hold, |_| true);
    unlock(holder);
    late.wait();
    let guard = waiter.guard();
    assert_eq!(guard.status(), Status::Held);
    // Outlast the handed-off lease, which the keeper renews in the meantime.
    let until = guard.valid_until();
    eventually("renewed", || clock::now() > until && guard.status() == Status::Held);
    late.release();
    // Requests sent after the message arrived show its effect.
    assert!(block_on(guard.extend(ms(6_000))).is_ok(), "{:?}", guard.status());
    assert!(block_on(locks.mutex("b").try_lock()).none_if_busy().unwrap().is_some());
    assert!(block_on(guard.ttl()).unwrap() > ms(0), "the late message released the lock");
    unlock(guard);
}

#[test]
fn message_for_an_expired_grant_is_ignored() {
    // The long timeout keeps the connection open until the message arrives.
    let (server, proxy, locks) = proxied_to(RedisServer::start(), "?timeout=20s");
    let direct = connect(&server.url());
    let holder = lock(&direct.mutex("a"));
    let first = Waiter::start(&locks.mutex("a").ttl(ms(6_000)));
    let second = Waiter::start(&direct.mutex("a").ttl(ms(6_000)));
    let expiries = Expiries::watch(&server, "a");
    // Cut off the first waiter in both directions.
    proxy.black_hole(true);
    unlock(holder);
    let guard = second.guard();
    assert_eq!(expiries.count(), 1, "one lease in total");
    // Deliver the message for the expired grant.
    proxy.black_hole(false);
    eventually("the first waiter rejoins", || queue_len(&server, "a") == 1);
    assert!(!first.has_ended() && guard.status() == Status::Held);
    let token = guard.fencing_token();
    unlock(guard);
    let guard = first.guard();
    assert!(guard.fencing_token() > token);
    unlock(guard);
    assert_no_queue(&server, "a");
}

#[test]
fn silent_host_with_a_hundred_waiters_costs_one_lease_in_total() {
    const TTL: u64 = 4_000;
    let server = RedisServer::start();
    let proxy = Proxy::start(server.port());
    // The long timeout keeps the connection open until the messages arrive.
    let silent_url = format!("{}?timeout=20s", proxy.url());
    let (direct, mut silent) = (connect(&server.url()), ClientProcess::waiting(&silent_url));
    let holder = lock(&direct.mutex("a"));
    silent.queue_waiters("a", TTL, 100, "pass");
    let waiter = Waiter::start(&direct.mutex("a").ttl(ms(TTL)));
    assert_eq!(queue_len(&server, "a"), 101);
    let expiries = Expiries::watch(&server, "a");
    proxy.black_hole(true);
    unlock(holder);
    let guard = waiter.guard();
    assert_eq!(expiries.count(), 1, "one lease in total");
    let start = boot_nanos();
    proxy.black_hole(false);
    eventually("the silent waiters rejoin", || queue_len(&server, "a") > 0);
    let end = boot_nanos();
    assert_eq!(guard.status(), Status::Held);
    unlock(guard);
    // Every wait finishes, and none acts on the expired grant.
    for _ in 0..100 {
        let said = silent.receive();
        if let Some(held) = said.strip_prefix("held ") {
            let since: u64 = held.split(' ').nth(1).unwrap().parse().unwrap();
            assert!(!(start..end).contains(&since), "{said}: two holders");
        } else {
            assert!(said.starts_with("failed"), "{said}");
        }
    }
    assert_no_queue(&server, "a");
}

#[test]
fn wait_cancelled_during_the_hand_off_leaks_nothing() {
    const RACES: usize = 25;
    let (server, proxy, locks) = proxied();
    let (holders, nexts) = (connect(&server.url()), connect(&server.url()));
    let runtime = multi_thread(2);
    let (mut raced, mut plain, mut rounds) = (0, 0, 0);
    let expiries = Expiries::watch(&server, "a");
    while raced < RACES || plain < RACES {
        assert!(rounds < 200 * RACES, "{rounds} rounds, {raced} raced, {plain} did not");
        rounds += 1;
        let holder = lock(&holders.mutex("a"));
        let (sender, joined) = std::sync::mpsc::channel();
        let mutex = locks.mutex("a").on_wait(move |_| {
            let _ = sender.send(());
        });
        let waiter = runtime.spawn(async move { mutex.lock().await });
        joined.recv_timeout(leasehold_chaos::WAIT_TIMEOUT).unwrap();
        let next = (rounds % 2 == 0).then(|| Waiter::start(&nexts.mutex("a")));
        proxy.forget();
        let unlocking = if rounds % 3 == 0 {
            waiter.abort();
            block_on(clock::sleep(clock::jitter(ms(2))));
            runtime.spawn(holder.unlock())
        } else {
            let unlocking = runtime.spawn(holder.unlock());
            block_on(clock::sleep(clock::jitter(ms(1))));
            waiter.abort();
            unlocking
        };
        let cancelled = match runtime.block_on(waiter) {
            Ok(guard) => {
                unlock(guard.unwrap());
                false
            }
            Err(_) => true,
        };
        assert_eq!(runtime.block_on(unlocking).unwrap().unwrap(), Released::Released);
        let take = || in_time("the lock is free", nexts.mutex("a").lock()).unwrap();
        let guard = next.map_or_else(take, Waiter::guard);
        unlock(guard);
        match (cancelled, proxy.messages().is_empty()) {
            (true, false) => raced += 1,
            (true, true) => plain += 1,
            _ => {}
        }
    }
    assert_eq!(expiries.count(), 0, "the lock was left with a cancelled waiter");
    println!("{rounds} rounds: {raced} cancelled after the hand-off, {plain} before it");
    assert_no_queue(&server, "a");
}
