//! A caller that polls late harms neither itself nor others.

use futures_util::FutureExt as _;
use leasehold::Mode;
use leasehold::clock::sleep;
use leasehold_sim::process::Process;
use leasehold_sim::random::{ms, secs};
use leasehold_sim::scripted;
use leasehold_sim::stores::STORES;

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
                let (guard, mut waiter) = (mutex.lock().await.unwrap(), Box::pin(mutex.lock_for(secs(2))));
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
                    let guard = reader.lock_for(ms(200)).await.unwrap().expect(store.name);
                    let mut unlocking = Box::pin(guard.unlock());
                    poll_briefly(&mut unlocking, polls).await.transpose().unwrap();
                    assert!(reader.lock_for(ms(200)).await.unwrap().is_some(), "{}", store.name);
                }
            });
            calls.await;
        });
    }
}
