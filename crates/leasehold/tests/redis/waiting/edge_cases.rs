//! Unusual queue states caused by heavy contention, short outages and dead processes.

use std::sync::mpsc::channel;

use leasehold::store::{Claim, Held, Name, Store};
use leasehold::{FencingToken, Locks, NoneIfBusy, Released, clock};
use leasehold_chaos::eventually;
use leasehold_chaos::proxy::Fault;
use leasehold_chaos::servers::RedisServer;
use pollster::block_on;

use crate::support::faults::{
    Waiter, assert_no_queue, connect, lock, lock_soon, ms, proxied, proxied_to, queue_len, unlock,
};
use crate::support::redis::{call_count, current_thread, multi_thread, store_on};
use crate::support::requests::redis::{acquires, subscribes};

const QUEUE: &str = "leasehold:{a}:queue:a";
const ALIVE: &str = "leasehold:{a}:alive:a";
const FENCE: &str = "leasehold:{a}:fence:a";
const OTHER_CHANNEL: &str = "leasehold:push:stranger";
const OTHER_CLAIM: &str = "0123456789abcdef0123456789abcdef";

/// Adds another process's waiter to the queue of `a`, with a recent refresh if `is_alive`.
fn enqueue_other(server: &RedisServer, is_alive: bool) {
    let entry = format!("1 {OTHER_CLAIM} {OTHER_CHANNEL} 30000 1 1700000000000000 {{}}");
    server.cli(&["RPUSH", QUEUE, &entry]);
    if is_alive {
        let time = server.cli(&["TIME"]);
        let (seconds, micros) = time.split_once(char::is_whitespace).unwrap();
        server.cli(&[
            "HSET",
            ALIVE,
            &format!("p{OTHER_CHANNEL}"),
            &format!("{seconds}{:0>6} 60000 1", micros.trim()),
        ]);
    }
    let fence = server.cli(&["GET", FENCE]);
    server.cli(&["SET", FENCE, &format!("{}!", if fence.is_empty() { "5" } else { &fence })]);
    if server.cli(&["EXISTS", "a"]) == "1" {
        server.cli(&["SETRANGE", "a", "36", "!"]);
    }
}

/// A process that is already subscribed, so that its next claims join a queue with their first request.
fn subscribed_process(server: &RedisServer) -> (Locks, leasehold::Guard, Waiter) {
    let locks = connect(&server.url());
    let elsewhere = lock(&connect(&server.url()).mutex("elsewhere"));
    let waiter = Waiter::start(&locks.mutex("elsewhere"));
    (locks, elsewhere, waiter)
}

/// The claim id stored in the lock's value.
fn holder(server: &RedisServer) -> String {
    server.cli(&["GET", "a"]).chars().skip(4).take(32).collect()
}

#[test]
fn short_ttl_does_not_expire_other_waiters_of_the_process() {
    let server = RedisServer::start();
    let held = lock(&connect(&server.url()).mutex("a"));
    let locks = connect(&server.url());
    let first = Waiter::start(&locks.mutex("a"));
    let _short = Waiter::start(&locks.mutex("a").ttl(ms(3_000)));
    let other = Waiter::start(&connect(&server.url()).mutex("a"));
    let joined = clock::now();
    eventually("the short waiter's liveness period passes", || clock::now().since(joined) > ms(2_700));
    unlock(held);
    eventually("a waiter gets the lock", || first.has_ended() || other.has_ended());
    assert!(first.has_ended() && !other.has_ended(), "the first waiter was skipped");
}

#[test]
fn claim_that_triggers_a_hand_off_is_queued_once() {
    let server = RedisServer::start();
    let (locks, _elsewhere, _waiter) = subscribed_process(&server);
    let mut subscriber = redis::Client::open(server.url()).unwrap().get_connection().unwrap();
    let mut subscriber = subscriber.as_pubsub();
    subscriber.subscribe(OTHER_CHANNEL).unwrap();
    enqueue_other(&server, true);
    let _late = Waiter::start(&locks.mutex("a"));
    assert_eq!(holder(&server), OTHER_CLAIM);
    assert_eq!(queue_len(&server, "a"), 1, "{}", server.cli(&["LRANGE", QUEUE, "0", "-1"]));
}

#[test]
fn handed_off_lease_is_extended_when_renewal_is_disabled() {
    let server = RedisServer::start();
    let (locks, _elsewhere, _waiter) = subscribed_process(&server);
    // A claim that finds only a dead waiter gets the lock as a hand-off within its own request.
    enqueue_other(&server, false);
    let guard = lock_soon(&locks.mutex("a").ttl(ms(60_000)).renew(false));
    assert!(guard.remaining() > ms(50_000), "{:?}", guard.remaining());
}

