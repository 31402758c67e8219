//! Semaphores and read-write locks, in simulated time.

use leasehold::admin::DEFAULT_TTL;
use leasehold::testing::{Fault, Verb, World};
use leasehold::{ErrorKind, Fairness, Guard, LockOptions, Mode, NoneIfBusy, Owner, Status, blocking};

use crate::common::{ms, secs, spawn_lock};

#[tokio::test]
async fn paused_holder_loses_only_its_permits_and_only_after_its_lease() {
    let world = World::new();
    let (here, there) = (world.locks(), world.locks().semaphore("resize", 3));
    let (paused, stays) =
        (here.semaphore("resize", 3).acquire_many(2).await.unwrap(), there.acquire().await.unwrap());
    let start = world.now();
    world.pause(&here);
    let next = world.until(there.acquire_many(2)).await.unwrap();
    assert!((DEFAULT_TTL..DEFAULT_TTL + secs(1)).contains(&world.now().since(start)));
    world.resume(&here);
    assert_eq!((paused.status(), stays.status()), (Status::Lost, Status::Held));
    assert!(!next.ttl().await.unwrap().is_zero(), "a holder other than the first finds its lease");
    assert!(world.until(there.acquire_for(secs(60))).await.none_if_busy().unwrap().is_none());
    let error = world.until(there.max_wait(secs(1)).acquire()).await.unwrap_err().to_string();
    assert!(error.contains("1 of 3 permits") && error.contains("2 holders in all"), "{error}");
}

#[tokio::test]
async fn lost_replies_take_and_free_a_permit_once() {
    let world = World::new();
    let resizing = world.locks().semaphore("resize", 2);
    world.store().inject(Verb::Acquire, [Fault::LoseReply]);
    let (first, _second) = (resizing.acquire().await.unwrap(), resizing.try_acquire().await.unwrap());
    world.store().inject(Verb::Release, [Fault::LoseReply]);
    assert_eq!(first.unlock().await.unwrap_err().kind(), ErrorKind::Unknown);
    let _third = resizing.try_acquire().await.unwrap();
    assert!(resizing.try_acquire().await.none_if_busy().unwrap().is_none());
}

#[tokio::test]
async fn impossible_counts_are_rejected_before_any_request() {
    let world = World::new();
    for (count, limit, text) in [(1, 0, "not 0"), (0, 2, "not 0"), (3, 2, "1 to 2"), (1, u32::MAX, "1000000")]
    {
        let error = world.locks().semaphore("a", limit).acquire_many(count).await.unwrap_err();
        assert!(error.kind() == ErrorKind::Invalid && error.to_string().contains(text), "{error}");
    }
    assert_eq!(world.store().calls(Verb::Acquire), 0);
}

#[tokio::test]
async fn local_first_does_not_make_readers_take_turns() {
    let world = World::new();
    let prices =
        world.locks().rw_lock("prices").options(LockOptions::new().fairness(Fairness::LocalFirst { max: 8 }));
    let _first = prices.read().await.unwrap();
    assert!(world.until(prices.read_for(secs(1))).await.none_if_busy().unwrap().is_some());
}

#[tokio::test]
async fn caller_that_waits_for_itself_gets_an_error_after_a_second() {
    let world = World::new();
    let locks = world.locks();
    let prices = locks.rw_lock("prices");
    let check = async {
        let (reader, start) = (prices.read().await.unwrap(), world.now());
        let error = locks.rw_lock("prices").write().await.unwrap_err();
        assert!(
            error.kind() == ErrorKind::Deadlock && error.to_string().contains("holds a read lock"),
            "{error}"
        );
        assert_eq!(world.now().since(start), secs(1));
        // The writer has left the queue.
        drop((prices.read().await.unwrap(), reader));
        let _writer = prices.write().await.unwrap();
        assert_eq!(prices.read_for(secs(60)).await.none_if_busy().unwrap_err().kind(), ErrorKind::Deadlock);
        assert!(prices.read_for(secs(1)).await.none_if_busy().unwrap().is_none());
    };
    world.until(Box::pin(check)).await;
}

/// Two requests of one connection, and so of one task. The first leaves its guard to a background job.
#[tokio::test]
async fn guard_that_moved_to_another_task_needs_the_remedy_that_the_error_names() {
    let world = World::new();
    let requests = async |locks: leasehold::Locks| {
        let (writer, (done, job)) = (locks.rw_lock("prices").write().await?, tokio::sync::oneshot::channel());
        tokio::spawn(async move { drop((job.await, writer)) });
        let first = locks.rw_lock("prices").read_for(secs(5)).await.none_if_busy();
        done.send(()).unwrap();
        assert!(first?.is_none());
        locks.rw_lock("prices").read().await.map(drop)
    };
    let error = world.until(Box::pin(requests(world.locks()))).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Deadlock);
    assert!(error.advice().unwrap().contains("detect_self_waits(false)"), "{error}");
    world.until(Box::pin(requests(world.locks().detect_self_waits(false)))).await.unwrap();

    let locks = blocking::connect("memory:").unwrap().detect_self_waits(false);
    let prices = locks.rw_lock("prices").deadlock_after(ms(1));
    let _writer = prices.write().unwrap();
    assert!(prices.read_for(ms(50)).none_if_busy().unwrap().is_none());
}

