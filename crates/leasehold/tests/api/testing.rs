//! `leasehold::testing` from a user's point of view: deterministic tests that do not wait for real time.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex as StdMutex};
use std::time::Duration;

use leasehold::admin::RENEWALS_PER_TTL;
use leasehold::keyed::{KeyedLocks, KeyedMutex};
use leasehold::testing::{Fault, Verb, World};
use leasehold::{ErrorKind, FencingToken, Locks, Loss, NoneIfBusy, Owner, Released, Status};

use crate::common::{in_time, ms, secs, spawn_lock, started};

const TTL: Duration = leasehold::admin::DEFAULT_TTL;

/// A resource that rejects stale fencing tokens.
#[derive(Default)]
struct Bill {
    written: StdMutex<Vec<&'static str>>,
    newest: AtomicU64,
}

impl Bill {
    fn write(&self, token: FencingToken, what: &'static str) -> bool {
        let is_newest = self.newest.fetch_max(token.get(), Ordering::SeqCst) <= token.get();
        if is_newest {
            self.written.lock().unwrap().push(what);
        }
        is_newest
    }
}

#[tokio::test]
async fn advancing_an_hour_runs_every_renewal_on_schedule() {
    let world = World::new();
    let guard = world.locks().mutex("bill").lock().await.unwrap();
    let before = world.now();
    world.advance(secs(3600)).await;
    assert_eq!(world.now().since(before), secs(3600));
    assert_eq!(guard.status(), Status::Held);
    assert!(guard.remaining() > TTL / 2, "{:?}", guard.remaining());
    let interval = TTL / RENEWALS_PER_TTL;
    let expected = secs(3600).as_secs() / interval.as_secs();
    let calls = world.store().calls(Verb::Renew);
    assert!((expected..=expected + 2).contains(&calls), "{calls} renewals, expected {expected}");
    assert_eq!(guard.unlock().await.unwrap(), Released::Released);
}

#[tokio::test]
async fn simulated_time_passes_only_when_advanced() {
    let world = World::new();
    let guard = world.locks().mutex("bill").ttl(ms(10)).lock().await.unwrap();
    // Real time has no effect on the lease.
    leasehold::clock::sleep(ms(100)).await;
    assert_eq!((guard.status(), world.store().calls(Verb::Renew)), (Status::Held, 0));
    world.advance(ms(10)).await;
    assert_eq!(guard.status(), Status::Held);
    assert!(world.store().calls(Verb::Renew) > 5, "renewed within its ten milliseconds");
}

#[tokio::test]
async fn paused_process_loses_its_lock_and_its_late_write_is_rejected() {
    let world = World::new();
    let (here, there) = (world.locks(), world.locks());
    let bill = Bill::default();
    let paused = here.mutex("bill").lock().await.unwrap();
    world.pause(&here);
    let next = world.until(there.mutex("bill").lock()).await.unwrap();
    assert!(bill.write(next.fencing_token(), "the next"));
    world.resume(&here);
    assert!(!bill.write(paused.fencing_token(), "too late"));
    assert_eq!(*bill.written.lock().unwrap(), ["the next"]);
    assert_eq!((paused.status(), paused.lost().await), (Status::Lost, Loss::Expired));
    assert_eq!(paused.unlock().await.unwrap(), Released::HeldByOther);
    assert_eq!(next.status(), Status::Held);
}

#[tokio::test]
async fn hand_off_leaves_half_a_lease_however_long_the_wait_was() {
    for wait in [1, 10, 14, 16, 25, 29, 31, 55].map(secs) {
        let world = World::new();
        let holder = world.locks().mutex("bill").lock().await.unwrap();
        let waiting = spawn_lock(world.locks().mutex("bill"));
        world.advance(wait).await;
        holder.unlock().await.unwrap();
        let guard = in_time("the hand-off", waiting).await.unwrap().unwrap();
        assert!(guard.remaining() > TTL.mul_f64(0.49), "{:?} after {wait:?}", guard.remaining());
    }
}

