//! Waiting for an unreachable store: which calls wait, for how long, and with what error.

use std::sync::Arc;
use std::thread;
use std::time::Duration;

use futures_util::FutureExt;
use leasehold::keyed::KeyedLocks;
use leasehold::store::Fencing;
use leasehold::testing::{Fault, Verb, World};
use leasehold::{Connector, ErrorKind, Fairness, NoneIfBusy, Retry, Status, blocking, clock};
use leasehold_chaos::eventually;
use leasehold_chaos::servers::RedisServer;
use pollster::block_on;

use crate::common::{secs, spawn_lock};

/// Runs `work` through an outage of `seconds`.
async fn during_outage<T: Send + 'static>(
    world: &World,
    seconds: u64,
    work: impl Future<Output = T> + Send + 'static,
) -> T {
    world.unavailable(true);
    let work = tokio::spawn(work);
    world.advance(secs(seconds)).await;
    assert!(!work.is_finished(), "gave up during the outage");
    world.unavailable(false);
    world.until(work).await.unwrap()
}

#[tokio::test]
async fn wait_for_store_outlasts_an_outage() {
    let world = World::new();
    let locks = world.locks();
    let bill = locks.mutex("bill").wait_for_store(true);
    let start = world.now();
    let guard = during_outage(&world, 100, async move { bill.lock().await }).await.unwrap();
    assert!(world.now().since(start) < secs(103), "granted soon after recovery");
    guard.unlock().await.unwrap();
    let bill = locks.mutex("bill").wait_for_store(true);
    let guard =
        during_outage(&world, 8, async move { bill.lock_for(secs(10)).await.none_if_busy() }).await.unwrap();
    guard.expect("free").unlock().await.unwrap();
    let bill = locks.mutex("bill").wait_for_store(true).retry(Retry::constant(secs(1)).at_most(9));
    during_outage(&world, 8, async move { bill.lock().await }).await.unwrap().unlock().await.unwrap();
    let keys = KeyedLocks::new(&locks).wait_for_store(true);
    during_outage(&world, 4, async move { keys.acquire(format_args!("key")).await }).await.unwrap();
    let local = locks.mutex("local").fairness(Fairness::LocalFirst { max: 9 }).wait_for_store(true);
    let both = async move { tokio::join!(local.run(async |_| ()), local.run(async |_| ())) };
    let (one, other) = during_outage(&world, 100, both).await;
    one.and(other).unwrap();
}

#[tokio::test]
async fn set_waits_for_the_store() {
    let world = World::new();
    let set = world.locks().all(["a", "b", "c"]).wait_for_store(true);
    let guards = during_outage(&world, 100, async move { set.lock_for(secs(110)).await.none_if_busy() })
        .await
        .unwrap();
    assert_eq!(guards.unwrap().status(), Status::Held);
}

#[tokio::test]
async fn timeout_during_an_outage_reports_the_store_as_unavailable() {
    let world = World::new();
    let locks = world.locks();
    let busy = locks.mutex("busy").lock().await.unwrap();
    world.unavailable(true);
    let mutex = locks.mutex("bill").wait_for_store(true);
    let set = locks.all(["a", "b"]).wait_for_store(true);
    let local = locks.mutex("local").fairness(Fairness::LocalFirst { max: 9 }).wait_for_store(true);
    let (one, two) = (local.clone(), local);
    let keys = KeyedLocks::new(&locks).wait_for_store(true);
    let start = world.now();
    let errors = [
        world.until(mutex.lock_for(secs(10))).await.none_if_busy().unwrap_err(),
        world.until(mutex.clone().max_wait(secs(10)).lock()).await.unwrap_err(),
        world.until(mutex.retry(Retry::constant(secs(1)).at_most(10)).lock()).await.unwrap_err(),
        world.until(set.lock_for(secs(10))).await.none_if_busy().unwrap_err(),
        world.until(set.max_wait(secs(10)).lock()).await.unwrap_err(),
        world
            .until(async {
                tokio::join!(
                    one.lock_for(secs(20)).map(NoneIfBusy::none_if_busy),
                    two.lock_for(secs(10)).map(NoneIfBusy::none_if_busy)
                )
                .1
            })
            .await
            .unwrap_err(),
        world.until(keys.acquire(format_args!("key"))).await.unwrap_err(),
    ];
    for error in &errors {
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
        assert!(error.to_string().contains("the store could not be reached: "), "{error}");
    }
    let waited = world.now().since(start);
    assert!(waited >= secs(74) && waited < secs(77), "{waited:?}");
    drop(busy);
}

#[tokio::test]
async fn without_wait_for_store_an_outage_fails_immediately() {
    let world = World::new();
    let locks = world.locks();
    world.unavailable(true);
    let bill = locks.mutex("bill");
    for bill in [bill.clone(), bill.wait_for_store(true).max_wait(Duration::ZERO)] {
        assert_eq!(bill.try_lock().await.none_if_busy().unwrap_err().kind(), ErrorKind::Unavailable);
        assert_eq!(
            bill.lock_for(Duration::ZERO).await.none_if_busy().unwrap_err().kind(),
            ErrorKind::Unavailable
        );
        assert_eq!(bill.lock().await.unwrap_err().kind(), ErrorKind::Unavailable);
    }
    assert_eq!(locks.all(["a", "b"]).lock().await.unwrap_err().kind(), ErrorKind::Unavailable);
}