#[tokio::test]
async fn other_tasks_and_owners_wait_for_a_reader() {
    let world = World::new();
    let prices = world.locks().rw_lock("prices");
    let reader = prices.read().await.unwrap();
    let independent = prices.clone().owner(&Owner::new("import"));
    assert!(world.until(independent.write_for(secs(10))).await.none_if_busy().unwrap().is_none());
    let writer = tokio::spawn(async move { prices.run_write(async |_| ()).await });
    world.advance(secs(10)).await;
    assert!(!writer.is_finished());
    drop(reader);
    world.until(writer).await.unwrap().unwrap();
}

/// `holder` waits for a mutex of `waiter`, which then waits for `count` of two permits.
#[tokio::test]
async fn wait_for_permits_is_a_deadlock_only_if_no_other_holder_can_end_it() {
    for count in [1, 2] {
        let world = World::new();
        let (locks, holder, waiter) = (world.locks(), Owner::new("holder"), Owner::new("waiter"));
        let resizing = locks.semaphore("resize", 2);
        let _bystander = resizing.acquire().await.unwrap();
        let _permit = resizing.clone().owner(&holder).acquire().await.unwrap();
        let _log = locks.mutex("log").owner(&waiter).lock().await.unwrap();
        let _blocked = spawn_lock(locks.mutex("log").owner(&holder));
        world.advance(secs(1)).await;
        match world.until(resizing.owner(&waiter).acquire_many_for(count, secs(20))).await.none_if_busy() {
            Ok(None) => assert_eq!(count, 1),
            other => assert_eq!((count, other.unwrap_err().kind()), (2, ErrorKind::Deadlock)),
        }
    }
}

#[tokio::test]
async fn owner_that_claims_again_behind_a_writer_is_a_deadlock() {
    for mode in [Mode::Shared, Mode::Permit { count: 1, of: 4 }] {
        let world = World::new();
        let locks = world.locks();
        let [audit, report] =
            ["audit", "report"].map(|who| locks.mutex("prices").mode(mode).owner(&Owner::new(who)));
        let _holders = (audit.lock().await.unwrap(), report.lock().await.unwrap());
        let _writer = spawn_lock(locks.mutex("prices"));
        world.advance(secs(1)).await;
        assert_eq!(
            world.until(report.lock_for(secs(20))).await.none_if_busy().unwrap_err().kind(),
            ErrorKind::Deadlock
        );
    }
}

#[test]
fn blocking_versions_count_permits_and_tell_threads_apart() {
    let locks = blocking::connect("memory:").unwrap();
    let resizing = locks.semaphore("resize", 3);
    let inside = |_: &_| {
        (
            resizing.try_acquire_many(2).none_if_busy().unwrap().is_some(),
            resizing.try_acquire().none_if_busy().unwrap().is_some(),
        )
    };
    assert_eq!(resizing.run_many(2, inside).unwrap(), (false, true));

    let prices = locks.rw_lock("prices").deadlock_after(ms(10));
    let _reader = prices.read().unwrap();
    assert_eq!(prices.write_for(secs(30)).none_if_busy().unwrap_err().kind(), ErrorKind::Deadlock);
    assert!(
        std::thread::spawn(move || prices.write_for(ms(200)).none_if_busy())
            .join()
            .unwrap()
            .unwrap()
            .is_none()
    );
}

#[tokio::test]
async fn work_under_a_read_lock_or_a_permit_is_cancelled_by_a_loss() {
    let world = World::new();
    let locks = world.locks();
    let work = async |guard: &Guard| {
        assert!(world.lose(guard.name().as_bytes()));
        std::future::pending::<()>().await;
    };
    let (prices, resizing) = (locks.rw_lock("prices"), locks.semaphore("resize", 3));
    assert_eq!(world.until(prices.run_read(work)).await.unwrap_err().kind(), ErrorKind::Lost);
    assert_eq!(world.until(resizing.run(work)).await.unwrap_err().kind(), ErrorKind::Lost);
}

#[test]
fn blocking_work_runs_under_the_side_that_it_asks_for() {
    let prices = blocking::connect("memory:").unwrap().rw_lock("prices");
    let free_sides = |_: &_| {
        (
            prices.try_read().none_if_busy().unwrap().is_some(),
            prices.try_write().none_if_busy().unwrap().is_some(),
        )
    };
    assert_eq!(prices.run_read(free_sides).unwrap(), (true, false));
    assert_eq!(prices.run_write(free_sides).unwrap(), (false, false));
}

#[tokio::test]
async fn timed_campaign_ends_without_a_term_while_another_leads() {
    let world = World::new();
    let (first, second) = (world.locks().election("leader"), world.locks().election("leader"));
    let term = first.campaign_for(secs(5)).await.unwrap();
    let start = world.now();
    assert!(world.until(second.campaign_for(secs(5))).await.none_if_busy().unwrap().is_none());
    assert_eq!(world.now().since(start).as_secs(), 5);
    term.unlock().await.unwrap();
    assert!(second.campaign_for(secs(5)).await.none_if_busy().unwrap().is_some());
}
