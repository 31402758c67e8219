//! The warning for work that waits for the lock that it runs under.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use futures_util::future::join;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use leasehold::once::{DAY, Schedule};
use leasehold::testing::World;
use leasehold::{Fairness, Mode, NoneIfBusy, Retry, blocking};

use crate::common::{inject_panic, isolate, memory, ms, secs, started, warnings};

/// Returns a function that counts these warnings since its last call.
fn nested_warnings() -> impl Fn() -> usize {
    let warnings = warnings();
    move || {
        warnings()
            .iter()
            .filter(|line| line.contains("that it runs under") && line.contains("lock=a"))
            .count()
    }
}

#[tokio::test]
async fn nested_wait_warns_once_and_goes_on() {
    isolate!();
    let (warned, world) = (nested_warnings(), World::new());
    let locks = world.locks();
    let (a, clock) = (locks.mutex("a"), locks.clock());
    let (reader, local) = (a.clone().mode(Mode::Shared), a.clone().fairness(Fairness::LocalFirst { max: 5 }));
    let (set, daily) = (locks.all(["a", "b"]), Schedule::every(DAY).unwrap());
    macro_rules! warns {
        ($program:expr) => {
            let mut program = Box::pin($program);
            for (span, expected) in [(ms(900), 0), (ms(200), 1), (secs(15), 0)] {
                assert!(world.until(clock.timeout_at(clock.now().plus(span), &mut program)).await.is_none());
                assert_eq!(warned(), expected, "{}", stringify!($program));
            }
            drop(program);
            world.settle().await;
        };
    }
    warns!(a.run(async |_| a.run(async |_| ()).await));
    warns!(a.run(async |_| join(a.lock(), clock.sleep(ms(5))).await));
    warns!(a.run(async |_| FuturesUnordered::from_iter([a.lock()]).next().await));
    warns!(a.run(async |_| locks.mutex("b").run(async |_| a.lock().await).await));
    warns!(local.run(async |_| local.lock().await));
    warns!(reader.run(async |_| a.lock().await));
    warns!(a.run(async |_| reader.lock().await));
    warns!(set.run(async |_| a.lock().await));
    warns!(a.run(async |_| set.lock().await));
    warns!(locks.election("a").run(async |_| a.lock().await));
    warns!(a.run_once(&daily, async |_| a.lock().await));
}

#[tokio::test]
async fn wait_that_will_end_does_not_warn() {
    isolate!();
    let (warned, world) = (nested_warnings(), World::new());
    let locks = world.locks();
    let (a, clock) = (locks.mutex("a"), locks.clock());
    let slow = async |_: &_| clock.sleep(secs(2)).await;
    macro_rules! quiet {
        ($program:expr) => {
            drop(world.until(Box::pin($program)).await);
            assert_eq!(warned(), 0, "{}", stringify!($program));
        };
    }
    quiet!(join(a.run(slow), a.run(slow)));
    for other in [locks.mutex("b"), world.with_another_store().locks().mutex("a")] {
        quiet!(a.run(async |_| join(other.run(slow), other.run(slow)).await));
    }
    let permit = locks.semaphore("a", 2);
    quiet!(permit.run(async |_| join(permit.run(slow), permit.run(slow)).await));
    quiet!(a.run(async |_| a.lock_for(secs(5)).await.none_if_busy()));
    quiet!(a.run(async |_| a.clone().retry(Retry::constant(secs(1)).at_most(5)).lock().await));
    quiet!(a.run(async |_| clock.timeout_at(clock.now().plus(ms(100)), a.lock()).await));
    quiet!(async {
        let (spawned, ()) = a.run(async |held| (tokio::spawn(a.lock()), slow(held).await)).await.unwrap();
        spawned.await.unwrap().unwrap()
    });
    quiet!(async {
        let (queued, ()) = a.run(async |held| (started(a.lock()), slow(held).await)).await.unwrap();
        queued.await.unwrap()
    });
    quiet!(async {
        let guard = a.lock().await.unwrap();
        join(async move { slow(&guard).await }, a.lock()).await
    });
}

#[test]
fn blocking_work_warns_only_of_its_own_waits_and_only_while_it_holds_the_lock() {
    isolate!();
    let (warned, (store, locks)) = (nested_warnings(), memory());
    let sync = blocking::Locks::from(locks.clone());
    let inner = locks.mutex("a").deadlock_after(Duration::ZERO);
    let wait = move || drop(started(inner.lock()));

    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let unrelated = runtime.spawn(futures_util::future::lazy({
        let wait = wait.clone();
        move |_| wait()
    }));
    sync.mutex("a").run(|_| runtime.block_on(unrelated).unwrap()).unwrap();
    catch_unwind(AssertUnwindSafe(|| sync.mutex("a").run(|_| inject_panic()))).unwrap_err();
    let lost = sync.mutex("a").run(|held| {
        assert!(store.lose(held.name()) && held.extend(secs(60)).is_err());
        let _rival = sync.mutex("a").lock().unwrap();
        wait();
    });
    assert!(lost.is_err());
    assert_eq!(warned(), 0);

    sync.mutex("a").run(|_| wait()).unwrap();
    sync.all(["a", "b"]).run(|_| wait()).unwrap();
    sync.mutex("a")
        .run_recorded(|_| {
            wait();
            anyhow::Ok(())
        })
        .unwrap()
        .unwrap();
    assert_eq!(warned(), 3);
}
