//! The warning about a lock whose hand-offs are mostly abandoned.

use std::future::pending;

use futures_util::FutureExt as _;
use leasehold::{Fairness, Locks, Mutex};

use crate::common::{assert_one_line, in_time, isolate, memory, secs, started, warnings};

fn overload_warnings() -> impl Fn() -> Vec<String> {
    let all = warnings();
    move || all().into_iter().filter(|line| line.contains("abandoned")).collect()
}

/// Hands the lock to `waiter`, and polls that once more. Returns whether it has finished.
pub(crate) async fn hand_to(locks: &Locks, mutex: &Mutex, waiter: impl Future) -> bool {
    let guard = in_time("the lock", mutex.lock()).await.unwrap();
    let waiter = started(waiter);
    guard.unlock().await.unwrap();
    let has_finished = tokio::task::unconstrained(waiter).now_or_never().is_some();
    in_time("the releases", locks.clone().close()).await;
    has_finished
}

/// Hands the lock to a waiter that is dropped before it notices.
pub(crate) async fn hand_to_dropped_waiter(locks: &Locks, mutex: &Mutex) {
    let guard = in_time("the lock", mutex.lock()).await.unwrap();
    let waiter = started(mutex.lock());
    guard.unlock().await.unwrap();
    drop(waiter);
    in_time("the releases", locks.clone().close()).await;
}

#[tokio::test]
async fn cancelled_work_warns_and_names_the_options() {
    isolate!();
    let log = overload_warnings();
    for fairness in [Fairness::Fifo, Fairness::LocalFirst { max: 9 }] {
        let locks = memory().1;
        let mutex = locks.mutex("hot").fairness(fairness);
        for _ in 0..9 {
            assert_eq!(log(), [""; 0]);
            assert!(!hand_to(&locks, &mutex, mutex.run(async |_| pending::<()>().await)).await);
        }
        assert_one_line(&log(), &["lock=hot", "set max_wait", "max_queue only if"]);
    }
}

#[tokio::test]
async fn set_warns_of_the_lock_that_it_waited_for() {
    isolate!();
    let (log, locks) = (overload_warnings(), memory().1);
    for _ in 0..9 {
        let work = locks.all(["free", "hot"]).run(async |_| pending::<()>().await);
        hand_to(&locks, &locks.mutex("hot"), work).await;
    }
    assert_one_line(&log(), &["lock=hot"]);
}

#[tokio::test]
async fn dropped_waiters_warn_once_per_lock_in_30_seconds() {
    isolate!();
    let (log, world) = (overload_warnings(), leasehold::testing::World::new());
    let locks = world.locks();
    for _ in 0..2 {
        for name in ["a", "b", "c", "d"] {
            for _ in 0..27 {
                hand_to_dropped_waiter(&locks, &locks.mutex(name)).await;
            }
            assert_one_line(&log(), &[&format!("lock={name}"), "most of the lock's recent hand-offs"]);
        }
        world.until(locks.clock().sleep(secs(30))).await;
    }
}

#[tokio::test]
async fn lock_that_uses_half_of_its_hand_offs_does_not_warn() {
    isolate!();
    let (log, locks) = (overload_warnings(), memory().1);
    let mutex = locks.mutex("hot");
    for _ in 0..40 {
        hand_to_dropped_waiter(&locks, &mutex).await;
        assert!(hand_to(&locks, &mutex, mutex.lock()).await);
    }
    assert_eq!(log(), [""; 0]);
}
