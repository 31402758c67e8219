//! The error after an unsuccessful wait describes the holder and the wait, at the cost of one read.

use std::sync::atomic::Ordering;

use leasehold::{ErrorKind, Fairness, Retry, clock};

use crate::common::{memory, ms, started, until, view_of};
use crate::gated::Gated;

#[tokio::test]
async fn only_a_failed_wait_costs_a_read_for_its_explanation() {
    let (store, locks) = Gated::open();
    let reads = || store.inspects.load(Ordering::SeqCst);
    let mutex = locks.mutex("a").label("night\u{1b}ly");
    let guard = mutex.lock().await.unwrap();
    assert!(mutex.try_lock().await.unwrap().is_none());
    assert!(mutex.lock_for(ms(5)).await.unwrap().is_none());
    let error = mutex.clone().retry(Retry::never()).lock().await.unwrap_err().to_string();
    assert_eq!(reads(), 0, "{error}");
    let other = tokio::spawn({
        let mutex = mutex.clone();
        async move { mutex.lock().await.unwrap().unlock().await.unwrap() }
    });
    until("the task is queued", || async { view_of(&store.memory, "a").await.waiters > 0 }).await;
    let error = mutex.clone().max_wait(ms(20)).lock().await.unwrap_err();
    assert_eq!((error.kind(), reads()), (ErrorKind::Busy, 1));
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
    drop(guard);
    other.await.unwrap();
    // A successful acquisition reads nothing.
    mutex.lock().await.unwrap().unlock().await.unwrap();
    assert_eq!(reads(), 1);
}

#[tokio::test]
async fn waiters_that_give_up_together_share_one_read() {
    let (store, locks) = Gated::open();
    let guard = locks.mutex("a").label("first").lock().await.unwrap();
    let (mutex, start) = (locks.mutex("a").max_wait(ms(100)), clock::now());
    let waiters: Vec<_> = (0..500).map(|_| started(mutex.lock())).collect();
    for waiter in waiters {
        let error = waiter.await.unwrap_err().to_string();
        assert!(error.contains("\"first\""), "{error}");
    }
    let reads = store.inspects.load(Ordering::SeqCst);
    assert!(reads as u64 <= 1 + clock::now().since(start).as_secs(), "{reads} reads");

    // A later wait does not reuse that read.
    guard.unlock().await.unwrap();
    let _guard = locks.mutex("a").label("second").lock().await.unwrap();
    let error = mutex.lock().await.unwrap_err().to_string();
    assert!(error.contains("\"second\""), "{error}");
    assert_eq!(store.inspects.load(Ordering::SeqCst), reads + 1);
}

#[tokio::test]
async fn local_waiters_that_time_out_together_share_one_check_of_the_store() {
    let (store, locks) = Gated::open();
    let mutex = locks.mutex("a").fairness(Fairness::LocalFirst { max: 9 }).wait_for_store(true);
    let (_guard, start) = (mutex.lock().await.unwrap(), clock::now());
    let waiters: Vec<_> = (0..500).map(|_| started(mutex.lock_for(ms(100)))).collect();
    for waiter in waiters {
        assert!(waiter.await.unwrap().is_none());
    }
    let reads = store.inspects.load(Ordering::SeqCst) as u64;
    // This check reuses a read for a quarter of a second.
    assert!((1..=1 + (4 * clock::now().since(start)).as_secs()).contains(&reads), "{reads} reads");
}

#[tokio::test]
async fn set_that_times_out_names_the_lock_and_its_holder() {
    let (_store, locks) = memory();
    let guard = locks.mutex("b").label("why").lock().await.unwrap();
    let error = locks.all(["a", "b", "c"]).max_wait(ms(20)).lock().await.unwrap_err();
    let message = error.to_string();
    assert_eq!(error.name().map(ToString::to_string).as_deref(), Some("b"), "{message}");
    let token = format!("\"why\", token {}", guard.fencing_token());
    assert!(message.contains(&token) && message.contains("; waited "), "{message}");
}
