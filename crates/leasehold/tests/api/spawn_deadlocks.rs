//! Spawned work notices a wait for itself as `run` does, and its caller no longer counts as the holder.

use std::future::pending;

use futures_util::FutureExt as _;
use futures_util::future::join3;
use leasehold::testing::World;
use leasehold::{ErrorKind, Guard, Locks, NoneIfBusy, Owner, Result, RunOutcome, RwLock};

use crate::common::{assert_one_line, isolate, secs, warnings};

/// Returns whether a wait for the write lock ends with `Deadlock`. Otherwise it must time out.
async fn is_deadlock(lock: RwLock) -> bool {
    match lock.write_for(secs(60)).await.none_if_busy() {
        Err(error) if error.kind() == ErrorKind::Deadlock => true,
        outcome => outcome.unwrap().map(|_| panic!("two holders")).is_some(),
    }
}

/// Waits for `wanted` under the guard that `take` returns, and expects the same result of `run` and `spawn`.
async fn check(
    expected: bool,
    take: impl AsyncFn(&Locks) -> (Guard, Option<Guard>),
    wanted: fn(&Locks) -> RwLock,
) {
    let world = World::new();
    let locks = world.locks();
    let under_run = async {
        let (guard, _other) = take(&locks).await;
        guard.run(async |_| is_deadlock(wanted(&locks)).await).await
    };
    assert_eq!(world.until(under_run).await, RunOutcome::Finished(expected));
    let under_spawn = async {
        let ((guard, _other), wanted) = (take(&locks).await, wanted(&locks));
        guard.spawn(async |_| Result::<_>::Ok(is_deadlock(wanted).await)).await
    };
    assert_eq!(world.until(under_spawn).await.unwrap(), expected);
}

fn plain(locks: &Locks) -> RwLock {
    locks.rw_lock("a")
}

fn owned(locks: &Locks) -> RwLock {
    plain(locks).owner(&Owner::existing("worker").unwrap())
}

#[tokio::test]
async fn work_gets_a_deadlock_exactly_if_it_would_under_run() {
    let reader = async |locks: &Locks| (plain(locks).read().await.unwrap(), None);
    check(true, reader, plain).await;
    check(false, reader, owned).await;
    check(false, reader, |locks| plain(&locks.clone().detect_self_waits(false))).await;
    let owned_reader = async |locks: &Locks| (owned(locks).read().await.unwrap(), None);
    check(true, owned_reader, owned).await;
    check(false, owned_reader, plain).await;
    let caller_reads = async |locks: &Locks| {
        (locks.mutex("b").lock().await.unwrap(), Some(plain(locks).read().await.unwrap()))
    };
    check(true, caller_reads, plain).await;
}

#[tokio::test]
async fn guard_of_the_outermost_caller_blocks_nested_work() {
    let world = World::new();
    let locks = world.locks();
    let caller = async {
        let (_reader, inner, wanted) = (plain(&locks).read().await?, locks.mutex("c"), plain(&locks));
        let work = async move |_| {
            inner.lock().await?.spawn(async |_| Result::<_>::Ok(is_deadlock(wanted).await)).await
        };
        locks.mutex("b").lock().await?.spawn(work).await
    };
    assert!(world.until(caller).await.unwrap());
}

#[tokio::test]
async fn nested_work_is_blocked_only_while_the_outermost_caller_waits() {
    for waits_later in [true, false] {
        let world = World::new();
        let locks = world.locks();
        let caller = async {
            let (_reader, inner, wanted) = (plain(&locks).read().await?, locks.mutex("c"), plain(&locks));
            let (report, reported) = tokio::sync::oneshot::channel();
            let inner_work = async |_| anyhow::Ok(report.send(is_deadlock(wanted).await));
            let work = async move |_| inner.lock().await?.spawn(inner_work).await;
            let working = locks.mutex("b").lock().await?.spawn(work);
            if waits_later {
                locks.clock().sleep(secs(5)).await;
                working.await?.unwrap();
            } else {
                let soon = locks.clock().now().plus(secs(1) / 10);
                assert!(locks.clock().timeout_at(soon, working).await.is_none());
            }
            anyhow::Ok(reported.await?)
        };
        assert_eq!(world.until(caller).await.unwrap(), waits_later);
    }
}

#[tokio::test]
async fn guard_that_the_caller_gets_later_is_no_deadlock() {
    let world = World::new();
    let (locks, third) = (world.locks(), plain(&world.locks()).write().await.unwrap());
    let caller = async {
        let (guard, wanted) = (locks.mutex("b").lock().await?, plain(&locks));
        let writing = async {
            let _writer = plain(&locks).write().await.unwrap();
            locks.clock().sleep(secs(5)).await;
        };
        let releasing = locks.clock().sleep(secs(3)).map(|()| drop(third));
        join3(writing, releasing, guard.spawn(async move |_| wanted.read().await.map(drop))).await.2
    };
    world.until(caller).await.unwrap();
}

#[tokio::test]
async fn caller_can_wait_for_the_other_side_while_its_work_runs() {
    let world = World::new();
    let locks = world.locks();
    let caller = async {
        let nap = locks.clock().sleep(secs(30));
        drop(plain(&locks).read().await?.spawn(|_| nap.map(Result::<_>::Ok)));
        plain(&locks).write().await
    };
    drop(world.until(caller).await.unwrap());
}

#[tokio::test]
async fn work_can_wait_for_a_caller_that_does_not_wait_for_it() {
    let world = World::new();
    let locks = world.locks();
    let caller = async {
        let (reader, wanted) = (plain(&locks).read().await?, plain(&locks));
        let working = locks.mutex("b").lock().await?.spawn(async move |_| wanted.write().await.map(drop));
        locks.clock().sleep(secs(30)).await;
        drop(reader);
        working.await
    };
    world.until(caller).await.unwrap();
}

#[tokio::test]
async fn work_that_waits_for_its_own_mutex_is_warned() {
    isolate!();
    let (log, world) = (warnings(), World::new());
    let mutex = world.locks().mutex("a");
    let _working = mutex.lock().await.unwrap().spawn(async move |_| {
        let _again = mutex.lock().await?;
        pending::<Result<()>>().await
    });
    world.advance(secs(2)).await;
    assert_one_line(&log(), &["locks are not reentrant", "lock=a"]);
}
