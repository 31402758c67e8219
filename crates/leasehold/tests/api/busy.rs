//! A busy lock is an error, which names the holder and costs no further request.

use std::sync::atomic::Ordering;
use std::time::Duration;

use leasehold::stores::memory::Verb;
use leasehold::testing::World;
use leasehold::{Error, ErrorKind, FencingToken, NoneIfBusy, blocking};

use crate::common::ms;
use crate::gated::Gated;

/// Each error must be `Busy`, and name the lock "x" and its holder.
#[track_caller]
fn assert_busy(errors: &[Error], holder: FencingToken) {
    for error in errors {
        assert_eq!(error.kind(), ErrorKind::Busy, "{error}");
        assert!(!error.is_transient() && !error.has_passing_cause(), "{error}");
        let message = error.to_string();
        for part in [": held by ", "\"nightly\"", &format!("token {holder}"), ", lock x, on memory:"] {
            assert!(message.contains(part), "{part}: {message}");
        }
    }
}

#[tokio::test]
async fn every_try_and_every_timed_call_fails_on_a_busy_lock() {
    let world = World::new();
    let (locks, limit) = (world.locks(), ms(20));
    let holder = locks.mutex("x").label("nightly").lock().await.unwrap();
    let (mutex, set, rw_lock) = (locks.mutex("x"), locks.all(["w", "x"]), locks.rw_lock("x"));
    let (permits, election) = (locks.semaphore("x", 2), locks.election("x"));
    let errors = [
        mutex.try_lock().await.unwrap_err(),
        mutex.lock_for(Duration::ZERO).await.unwrap_err(),
        set.try_lock().await.unwrap_err(),
        rw_lock.try_read().await.unwrap_err(),
        rw_lock.try_write().await.unwrap_err(),
        permits.try_acquire().await.unwrap_err(),
        permits.try_acquire_many(2).await.unwrap_err(),
        election.try_campaign().await.unwrap_err(),
        world.until(mutex.lock_for(limit)).await.unwrap_err(),
        world.until(set.lock_for(limit)).await.unwrap_err(),
        world.until(rw_lock.read_for(limit)).await.unwrap_err(),
        world.until(rw_lock.write_for(limit)).await.unwrap_err(),
        world.until(permits.acquire_for(limit)).await.unwrap_err(),
        world.until(permits.acquire_many_for(2, limit)).await.unwrap_err(),
        world.until(election.campaign_for(limit)).await.unwrap_err(),
    ];
    assert_busy(&errors, holder.fencing_token());
    assert!(!election.is_leader());
}

#[test]
fn every_blocking_try_fails_on_a_busy_lock() {
    let locks = blocking::connect("memory:").unwrap();
    let holder = locks.mutex("x").label("nightly").lock().unwrap();
    let errors = [
        locks.mutex("x").try_lock().unwrap_err(),
        locks.all(["w", "x"]).try_lock().unwrap_err(),
        locks.rw_lock("x").try_read().unwrap_err(),
        locks.rw_lock("x").try_write().unwrap_err(),
        locks.semaphore("x", 2).try_acquire().unwrap_err(),
        locks.semaphore("x", 2).try_acquire_many(2).unwrap_err(),
        locks.election("x").try_campaign().unwrap_err(),
    ];
    assert_busy(&errors, holder.fencing_token());
}

#[tokio::test]
async fn busy_try_sends_one_request() {
    let (store, locks) = Gated::open();
    let calls = || [Verb::Acquire, Verb::Release].map(|verb| store.memory.calls(verb));
    let holder = locks.mutex("x").label("nightly").lock().await.unwrap();
    assert_eq!(calls(), [1, 0]);
    assert_busy(&[locks.mutex("x").try_lock().await.unwrap_err()], holder.fencing_token());
    holder.unlock().await.unwrap();
    // Waits for any request in the background.
    locks.close().await;
    assert_eq!(calls(), [2, 1]);
    assert_eq!(store.inspects.load(Ordering::SeqCst), 0);
}

#[test]
fn none_if_busy_converts_no_other_error() {
    use ErrorKind::{
        Busy, Deadlock, Invalid, Lost, Paused, QueueFull, Rejected, RunFailed, Unavailable, Unknown,
        Unsupported,
    };
    let convert = |kind| Err::<u8, _>(Error::new(kind, "no")).none_if_busy().map_err(|error| error.kind());
    assert_eq!(convert(Busy), Ok(None));
    for kind in
        [Unavailable, Unknown, Rejected, Invalid, Unsupported, Lost, QueueFull, Deadlock, Paused, RunFailed]
    {
        assert_eq!(convert(kind), Err(kind));
    }
    assert_eq!(Ok(17).none_if_busy().unwrap(), Some(17));
}