#[tokio::test]
async fn process_that_resumes_in_time_keeps_its_lock() {
    let world = World::new();
    let locks = world.locks();
    let guard = locks.mutex("bill").lock().await.unwrap();
    for _ in 0..5 {
        world.pause(&locks);
        world.advance(secs(20)).await;
        world.resume(&locks);
        world.advance(secs(4)).await;
    }
    assert_eq!(guard.status(), Status::Held);
}

#[tokio::test]
async fn partitioned_holder_expires_before_the_next_grant() {
    let world = World::new();
    let (here, there) = (world.locks(), world.locks());
    let guard = here.mutex("bill").lock().await.unwrap();
    let order = Arc::new(StdMutex::new(Vec::new()));
    let watched = (guard.lost(), order.clone(), world.clone());
    let watcher = tokio::spawn(async move {
        let (lost, order, world) = watched;
        assert_eq!(lost.await, Loss::Expired);
        order.lock().unwrap().push(("lost", world.now()));
    });
    world.cut_off(&here, true);
    let next = world.until(there.mutex("bill").lock()).await.unwrap();
    order.lock().unwrap().push(("granted", world.now()));
    watcher.await.unwrap();
    let order = order.lock().unwrap();
    assert_eq!((order[0].0, order[1].0), ("lost", "granted"));
    assert!(order[0].1 < order[1].1, "{order:?}");
    assert_eq!(guard.status(), Status::Lost);
    drop(next);
}

#[tokio::test]
async fn losing_a_lock_cancels_the_work_under_it() {
    let world = World::new();
    let locks = world.locks();
    let reached = Arc::new(AtomicU64::new(0));
    let (counter, clock) = (reached.clone(), world.clone());
    let work = tokio::spawn(async move {
        let endless = async |_: &leasehold::Guard| {
            loop {
                counter.fetch_add(1, Ordering::SeqCst);
                std::future::pending::<()>().await;
            }
        };
        let error = locks.mutex("bill").run(endless).await.unwrap_err();
        (error.kind(), clock.now())
    });
    world.advance(secs(60)).await;
    assert_eq!(reached.load(Ordering::SeqCst), 1);
    let then = world.now();
    assert!(world.lose("bill"));
    assert_eq!(world.until(work).await.unwrap(), (ErrorKind::Lost, then), "at once");
    assert!(!world.lose("bill"), "the lock is already free");
}

#[tokio::test]
async fn waiters_of_several_processes_are_served_in_order_and_on_time() {
    let world = World::new();
    let processes: Vec<Locks> = (0..4).map(|_| world.locks()).collect();
    let first = processes[0].mutex("bill").lock().await.unwrap();
    let start = world.now();
    let served = Arc::new(StdMutex::new(Vec::new()));
    let mut tasks = Vec::new();
    for (number, locks) in processes.iter().enumerate().skip(1) {
        let (bill, served, time) = (locks.mutex("bill").max_hold(secs(10)), served.clone(), world.clone());
        tasks.push(tokio::spawn(async move {
            let guard = bill.lock().await.unwrap();
            served.lock().unwrap().push((number, time.now().since(start)));
            guard.lost().await
        }));
        world.settle().await;
    }
    assert_eq!(processes[0].show("bill").await.unwrap().waiters, 3);
    world.advance(secs(100)).await;
    assert_eq!(*served.lock().unwrap(), [], "the first renews");
    first.unlock().await.unwrap();
    world.advance(secs(60)).await;
    for task in tasks {
        assert_eq!(task.await.unwrap(), Loss::MaxHold);
    }
    let served = served.lock().unwrap();
    assert_eq!(served.iter().map(|(number, _)| *number).collect::<Vec<_>>(), [1, 2, 3]);
    assert_eq!(served[0].1, secs(100));
    assert!(
        served[1].1 <= secs(110) && served[2].1 <= secs(120),
        "each is served when the previous hold ends: {served:?}"
    );
}

