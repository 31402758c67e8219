//! A caller that polls late harms neither itself nor others.

use futures_util::FutureExt as _;
use leasehold::clock::{now, sleep};
use leasehold::{Mode, NoneIfBusy};
use leasehold_sim::backend::{Backend as _, add};
use leasehold_sim::process::Process;
use leasehold_sim::random::{ms, secs};
use leasehold_sim::scripted;
use leasehold_sim::stores::STORES;
use leasehold_sim::stores::redis::Redis;

use crate::claims::on;

/// Polls `work` a few times, with enough time for a reply in between.
async fn poll_briefly<T>(work: &mut (impl Future<Output = T> + Unpin), polls: usize) -> Option<T> {
    for _ in 0..polls {
        sleep(ms(5)).await;
        if let Some(output) = (&mut *work).now_or_never() {
            return Some(output);
        }
    }
    None
}

#[test]
fn waiter_gets_a_lock_that_was_released_within_its_limit() {
    for store in STORES {
        scripted(async {
            let process = Process::start((store.start)()).await;
            let calls = process.run(async |process| {
                let mutex = process.locks.mutex("a");
                let (guard, mut waiter) = (
                    mutex.lock().await.unwrap(),
                    Box::pin(mutex.lock_for(secs(2)).map(NoneIfBusy::none_if_busy)),
                );
                assert!(poll_briefly(&mut waiter, 10).await.is_none());
                guard.unlock().await.unwrap();
                sleep(secs(3)).await;
                assert!(waiter.await.unwrap().is_some(), "{}", store.name);
            });
            calls.await;
        });
    }
}

#[test]
fn reader_that_is_not_polled_holds_up_no_other_reader() {
    for store in STORES.iter().filter(|store| !store.name.contains("quorum")) {
        scripted(async {
            let process = Process::start((store.start)()).await;
            let calls = process.run(async |process| {
                let reader = process.locks.mutex("a").mode(Mode::Shared);
                for polls in 1..4 {
                    let mut locking = Box::pin(reader.lock());
                    let _guard = poll_briefly(&mut locking, polls).await;
                    let guard = reader.lock_for(ms(200)).await.expect(store.name);
                    let mut unlocking = Box::pin(guard.unlock());
                    poll_briefly(&mut unlocking, polls).await.transpose().unwrap();
                    assert!(
                        reader.lock_for(ms(200)).await.none_if_busy().unwrap().is_some(),
                        "{}",
                        store.name
                    );
                }
            });
            calls.await;
        });
    }
}

/// The timer of a direct socket must not wake its callers, because each wake-up would postpone the limit.
#[test]
fn caller_on_a_busy_thread_gives_up_on_a_silent_redis_near_its_limit() {
    scripted(async {
        let redis = Redis::start();
        on(add(redis.clone()), async move |process| {
            for _ in 0..20 {
                process.locks.mutex("a").lock().await.unwrap().unlock().await.unwrap();
            }
            redis.servers()[0].pause(secs(5));
            let (mutex, start) = (process.locks.mutex("b"), now());
            let mut call = Box::pin(mutex.lock_for(ms(200)).map(NoneIfBusy::none_if_busy));
            while (&mut call).now_or_never().is_none() {
                sleep(ms(50)).await;
                assert!(now().since(start) < ms(500));
            }
        })
        .await;
    });
}
