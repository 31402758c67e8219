//! An extension gives the time that it was asked for, on every store.

use std::time::Duration;

use leasehold::clock::sleep;
use leasehold::store::Renewal;
use leasehold_sim::process::Process;
use leasehold_sim::random::secs;
use leasehold_sim::scripted;
use leasehold_sim::stores::STORES;

const TTL: Duration = Duration::from_secs(60);

/// Runs `test` in a process on each store, and passes the store's name.
fn on_each_store(test: impl AsyncFn(&str, &Process) + Copy + 'static) {
    for store in STORES {
        scripted(async move {
            let process = Process::start((store.start)()).await;
            process.run(async move |process| test(store.name, &process).await).await;
        });
    }
}

/// Allows for the margin for clock drift, and for the requests.
#[track_caller]
fn assert_full(store: &str, left: Duration, wanted: Duration) {
    assert!(left >= wanted.mul_f64(0.97), "{store}: {left:?} of {wanted:?}");
}

#[test]
fn guard_gets_the_full_time() {
    on_each_store(async |store, process| {
        for renew in [true, false] {
            let guard = process.locks.mutex("a").ttl(TTL).renew(renew).lock().await.unwrap();
            for _ in 0..4 {
                sleep(secs(4)).await;
                assert_full(store, guard.extend(TTL).await.unwrap(), TTL);
            }
            guard.unlock().await.unwrap();
        }
    });
}

#[test]
fn guard_gets_the_full_time_although_an_earlier_lock_has_left_a_lease_of_that_length() {
    on_each_store(async |store, process| {
        for _ in 0..2 {
            let guard = process.locks.mutex("a").ttl(TTL / 2).lock().await.unwrap();
            assert_full(store, guard.extend(TTL).await.unwrap(), TTL);
            guard.unlock().await.unwrap();
            sleep(secs(5)).await;
        }
    });
}

#[test]
fn handle_gets_the_full_time() {
    on_each_store(async |store, process| {
        let guard = process.locks.mutex("a").ttl(TTL).lock().await.unwrap();
        let handle = guard.hand_over().await.unwrap();
        sleep(secs(4)).await;
        let Ok(Renewal::Renewed(left)) = process.locks.renew(&handle, TTL).await else { panic!("{store}") };
        assert_full(store, left, TTL);
        process.locks.release(&handle).await.unwrap();
    });
}