#[tokio::test]
async fn runs_are_deterministic() {
    let run = async || {
        let world = World::new();
        let (here, there) = (world.locks(), world.locks());
        let mut history = Vec::new();
        let start = world.now();
        let guard = here.mutex("bill").lock().await.unwrap();
        world.advance(secs(7)).await;
        world.pause(&here);
        let next = world.until(there.mutex("bill").lock()).await.unwrap();
        for guard in [&guard, &next] {
            history.push((guard.fencing_token().get(), guard.remaining()));
        }
        history.push((world.store().calls(Verb::Renew), world.now().since(start)));
        history
    };
    let first = run().await;
    for _ in 0..20 {
        assert_eq!(run().await, first);
    }
}

#[tokio::test]
async fn worlds_are_independent() {
    let (one, other) = (World::new(), World::new());
    let (held, kept) =
        (one.locks().mutex("bill").lock().await.unwrap(), other.locks().mutex("bill").lock().await.unwrap());
    one.unavailable(true);
    one.advance(secs(60)).await;
    assert_eq!((held.status(), kept.status()), (Status::Lost, Status::Held));
    assert_eq!(one.now().since(other.now()), secs(60));
}

#[tokio::test]
async fn simulated_outage_fails_new_callers_but_not_waiters() {
    let world = World::new();
    let (here, there) = (world.locks(), world.locks());
    let guard = here.mutex("bill").lock().await.unwrap();
    let waiting = spawn_lock(there.mutex("bill"));
    world.settle().await;
    world.unavailable(true);
    assert_eq!(here.mutex("other").lock().await.unwrap_err().kind(), ErrorKind::Unavailable);
    world.advance(secs(10)).await;
    assert_eq!(guard.status(), Status::Unsure);
    world.unavailable(false);
    world.advance(secs(2)).await;
    assert_eq!(guard.status(), Status::Held);
    let token = guard.fencing_token();
    guard.unlock().await.unwrap();
    assert!(world.until(waiting).await.unwrap().unwrap().fencing_token() > token);
}

#[tokio::test]
async fn acquisition_with_lost_replies_leaves_nothing_behind() {
    let world = World::new();
    let locks = world.locks();
    world.store().inject(Verb::Acquire, [Fault::LoseReply; 3]);
    let error = locks.mutex("bill").lock().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unknown);
    world.settle().await;
    assert!(locks.show("bill").await.unwrap().holder.is_none(), "released in the background");
}

#[tokio::test]
async fn data_loss_is_reported_and_frees_the_lock() {
    let world = World::new();
    let locks = world.locks();
    let guard = locks.mutex("bill").lock().await.unwrap();
    let then = world.now();
    world.forget_everything();
    assert_eq!(world.until(guard.lost()).await, Loss::Removed);
    assert_eq!(world.now(), then, "at once");
    assert!(locks.mutex("bill").try_lock().await.none_if_busy().unwrap().is_some());
}

#[tokio::test]
async fn deadlock_is_detected_after_one_second() {
    let world = World::new();
    let locks = world.locks();
    let (one, other) = (Owner::new("one"), Owner::new("other"));
    let a = locks.mutex("a").owner(&one).lock().await.unwrap();
    let _b = locks.mutex("b").owner(&other).lock().await.unwrap();
    let waits = tokio::spawn({
        let b = locks.mutex("b").owner(&one);
        async move { b.lock().await.map(drop) }
    });
    // Make sure that `other` is the one to close the cycle.
    world.advance(ms(1)).await;
    let before = world.now();
    let error = world.until(locks.mutex("a").owner(&other).lock()).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Deadlock);
    assert!(world.now().since(before) < secs(2), "{:?}", world.now().since(before));
    drop((a, waits));
}