/// Takes `a`, runs `meanwhile`, and then releases the claim many times concurrently. Returns the number of
/// successful releases and the claim's token.
fn release_concurrently(server: &RedisServer, meanwhile: impl FnOnce()) -> (usize, FencingToken) {
    const AT_ONCE: usize = 60;
    let runtime = current_thread();
    let store = store_on(&runtime, &server.url());
    let claim = Claim::new(Name::new("a").unwrap(), clock::claim_id(), ms(30_000));
    let leasehold::store::Acquired::Granted(grant) = runtime.block_on(store.acquire(&claim)).unwrap() else {
        panic!()
    };
    meanwhile();
    let released = runtime.block_on(async {
        // The first two requests are sent alone. Those made while they are in flight are batched.
        let others: Vec<_> = (0..2)
            .map(|_| {
                let store = store.clone();
                let other = Claim::new(Name::new("other").unwrap(), clock::claim_id(), ms(30_000));
                tokio::spawn(async move { store.release(&Held::new(&other, &grant)).await.unwrap() })
            })
            .collect();
        let tasks: Vec<_> = (0..AT_ONCE)
            .map(|_| {
                let (store, held) = (store.clone(), Held::new(&claim, &grant));
                tokio::spawn(async move { store.release(&held).await.unwrap() })
            })
            .collect();
        for other in others {
            assert_eq!(other.await.unwrap(), Released::NotHeld);
        }
        let mut released = 0;
        for task in tasks {
            released += usize::from(task.await.unwrap() == Released::Released);
        }
        released
    });
    (released, grant.token)
}

#[test]
fn batched_duplicate_releases_hand_off_once() {
    let server = RedisServer::start();
    let processes = [(); 4].map(|()| connect(&server.url()));
    let mut waiters = Vec::new();
    let (released, mut last) = release_concurrently(&server, || {
        waiters.extend(processes.iter().map(|locks| Waiter::start(&locks.mutex("a"))));
    });
    assert_eq!((released, queue_len(&server, "a")), (1, 3), "more than one hand-off");
    for waiter in waiters {
        let guard = waiter.guard();
        assert!(guard.fencing_token() > last);
        last = guard.fencing_token();
        unlock(guard);
    }
}

#[test]
fn batched_duplicate_releases_do_not_delete_a_handed_off_lock() {
    let server = RedisServer::start();
    let locks = connect(&server.url());
    let mut waiter = None;
    let (released, last) = release_concurrently(&server, || {
        waiter = Some(Waiter::start(&locks.mutex("a")));
        // Prepend as many dead entries as one hand-off scans, so that only the next one reaches the waiter.
        let dead = format!("1 {OTHER_CLAIM} {OTHER_CHANNEL} 30000 1 1700000000000000 {{}}");
        let mut push = vec!["LPUSH", QUEUE];
        push.resize(1_002, &dead);
        assert_eq!(server.cli(&push), "1001");
    });
    assert_eq!(released, 1);
    let guard = waiter.unwrap().guard();
    assert!(guard.fencing_token() > last);
    unlock(guard);
}

#[test]
fn dead_waiters_do_not_count_towards_the_queue_limit() {
    let server = RedisServer::start();
    let (locks, _elsewhere, _waiter) = subscribed_process(&server);
    enqueue_other(&server, false);
    let held = lock_soon(&locks.mutex("a").max_queue(0));
    enqueue_other(&server, false);
    let mutex = locks.mutex("a").max_queue(1);
    let next = Waiter::start(&mutex);
    assert_eq!(queue_len(&server, "a"), 1);
    let error = block_on(mutex.lock()).unwrap_err();
    assert_eq!(error.kind(), leasehold::ErrorKind::QueueFull, "live waiters count: {error}");
    unlock(held);
    unlock(next.guard());
}

#[test]
fn full_queue_is_not_scanned_for_every_rejected_claim() {
    let server = RedisServer::start();
    let (locks, _elsewhere, _waiter) = subscribed_process(&server);
    let _held = lock(&locks.mutex("a"));
    let _first = Waiter::start(&connect(&server.url()).mutex("a"));
    let reads = || call_count(&server, "zrangebyscore");
    let (mutex, before, started) = (locks.mutex("a").max_queue(1), reads(), clock::now());
    for _ in 0..100 {
        assert_eq!(block_on(mutex.lock()).unwrap_err().kind(), leasehold::ErrorKind::QueueFull);
    }
    let (read, seconds) = (reads() - before, clock::now().since(started).as_secs());
    // One scan per second, plus occasional ones for the waiter on the other lock.
    assert!(read <= 2 * (seconds + 2), "{read} times in {seconds} s");
}

