//! Work under a lock: what the caller learns of a loss, and work that does not wait.

use leasehold::store::Name;
use leasehold::testing::World;
use leasehold::{Error, ErrorKind, Loss, RunOutcome, Status, blocking};

use crate::common::{memory, secs};

#[tokio::test]
async fn finished_work_is_told_from_cancelled_work_and_keeps_its_result() {
    let (store, locks) = memory();
    let (mutex, set) = (locks.mutex("b"), locks.all(["a", "b"]));
    let lose = || store.lose(&Name::new("b").unwrap());
    assert_eq!(mutex.lock().await.unwrap().run(async |_| 17).await, RunOutcome::Finished(17));
    assert_eq!(set.lock().await.unwrap().run(async |_| 17).await, RunOutcome::Finished(17));
    assert_eq!(mutex.lock().await.unwrap().run(async |_| lose()).await, RunOutcome::Unprotected(true));
    assert_eq!(set.lock().await.unwrap().run(async |_| lose()).await, RunOutcome::Unprotected(true));
    for error in
        [mutex.run(async |_| lose()).await.unwrap_err(), set.run(async |_| lose()).await.unwrap_err()]
    {
        assert_eq!((error.kind(), error.name().unwrap().as_bytes()), (ErrorKind::Lost, &b"b"[..]));
        assert!(error.advice().unwrap().contains("`run` on the guard"), "{error}");
    }

    let locks = blocking::Locks::from(locks);
    assert_eq!(locks.mutex("b").lock().unwrap().run(|_| 17), RunOutcome::Finished(17));
    assert_eq!(locks.mutex("b").lock().unwrap().run(|_| lose()), RunOutcome::Unprotected(true));
    assert_eq!(locks.all(["a", "b"]).lock().unwrap().run(|_| lose()), RunOutcome::Unprotected(true));
    let guard = locks.mutex("b").lock().unwrap();
    assert!(lose() && guard.extend(secs(60)).is_err());
    assert!(matches!(guard.run(|_| 17), RunOutcome::Cancelled(_)));
    let guards = locks.all(["a", "b"]).lock().unwrap();
    assert!(lose() && guards.extend(secs(60)).is_err());
    assert!(matches!(guards.run(|_| 17), RunOutcome::Cancelled(_)));

    let world = World::new();
    let guard = world.locks().mutex("a").max_hold(secs(5)).lock().await.unwrap();
    let guards = world.locks().all(["b", "c"]).max_hold(secs(5)).lock().await.unwrap();
    let cancelled = RunOutcome::<()>::Cancelled(Loss::MaxHold);
    assert_eq!(world.until(guard.run(async |_| std::future::pending().await)).await, cancelled);
    assert_eq!(world.until(guards.run(async |_| std::future::pending().await)).await, cancelled);
}

#[tokio::test]
async fn try_run_skips_the_work_if_the_lock_is_busy() {
    let (_store, locks) = memory();
    let sync = blocking::Locks::from(locks.clone());
    let runs = std::cell::Cell::new(0);
    let work = || runs.replace(runs.get() + 1);
    let all = async || {
        [
            locks.mutex("a").try_run(async |_| work()).await,
            locks.semaphore("a", 2).try_run(async |_| work()).await,
            locks.all(["a", "b"]).try_run(async |_| work()).await,
            sync.mutex("a").try_run(|_| work()),
            sync.semaphore("a", 2).try_run(|_| work()),
            sync.all(["a", "b"]).try_run(|_| work()),
        ]
        .map(Result::unwrap)
    };
    assert_eq!(Box::pin(all()).await, [0, 1, 2, 3, 4, 5].map(Some));
    let _held = locks.mutex("a").lock().await.unwrap();
    assert_eq!((Box::pin(all()).await, runs.get()), ([None; 6], 6));
}

#[tokio::test]
async fn check_passes_a_lock_in_doubt_and_names_one_that_is_lost() {
    let world = World::new();
    let locks = world.locks();
    let sync = blocking::Locks::from(locks.clone());
    let guard = locks.mutex("a").lock().await.unwrap();
    let mut guards = locks.all(["long"]).ttl(secs(600)).lock().await.unwrap();
    guards.push(locks.mutex("b").lock().await.unwrap());
    let (sync_guard, sync_guards) = (sync.mutex("c").lock().unwrap(), sync.all(["d", "e"]).lock().unwrap());
    let checks = || [guard.check(), guards.check(), sync_guard.check(), sync_guards.check()];

    world.unavailable(true);
    world.advance(secs(10)).await;
    assert_eq!(guard.status(), Status::Unsure);
    assert!(checks().iter().all(Result::is_ok));

    world.advance(secs(20)).await;
    for (error, name) in checks().map(Result::unwrap_err).iter().zip([b"a", b"b", b"c", b"d"]) {
        assert_eq!((error.kind(), error.name().unwrap().as_bytes()), (ErrorKind::Lost, &name[..]));
        assert_eq!(error.cause().unwrap().downcast_ref(), Some(&Loss::Expired));
    }
    assert_eq!(Error::from(guard.lost().await).to_string(), format!("the lock was lost: {}", Loss::Expired));
}