/// How long it takes to report a cycle that a hand-off closes when its victim, behind `ahead` others, has
/// `waited`. Just before, `leaving` of those give up.
async fn late_cycle_is_found_after(ahead: usize, leaving: usize, waited: Duration) -> Duration {
    let world = World::new();
    let locks = world.locks();
    let (one, victim) = (Owner::new("waits for both"), Owner::new("victim"));
    let a = locks.mutex("a").lock().await.unwrap();
    let _b = locks.mutex("b").owner(&victim).lock().await.unwrap();
    let both = ["a", "b"].map(|name| locks.mutex(name).owner(&one));
    let others = (1..ahead).map(|_| locks.mutex("a"));
    let _waiters: Vec<_> = both.into_iter().map(spawn_lock).collect();
    world.advance(ms(1)).await;
    let others: Vec<_> = others.map(spawn_lock).collect();
    world.advance(ms(1)).await;
    let last = spawn_lock(locks.mutex("a").owner(&victim).max_wait(secs(200)));
    world.advance(waited).await;
    others.iter().take(leaving).for_each(tokio::task::JoinHandle::abort);
    // The keeper's thread removes them from the queue. The hand-off then updates the victim's position.
    world.settle().await;
    a.unlock().await.unwrap();
    let closed = world.now();
    assert_eq!(world.until(last).await.unwrap().unwrap_err().kind(), ErrorKind::Deadlock);
    world.now().since(closed)
}

#[tokio::test]
async fn waiter_in_a_long_queue_searches_less_and_less_often() {
    // Searches follow 1, 4, 13, 40, 100 and 160 s of waiting, or one every 3 s behind at most 100 others.
    for (ahead, waited, expected) in [(100, 14, 2), (110, 2, 2), (110, 14, 26), (110, 101, 59)] {
        let found = late_cycle_is_found_after(ahead, 0, secs(waited)).await;
        assert_eq!(found.as_secs(), expected, "behind {ahead}, after {waited} s");
    }
    let found = late_cycle_is_found_after(110, 50, secs(101)).await;
    assert!(found <= secs(6), "{found:?} after the queue became short");
}

/// A typical service built on the keyed API.
struct Settings {
    locks: Arc<dyn KeyedMutex>,
    values: StdMutex<HashMap<u32, u32>>,
}

impl Settings {
    async fn increment(&self, tenant: u32) -> leasehold::Result<u32> {
        let acquired = self.locks.acquire(format_args!("tenant:{tenant}:settings"));
        acquired.await?;
        let old = self.values.lock().unwrap().get(&tenant).copied().unwrap_or_default();
        tokio::task::yield_now().await;
        self.values.lock().unwrap().insert(tenant, old + 1);
        let released = self.locks.release(format_args!("tenant:{tenant}:settings"));
        released.await?;
        Ok(old + 1)
    }
}

#[tokio::test]
async fn keyed_service_loses_no_update_and_times_out_as_documented() {
    let world = World::new();
    let [one, other] = [(); 2].map(|()| KeyedLocks::new(&world.locks()));
    let settings = Arc::new(Settings { locks: Arc::new(one), values: StdMutex::default() });
    let tasks: Vec<_> = (0..20)
        .map(|_| {
            tokio::spawn({
                let settings = settings.clone();
                async move { settings.increment(7).await.unwrap() }
            })
        })
        .collect();
    world.settle().await;
    for task in tasks {
        world.until(task).await.unwrap();
    }
    assert_eq!(settings.values.lock().unwrap()[&7], 20);
    // Another process never releases the key: callers retry for five seconds, and it expires after a minute.
    other.acquire(format_args!("tenant:7:settings")).await.unwrap();
    let before = world.now();
    assert_eq!(world.until(settings.increment(7)).await.unwrap_err().kind(), ErrorKind::Busy);
    let waited = world.now().since(before);
    assert!(waited >= ms(4_750) && waited <= secs(5), "{waited:?}");
    world.advance(secs(60)).await;
    assert_eq!(world.until(settings.increment(7)).await.unwrap(), 21);
}