#[test]
fn late_request_to_join_has_no_effect_after_unlock() {
    let (server, proxy, locks) = proxied();
    let held = lock(&connect(&server.url()).mutex("a"));
    // The first request finds the lock busy, and the second joins the queue.
    let late = proxy.inject_nth(2, Fault::HoldRequest, acquires("a"));
    let mutex = locks.mutex("a");
    let waiter = std::thread::spawn(move || lock(&mutex));
    late.wait();
    late.cut_client();
    eventually("the waiter joins on a new connection", || queue_len(&server, "a") == 1);
    unlock(held);
    let guard = waiter.join().unwrap();
    unlock(guard);
    let calls = || call_count(&server, "evalsha");
    let before = calls();
    late.release();
    eventually("the server has run the late request", || calls() != before);
    assert_eq!(server.cli(&["EXISTS", "a"]), "0", "the late request left an orphaned lock");
    assert_no_queue(&server, "a");
}

#[test]
fn busy_queue_forgets_processes_that_left() {
    let server = RedisServer::start();
    let mut held = lock(&connect(&server.url()).mutex("a"));
    let mut next = Waiter::start(&connect(&server.url()).mutex("a"));
    for _ in 0..5 {
        let last = Waiter::start(&connect(&server.url()).mutex("a"));
        unlock(held);
        (held, next) = (next.guard(), last);
        assert_eq!((server.cli(&["HLEN", ALIVE]), queue_len(&server, "a")), ("1".to_owned(), 1));
        let left: u64 = server.cli(&["PTTL", ALIVE]).parse().unwrap();
        assert!(left > 30_000, "{left}");
    }
    drop(next);
}

#[test]
fn waiter_resubscribes_immediately_after_a_silent_connection_is_replaced() {
    let (server, proxy, locks) = proxied_to(RedisServer::start(), "?timeout=1s");
    let held = lock(&connect(&server.url()).mutex("a"));
    let waiter = Waiter::start(&locks.mutex("a"));
    proxy.forget();
    proxy.black_hole(true);
    // Unrelated requests time out until the connection is considered dead.
    let before = proxy.accepted();
    eventually("the store reconnects", || {
        block_on(locks.mutex("b").try_lock()).none_if_busy().is_err() && proxy.accepted() > before
    });
    proxy.black_hole(false);
    eventually("the store is connected", || block_on(locks.mutex("b").try_lock()).none_if_busy().is_ok());
    // Round trips on the same connection stall whenever the client does. Hundreds fit between two refreshes.
    proxy.delay_replies(ms(10));
    let mut round_trips = 0;
    while proxy.count(subscribes) == 0 {
        assert!(round_trips < 40, "resubscribing waited for a refresh");
        block_on(locks.show("b")).unwrap();
        round_trips += 1;
    }
    unlock(held);
    unlock(waiter.guard());
}

#[test]
fn claims_rejected_by_a_busy_server_leave_no_state() {
    const TRIES: usize = 20;
    let server = RedisServer::builder().args(["--lua-time-limit", "1"]).start();
    let runtime = multi_thread(1);
    let store = store_on(&runtime, &server.url());
    let locks = Locks::over(store.clone()).unwrap();
    let _held = lock(&connect(&server.url()).mutex("a"));
    let (sender, joined) = channel();
    let mutex = locks.mutex("a").on_wait(move |_| {
        let _ = sender.send(());
    });
    let waits = runtime.spawn(async move { mutex.lock().await });
    joined.recv_timeout(leasehold_chaos::WAIT_TIMEOUT).unwrap();
    let before = store.remembered();
    let url = server.url();
    let script = std::thread::spawn(move || {
        let mut raw = redis::Client::open(url).unwrap().get_connection().unwrap();
        redis::cmd("EVAL").arg("while true do end").arg(0).query::<()>(&mut raw).unwrap_err()
    });
    eventually("the server is busy", || server.cli(&["PING"]).contains("BUSY"));
    for _ in 0..TRIES {
        let error = block_on(locks.mutex("b").lock()).unwrap_err();
        assert_eq!(error.kind(), leasehold::ErrorKind::Unavailable, "{error}");
    }
    server.cli(&["SCRIPT", "KILL"]);
    script.join().unwrap();
    // The claims are dropped with the local state for `b` once it has no waiters.
    eventually("no state is left", || store.remembered() <= before);
    waits.abort();
}
