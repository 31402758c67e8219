//! Calls through one `Locks` take effect in the order in which they were made, on real servers.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{join, join_all};
use leasehold::{Locks, Mode, NoneIfBusy, clock};
use leasehold_chaos::on_every_store;
use leasehold_chaos::site::{Kind, Site};

const TIMEOUT: Duration = Duration::from_secs(170);

on_every_store!([calls_see_the_releases_before_them]; gate redis postgres);

#[tokio::main(worker_threads = 2)]
async fn calls_see_the_releases_before_them(kind: Kind) {
    let site = Site::start(kind);
    let locks = &leasehold::connect(&site.url_with("timeout=30s")).await.unwrap();
    let rounds = if matches!(kind, Kind::Sqlite | Kind::Redis) { 10_000 } else { 300 };
    let checks = Box::pin(async {
        free_after_drops_and_cancellations(locks, rounds).await;
        if locks.guarantees().fifo {
            burst_is_served_in_order(locks).await;
        }
        lone_task_never_queues(locks).await;
    });
    clock::timeout_at(clock::now().plus(TIMEOUT), checks).await.expect("it ends in time");
}

async fn free_after_drops_and_cancellations(locks: &Locks, rounds: u32) {
    let mutex = locks.mutex("dropped");
    for round in 0..rounds {
        assert!(mutex.try_lock().await.none_if_busy().unwrap().is_some(), "busy after drop {round}");
    }
    for round in 0..20 {
        drop(mutex.lock().now_or_never());
        assert!(mutex.try_lock().await.none_if_busy().unwrap().is_some(), "busy after cancellation {round}");
        assert_eq!(locks.show("dropped").await.unwrap().holder, None);
    }
    for mode in
        [Mode::Shared, Mode::Permit { count: 2, of: 3 }].into_iter().filter(|_| locks.guarantees().all_modes)
    {
        let mutex = locks.mutex(format!("dropped {mode}"));
        for round in 0..20 {
            assert!(
                mutex.clone().mode(mode).try_lock().await.none_if_busy().unwrap().is_some(),
                "{mode} is busy in round {round}"
            );
            assert!(
                mutex.try_lock().await.none_if_busy().unwrap().is_some(),
                "busy after {mode} in round {round}"
            );
        }
    }
}

async fn burst_is_served_in_order(locks: &Locks) {
    let mutex = locks.mutex("burst");
    for _ in 0..5 {
        let (first, started) = (mutex.lock().await.unwrap(), clock::now());
        let waiters =
            join_all((0..10).map(async |_| mutex.run(async |held| held.fencing_token()).await.unwrap()));
        let (tokens, took) = join(waiters, async {
            while locks.show("burst").await.unwrap().waiters < 10 {
                clock::sleep(Duration::from_millis(2)).await;
            }
            drop(first);
            clock::now().since(started)
        })
        .await;
        // The order is promised for claims that the store takes within a second.
        assert!(tokens.is_sorted() || took >= Duration::from_secs(1), "{tokens:?}");
    }
}

async fn lone_task_never_queues(locks: &Locks) {
    let permits = Mode::Permit { count: 2, of: 3 };
    let modes = [Mode::Exclusive, Mode::Exclusive, Mode::Shared, Mode::Exclusive, permits, permits];
    let modes = modes.into_iter().filter(|mode| mode.is_exclusive() || locks.guarantees().all_modes);
    for (round, mode) in modes.cycle().take(60).enumerate() {
        let has_queued = Arc::new(AtomicBool::new(false));
        let flag = has_queued.clone();
        let mutex = locks.mutex("alone").mode(mode).on_wait(move |_| flag.store(true, Ordering::Relaxed));
        let started = clock::now();
        drop(mutex.lock().await.unwrap());
        // A claim waits for a second at most.
        let was_slow = clock::now().since(started) >= Duration::from_secs(1);
        assert!(!has_queued.load(Ordering::Relaxed) || was_slow, "{mode} in round {round}");
    }
}
