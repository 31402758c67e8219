//! The error after an unsuccessful wait describes the holder and the wait, at the cost of one read.

use std::sync::atomic::Ordering;

use futures_util::FutureExt;
use futures_util::future::join_all;
use leasehold::testing::World;
use leasehold::{ErrorKind, Fairness, NoneIfBusy, Retry, clock};

use crate::common::{ms, spawn_lock, until, until_true, view_of};
use crate::gated::Gated;

#[tokio::test]
async fn only_a_failed_wait_costs_a_read_for_its_explanation() {
    let (store, locks) = Gated::open();
    let reads = || store.inspects.load(Ordering::SeqCst);
    let mutex = locks.mutex("a");
    let guard = mutex.lock().await.unwrap();
    assert!(mutex.try_lock().await.none_if_busy().unwrap().is_none());
    assert!(mutex.lock_for(ms(5)).await.none_if_busy().unwrap().is_none());
    let error = mutex.clone().retry(Retry::never()).lock().await.unwrap_err().to_string();
    assert_eq!(reads(), 0, "{error}");
    let other = tokio::spawn({
        let mutex = mutex.clone();
        async move { mutex.lock().await.unwrap().unlock().await.unwrap() }
    });
    until("the task is queued", || async { view_of(&store.memory, "a").await.waiters > 0 }).await;
    let error = mutex.clone().max_wait(ms(20)).lock().await.unwrap_err();
    until_true("the lock is read", || reads() > 0).await;
    assert_eq!((error.kind(), reads()), (ErrorKind::Busy, 1));
    drop(guard);
    other.await.unwrap();
    // A successful acquisition reads nothing.
    mutex.lock().await.unwrap().unlock().await.unwrap();
    assert_eq!(reads(), 1);
}

/// A waiter does without a read that is slow, so the tests of what it reports use virtual time.
#[tokio::test]
async fn explanation_describes_the_holder_and_the_wait() {
    let world = World::new();
    let mutex = world.locks().mutex("a").label("night\u{1b}ly");
    let guard = mutex.lock().await.unwrap();
    let _other = spawn_lock(mutex.clone());
    world.settle().await;
    let error = world.until(mutex.max_wait(ms(20)).lock()).await.unwrap_err();
    let message = error.to_string();
    let token = format!("token {}", guard.fencing_token());
    for part in [
        "held by ",
        "\"night\\u{1b}ly\"",
        &token,
        "ms left; held for about ",
        " waiting; ",
        "waited ",
        "1 ahead in the queue",
        "lock a",
        "on memory:",
    ] {
        assert!(message.contains(part), "{part}: {message}");
    }
}

/// The most reads that waits of 100 ms can have needed since `start`. A waiter uses no read from before its wait,
/// so after a stall they give up in several groups.
fn most_reads_since(start: clock::Instant) -> usize {
    1 + usize::try_from(clock::now().since(start).as_millis() / 100).unwrap()
}

#[tokio::test]
async fn waiters_that_give_up_together_share_one_read() {
    let (store, locks) = Gated::open();
    let _guard = locks.mutex("a").lock().await.unwrap();
    let (mutex, start) = (locks.mutex("a").max_wait(ms(100)), clock::now());
    for outcome in join_all((0..500).map(|_| mutex.lock())).await {
        assert_eq!(outcome.unwrap_err().kind(), ErrorKind::Busy);
    }
    let reads = store.inspects.load(Ordering::SeqCst);
    assert!(reads <= most_reads_since(start), "{reads} reads");
}

#[tokio::test]
async fn shared_read_explains_every_wait_but_not_a_later_one() {
    let world = World::new();
    let locks = world.locks();
    let guard = locks.mutex("a").label("first").lock().await.unwrap();
    let mutex = locks.mutex("a").max_wait(ms(100));
    for waiter in [(); 20].map(|()| spawn_lock(mutex.clone())) {
        let error = world.until(waiter).await.unwrap().unwrap_err().to_string();
        assert!(error.contains("\"first\""), "{error}");
    }
    guard.unlock().await.unwrap();
    let _guard = locks.mutex("a").label("second").lock().await.unwrap();
    let error = world.until(mutex.lock()).await.unwrap_err().to_string();
    assert!(error.contains("\"second\""), "{error}");
}

#[tokio::test]
async fn local_waiters_that_time_out_together_share_one_check_of_the_store() {
    let (store, locks) = Gated::open();
    let mutex = locks.mutex("a").fairness(Fairness::LocalFirst { max: 9 }).wait_for_store(true);
    let (_guard, start) = (mutex.lock().await.unwrap(), clock::now());
    for outcome in join_all((0..500).map(|_| mutex.lock_for(ms(100)).map(NoneIfBusy::none_if_busy))).await {
        assert!(outcome.unwrap().is_none());
    }
    until_true("the store is checked", || store.inspects.load(Ordering::SeqCst) > 0).await;
    let reads = store.inspects.load(Ordering::SeqCst);
    assert!(reads <= most_reads_since(start), "{reads} reads");
}

#[tokio::test]
async fn set_that_times_out_names_the_lock_and_its_holder() {
    let world = World::new();
    let locks = world.locks();
    let guard = locks.mutex("b").label("why").lock().await.unwrap();
    let error = world.until(locks.all(["a", "b", "c"]).max_wait(ms(20)).lock()).await.unwrap_err();
    let message = error.to_string();
    assert_eq!(error.name().map(ToString::to_string).as_deref(), Some("b"), "{message}");
    let token = format!("\"why\", token {}", guard.fencing_token());
    assert!(message.contains(&token) && message.contains("; waited "), "{message}");
}