#[test]
fn advance_waits_for_blocking_threads() {
    let world = World::new();
    let locks = leasehold::blocking::Locks::from(world.locks());
    let guard = locks.mutex("bill").max_hold(secs(45)).lock().unwrap();
    std::thread::scope(|scope| {
        let waiting =
            scope.spawn(|| locks.mutex("bill").lock_for(secs(100)).none_if_busy().unwrap().is_some());
        while locks.show("bill").unwrap().waiters == 0 {
            std::thread::yield_now();
        }
        world.blocking_advance(secs(46));
        assert!(waiting.join().unwrap());
    });
    assert_eq!(guard.status(), Status::Lost);
}

#[test]
fn advance_waits_for_a_thread_that_polls_slowly() {
    let world = World::new();
    let locks = world.locks();
    let first = pollster::block_on(locks.mutex("bill").max_hold(secs(10)).lock()).unwrap();
    std::thread::scope(|scope| {
        let waiting = scope.spawn(|| {
            let bill = locks.mutex("bill");
            let mut wait = std::pin::pin!(bill.lock());
            let slowly = std::future::poll_fn(|cx| {
                pollster::block_on(leasehold::clock::sleep(ms(30)));
                wait.as_mut().poll(cx)
            });
            let guard = pollster::block_on(slowly).unwrap();
            guard.fencing_token()
        });
        while pollster::block_on(locks.show("bill")).unwrap().waiters == 0 {
            std::thread::yield_now();
        }
        world.blocking_advance(secs(100));
        // A token is the time of the grant in microseconds, however late the thread sees it.
        let waited = waiting.join().unwrap().get() - first.fencing_token().get();
        assert!(waited <= 10_000_000, "granted only after {waited} us");
    });
    assert_eq!(first.status(), Status::Lost);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn advance_waits_for_tasks_on_other_threads() {
    let world = World::new();
    let locks = world.locks();
    let first = locks.mutex("bill").max_hold(secs(10)).lock().await.unwrap();
    // The world gives a polled task only 5 ms. If the worker stalls for longer, this waiter's next timer stops
    // the clock, which would otherwise run to the end.
    let _other = locks.mutex("other").ttl(secs(10)).lock().await.unwrap();
    let _pacer = spawn_lock(locks.mutex("other"));
    let tasks: Vec<_> = (0..10)
        .map(|_| {
            let bill = locks.mutex("bill").max_hold(secs(10));
            tokio::spawn(async move { bill.lock().await.unwrap().lost().await })
        })
        .collect();
    while locks.show("bill").await.unwrap().waiters < 10 || locks.show("other").await.unwrap().waiters == 0 {
        tokio::task::yield_now().await;
    }
    world.advance(secs(200)).await;
    for task in tasks {
        let ended = leasehold::clock::timeout_at(leasehold::clock::now().plus(secs(20)), task).await;
        assert_eq!(ended.expect("the clock ran ahead of a task").unwrap(), Loss::MaxHold);
    }
    assert_eq!(first.status(), Status::Lost);
}

#[tokio::test]
async fn unpolled_future_does_not_block_advance() {
    let world = World::new();
    let guard = world.locks().mutex("bill").renew(false).lock().await.unwrap();
    let lost = started(guard.lost());
    let before = world.now();
    world.advance(secs(60)).await;
    assert_eq!((world.now().since(before), guard.status()), (secs(60), Status::Lost));
    assert_eq!(lost.await, Loss::Expired);
}

#[tokio::test]
#[should_panic(expected = "must belong to this world")]
async fn locks_of_another_world_are_rejected() {
    let world = World::new();
    World::new().pause(&world.locks());
}

#[tokio::test]
#[should_panic(expected = "the work has not finished")]
async fn until_panics_if_the_work_can_never_complete() {
    let world = World::new();
    world.until(std::future::pending::<()>()).await;
}

#[tokio::test]
async fn until_allows_brief_real_waits_before_advancing() {
    let mut undisturbed = 0;
    for _ in 0..20 {
        let world = World::new();
        let _kept = world.locks().mutex("other").lock().await.unwrap();
        let (bill, start) = (world.locks().mutex("bill"), world.now());
        let work = bill.run(async |_| {
            for _ in 0..5 {
                leasehold::clock::sleep(Duration::from_micros(100)).await;
            }
        });
        if world.until(work).await.is_ok() && world.now() == start {
            undisturbed += 1;
        }
    }
    assert!(undisturbed > 0, "time advanced in all twenty runs");
}

#[tokio::test]
async fn until_waits_for_real_work_if_no_timer_is_pending() {
    let world = World::new();
    let start = world.now();
    world.until(leasehold::clock::sleep(ms(50))).await;
    assert_eq!(world.now(), start);
}

#[tokio::test]
async fn busy_error_reports_the_hold_in_simulated_time() {
    let world = World::new();
    let [one, other] = [(); 2].map(|()| KeyedLocks::new(&world.locks()));
    other.acquire(format_args!("tenant:{}", 17)).await.unwrap();
    let start = world.now();
    let error = world.until(one.acquire(format_args!("tenant:{}", 17))).await.unwrap_err();
    let held = format!("held for about {:.1?}", world.now().since(start));
    assert!(error.to_string().contains(&held), "{held}: {error}");
}

#[tokio::test]
async fn retries_during_an_outage_are_deterministic() {
    let run = async || {
        let world = World::new();
        let (here, there) = (world.locks(), world.locks());
        let start = world.now();
        let _held = here.mutex("bill").renew(false).lock().await.unwrap();
        let waiting = spawn_lock(there.mutex("bill"));
        world.settle().await;
        world.unavailable(true);
        world.advance(secs(31)).await;
        world.unavailable(false);
        (world.until(waiting).await.unwrap().unwrap().fencing_token(), world.now().since(start))
    };
    let first = run().await;
    for _ in 0..5 {
        assert_eq!(run().await, first);
    }
}

#[tokio::test]
async fn waiter_retries_immediately_after_data_loss() {
    let world = World::new();
    let (here, there) = (world.locks(), world.locks());
    let _held = here.mutex("bill").lock().await.unwrap();
    let waiting = spawn_lock(there.mutex("bill"));
    world.settle().await;
    let then = world.now();
    world.forget_everything();
    drop(world.until(waiting).await.unwrap().unwrap());
    assert_eq!(world.now(), then);
}

#[tokio::test]
async fn waiter_behind_a_paused_waiter_waits_only_for_that_lease() {
    let world = World::new();
    let [here, paused, there] = [(); 3].map(|()| world.locks());
    let first = here.mutex("bill").ttl(secs(300)).renew(false).lock().await.unwrap();
    let wait = |locks: &Locks| spawn_lock(locks.mutex("bill").ttl(secs(10)).tell_after(secs(3600)));
    let second = wait(&paused);
    world.settle().await;
    let third = wait(&there);
    world.settle().await;
    world.pause(&paused);
    let start = world.now();
    first.unlock().await.unwrap();
    drop(world.until(third).await.unwrap().unwrap());
    assert_eq!(world.now().since(start), secs(10), "the lease of the paused waiter");
    second.abort();
}

#[tokio::test]
#[should_panic(expected = "World::resume")]
async fn awaiting_a_paused_process_panics_instead_of_hanging() {
    let world = World::new();
    let locks = world.locks();
    let guard = locks.mutex("bill").lock().await.unwrap();
    world.pause(&locks);
    world.advance(secs(60)).await;
    // Bounds the test if the panic never comes.
    let deadline = leasehold::clock::now().plus(secs(60));
    let _ = leasehold::clock::timeout_at(deadline, guard.unlock()).await;
}

#[tokio::test]
async fn call_on_a_paused_process_completes_after_resume() {
    let world = World::new();
    let locks = world.locks();
    world.pause(&locks);
    let waiting = spawn_lock(locks.mutex("bill"));
    world.advance(secs(60)).await;
    assert!(!waiting.is_finished());
    world.resume(&locks);
    assert_eq!(waiting.await.unwrap().unwrap().status(), Status::Held);
}