#[tokio::test]
async fn waiter_with_a_short_ttl_survives_a_thirty_second_outage() {
    let world = World::new();
    let (here, there) = (world.locks(), world.locks());
    for (seconds, is_served) in [(30, true), (45, false)] {
        // The waiter retries when this lease expires.
        let held = here.mutex("bill").ttl(secs(5)).renew(false).lock().await.unwrap();
        let bill = there.mutex("bill").ttl(secs(1));
        let waiting = spawn_lock(bill);
        world.settle().await;
        world.unavailable(true);
        world.advance(secs(seconds)).await;
        world.unavailable(false);
        match world.until(waiting).await.unwrap() {
            Ok(guard) => assert!(guard.unlock().await.is_ok() && is_served),
            Err(error) => assert!(error.is_transient() && !is_served, "{seconds}: {error}"),
        }
        drop(held);
        world.settle().await;
    }
}

#[tokio::test]
async fn outage_does_not_shorten_a_retry_policy() {
    let world = World::new();
    let (here, there) = (world.locks(), world.locks());
    // The waiter retries when this lease expires. Its policy has 25 s left then, although most of the delays
    // have been drawn in advance.
    let held = here.mutex("bill").ttl(secs(35)).renew(false).lock().await.unwrap();
    let bill = there.mutex("bill").retry(Retry::constant(secs(1)).at_most(60));
    let waiting = spawn_lock(bill);
    world.settle().await;
    world.store().inject(Verb::Acquire, std::iter::repeat_n(Fault::Refuse, 12));
    world.until(waiting).await.unwrap().expect("served after the outage").unlock().await.unwrap();
    drop(held);
}

#[test]
#[ignore = "needs redis"]
fn wait_for_store_outlasts_a_server_restart() {
    let mut server = RedisServer::start();
    let locks = block_on(leasehold::connect(&server.url())).unwrap();
    let blocking = blocking::Locks::from(locks.clone());
    server.stop();
    assert!(blocking.mutex("a").lock().unwrap_err().is_transient(), "fails without the option");
    let one = thread::spawn({
        let mutex = blocking.mutex("a").wait_for_store(true);
        move || mutex.lock_for(secs(20)).expect("free").fencing_token()
    });
    let several = thread::spawn({
        let set = blocking.all(["b", "c"]).wait_for_store(true).max_wait(secs(20));
        move || set.lock().unwrap().fencing_tokens().len()
    });
    let start = clock::now();
    let late = blocking.mutex("d").wait_for_store(true).lock_for(secs(1)).none_if_busy().unwrap_err();
    assert!(late.is_transient() && late.to_string().contains("could not be reached"), "{late}");
    assert!(clock::now().since(start) >= secs(1));
    assert!(!one.is_finished() && !several.is_finished());
    server.restart();
    one.join().unwrap();
    assert_eq!(several.join().unwrap(), 2);
}

#[test]
#[ignore = "needs redis"]
fn lazy_locks_can_be_created_before_the_server_starts() {
    let mut server = RedisServer::start();
    server.stop();
    let locks = Connector::new(server.url()).connect_lazy().unwrap();
    assert_eq!(locks.location(), Connector::new(server.url()).location().unwrap());
    let error = block_on(locks.mutex("a").lock()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    let strict = Connector::new(server.url()).require(Fencing::Strict).connect_lazy().unwrap();
    let waiting = thread::spawn({
        let mutex = locks.mutex("a").wait_for_store(true);
        move || block_on(mutex.lock_for(secs(20))).expect("free")
    });
    server.restart();
    let guard = waiting.join().unwrap();
    assert!(locks.guarantees().fifo, "the server's guarantees are known now");
    assert!(block_on(locks.mutex("a").try_lock()).none_if_busy().unwrap().is_none());
    // Revalidation is forwarded: a forgotten lock is reclaimed long before its next renewal.
    let long = block_on(locks.mutex("long").ttl(secs(3_600)).lock()).unwrap();
    server.restart();
    eventually("the lock is reclaimed", || server.cli(&["EXISTS", "long"]) == "1");
    assert_ne!(long.status(), Status::Lost);
    drop(guard);
    assert_eq!(block_on(strict.mutex("a").lock()).unwrap_err().kind(), ErrorKind::Unsupported);
    assert!(Connector::new("gopher:").connect_lazy().is_err());
}

/// The outage is longer than the waiters' TTL, yet none of them sees an error.
#[test]
#[ignore = "needs redis"]
fn a_thousand_waiters_are_served_after_a_restart() {
    const WAITERS: usize = 1_000;
    let mut server = RedisServer::start();
    let locks = block_on(leasehold::connect(&server.url())).unwrap();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).build().unwrap();
    let guard = block_on(locks.mutex("a").lock()).unwrap();
    let joined = Arc::new(tokio::sync::Semaphore::new(0));
    let waiting: Vec<_> = (0..WAITERS)
        .map(|number| {
            // They join in small groups, because a request may take only a third of the TTL.
            if number.is_multiple_of(50) {
                eventually("the earlier waiters are queued", || joined.available_permits() == number);
            }
            let (counter, here) = (joined.clone(), std::sync::Once::new());
            let mutex =
                locks.mutex("a").ttl(secs(4)).on_wait(move |_| here.call_once(|| counter.add_permits(1)));
            runtime.spawn(async move { mutex.lock().await?.unlock().await })
        })
        .collect();
    eventually("all are queued", || joined.available_permits() == WAITERS);
    server.stop();
    block_on(clock::sleep(secs(5)));
    let start = clock::now();
    server.restart();
    drop(guard);
    let mut failed = Vec::new();
    for waiter in waiting {
        failed.extend(block_on(waiter).unwrap().err().map(|error| error.to_string()));
    }
    assert!(failed.is_empty(), "{} failed, the first with: {}", failed.len(), failed[0]);
    println!("{WAITERS} served {:.1?} after the restart", clock::now().since(start));
}
