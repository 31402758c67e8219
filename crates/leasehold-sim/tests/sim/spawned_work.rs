//! Spawned work keeps its lock until it ends, and `close` waits for that. `api::spawn` has the other cases.

use std::future::pending;
use std::sync::Arc;

use futures_util::future::join;
use leasehold::blocking::block_on;
use leasehold::clock::{now, sleep, timeout_at};
use leasehold::testing::World;
use leasehold::{ErrorKind, Guard, NoneIfBusy, Result};
use leasehold_sim::checks;
use leasehold_sim::machine::elapsed;
use leasehold_sim::random::{ms, secs};

use crate::setup::on_memory;

async fn work_for_a_second(_: Arc<Guard>) -> Result<()> {
    sleep(secs(1)).await;
    Ok(())
}

#[test]
fn lock_is_released_when_the_work_ends_and_not_when_its_caller_leaves() {
    on_memory(async |_, process| {
        let (mutex, began) = (process.locks.mutex("a"), elapsed());
        let working = mutex.lock().await.unwrap().spawn(work_for_a_second);
        assert!(timeout_at(now().plus(ms(100)), working).await.is_none());
        let _next = mutex.lock().await.unwrap();
        let waited = elapsed().saturating_sub(began);
        assert!((secs(1)..ms(1020)).contains(&waited), "{waited:?}");
    });
}

#[test]
fn close_waits_for_the_work_and_its_release() {
    on_memory(async |_, process| {
        drop(process.locks.mutex("a").lock().await.unwrap().spawn(work_for_a_second));
        process.locks.clone().close().await;
        checks::nothing_is_left(|_| false);
    });
}

#[test]
fn close_returns_although_work_is_still_being_spawned() {
    on_memory(async |_, process| {
        let spawning = async {
            for name in 0..20 {
                drop(process.locks.mutex(name.to_string()).lock().await.unwrap().spawn(work_for_a_second));
                sleep(ms(300)).await;
            }
        };
        let closing = async {
            sleep(ms(400)).await;
            assert!(timeout_at(now().plus(secs(1)), process.locks.clone().close()).await.is_some());
        };
        join(spawning, closing).await;
    });
}

/// This uses a `World`, because the simulator drops no task.
#[test]
fn lock_of_work_that_its_runtime_drops_is_not_released() {
    let world = World::new();
    let (locks, runtime) = (world.locks(), tokio::runtime::Builder::new_current_thread().build().unwrap());
    runtime.block_on(async {
        drop(locks.mutex("a").ttl(secs(10)).lock().await.unwrap().spawn(|_| pending::<Result<()>>()));
        world.advance(secs(60)).await;
    });
    drop(runtime);
    block_on(locks.clone().close());
    world.blocking_advance(secs(8));
    assert!(block_on(locks.mutex("a").try_lock()).none_if_busy().unwrap().is_none());
    world.blocking_advance(secs(3));
    assert!(block_on(locks.mutex("a").try_lock()).none_if_busy().unwrap().is_some());
}

#[test]
fn lock_of_work_that_its_runtime_drops_before_it_began_is_released() {
    let world = World::new();
    let (locks, runtime) = (world.locks(), tokio::runtime::Builder::new_current_thread().build().unwrap());
    let guard = block_on(locks.mutex("a").lock()).unwrap();
    let context = runtime.enter();
    let result = guard.spawn(async |_| -> Result<()> { panic!("it has begun") });
    drop(context);
    drop(runtime);
    assert_eq!(block_on(result).unwrap_err().kind(), ErrorKind::Lost);
    block_on(locks.close());
    assert!(block_on(world.locks().mutex("a").try_lock()).none_if_busy().unwrap().is_some());
}
