//! What `Locks` adds to any store: leases, tombstones, and the order of a process's calls.

use std::future::poll_fn;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, join, join_all};
use leasehold::blocking::block_on;
use leasehold::clock::{now, sleep, timeout_at};
use leasehold::testing::World;
use leasehold::{NoneIfBusy, Status};
use leasehold_sim::network::Fate::{Late, Refused, Slow, SlowReply};
use leasehold_sim::network::script;
use leasehold_sim::process::Process;
use leasehold_sim::random::{ms, secs};
use leasehold_sim::stores::STORES;
use leasehold_sim::{checks, scripted};

use crate::setup::on_memory;

#[test]
fn lease_counts_from_the_request_and_allows_one_percent_for_drift() {
    on_memory(async |node, process| {
        script(node.machine, [SlowReply(secs(1))]);
        let sent = now();
        let guard = process.locks.mutex("a").ttl(secs(100)).lock().await.unwrap();
        let lease = guard.valid_until().since(sent);
        assert!((ms(98_900)..=secs(99)).contains(&lease), "{lease:?}");
    });
}

#[test]
fn lease_that_is_nearly_over_when_it_is_granted_is_renewed_in_time() {
    // The usual time of renewal might come soon enough by chance.
    for phase in [0, 70, 140] {
        on_memory(async move |node, process| {
            sleep(ms(phase)).await;
            script(node.machine, [SlowReply(ms(1940)), Refused]);
            let guard = process.locks.mutex("a").ttl(secs(2)).lock().await.unwrap();
            assert!(guard.remaining() < ms(50));
            sleep(secs(1)).await;
            assert_eq!(guard.status(), Status::Held);
        });
    }
}

#[test]
fn request_that_arrives_after_the_unlock_takes_nothing() {
    on_memory(async |node, process| {
        script(node.machine, [Late(secs(1))]);
        process.locks.mutex("a").lock().await.unwrap().unlock().await.unwrap();
        sleep(secs(2)).await;
        checks::nothing_is_left(|_| false);
    });
}

#[test]
fn dropped_guard_does_not_make_the_lock_busy_for_its_process() {
    on_memory(async |node, process| {
        let mutex = process.locks.mutex("a");
        let guard = mutex.lock().await.unwrap();
        script(node.machine, [Slow(ms(100))]);
        drop(guard);
        sleep(ms(20)).await;
        assert!(mutex.try_lock().await.none_if_busy().unwrap().is_some());
    });
}

#[test]
fn task_does_not_queue_behind_the_guard_that_it_has_dropped() {
    on_memory(async |node, process| {
        let mutex = process.locks.mutex("a").on_wait(|ticket| panic!("queued: {ticket:?}"));
        let guard = mutex.lock().await.unwrap();
        script(node.machine, [Slow(ms(100))]);
        drop(guard);
        sleep(ms(20)).await;
        drop(mutex.lock().await.unwrap());
    });
}

#[test]
fn call_that_timed_out_does_not_use_up_the_time_of_the_next() {
    on_memory(async |node, process| {
        let mutex = process.locks.mutex("a");
        script(node.machine, [SlowReply(ms(200)), SlowReply(ms(100)), SlowReply(ms(100))]);
        assert!(mutex.lock_for(ms(150)).await.none_if_busy().is_err());
        sleep(ms(5)).await;
        assert!(mutex.lock_for(ms(150)).await.none_if_busy().unwrap().is_some());
    });
}

#[test]
fn call_that_was_cancelled_does_not_use_up_the_time_of_the_next() {
    on_memory(async |node, process| {
        let mutex = process.locks.mutex("a");
        script(node.machine, [SlowReply(ms(200)), SlowReply(ms(100)), SlowReply(ms(100))]);
        assert!(timeout_at(now().plus(ms(150)), mutex.lock()).await.is_none());
        sleep(ms(5)).await;
        assert!(timeout_at(now().plus(ms(150)), mutex.lock()).await.unwrap().is_ok());
    });
}

#[test]
fn waiters_are_served_in_order_although_the_first_request_is_slow() {
    on_memory(async |node, process| {
        let mutex = process.locks.mutex("a");
        let guard = mutex.lock().await.unwrap();
        script(node.machine, [Slow(ms(50))]);
        let waiters = join_all((0..4).map(|_| async { mutex.lock().await.unwrap().fencing_token() }));
        let release = async {
            sleep(ms(200)).await;
            drop(guard);
        };
        let tokens = join(waiters, release).await.0;
        assert!(tokens.is_sorted(), "{tokens:?}");
    });
}

#[test]
#[ignore = "needs cpu-time"]
fn fixed_lease_is_topped_up_once_after_a_wait_and_within_the_maximum_hold() {
    for store in STORES {
        for (wait, max_hold) in [(ms(2_700), secs(60)), (ms(5_500), secs(60)), (ms(2_700), secs(10))] {
            scripted(async move {
                let process = Process::start((store.start)()).await;
                process
                    .run(async move |process| {
                        // A longer lease is confirmed after a second anyway, which corrects its end.
                        let mutex = process.locks.mutex("a").ttl(secs(10));
                        let first = mutex.lock().await.unwrap();
                        let fixed = mutex.renew(false).max_hold(max_hold);
                        let release = async {
                            sleep(wait).await;
                            drop(first);
                        };
                        let guard = join(fixed.lock(), release).await.0.unwrap();
                        let granted = now();
                        guard.lost().await;
                        let lasted = now().since(granted);
                        let expected =
                            if max_hold == secs(10) { secs(7)..secs(10) } else { ms(8_700)..secs(11) };
                        assert!(expected.contains(&lasted), "{}: {lasted:?} after {wait:?}", store.name);
                    })
                    .await;
            });
        }
    }
}

/// A task that is polled within the call that wakes it.
struct InlineTask(Mutex<BoxFuture<'static, ()>>);

impl Wake for InlineTask {
    fn wake(self: Arc<Self>) {
        self.0.lock().unwrap().as_mut().now_or_never();
    }
}

/// This uses a `World`, because the simulator fires all timers that are due before any task runs.
#[test]
fn work_under_a_set_takes_no_step_after_a_freeze_past_its_lease() {
    // The second time, renewals have moved the earliest expiry.
    for seconds in [1, 5] {
        let world = World::new();
        let (locks, steps) = (world.locks(), Arc::new(AtomicU32::new(0)));
        let mut guards = block_on(locks.all(["a"]).ttl(secs(60)).lock()).unwrap();
        guards.push(block_on(locks.mutex("b").ttl(secs(2)).lock()).unwrap());
        let counter = steps.clone();
        let work = poll_fn(move |_| {
            counter.fetch_add(1, Ordering::SeqCst);
            Poll::<()>::Pending
        });
        let running = guards.run(async move |_| work.await).map(drop).boxed();
        let task = Waker::from(Arc::new(InlineTask(Mutex::new(running))));
        for _ in 0..seconds {
            world.blocking_advance(secs(1));
            task.wake_by_ref();
        }
        // After the freeze, this timer runs the task before the timer of the lease has fired.
        let mut timer = locks.clock().sleep(ms(1));
        assert!(timer.poll_unpin(&mut Context::from_waker(&task)).is_pending());
        world.pause(&locks);
        world.blocking_advance(secs(3));
        world.resume(&locks);
        assert_eq!(steps.load(Ordering::SeqCst), seconds);
    }
}
