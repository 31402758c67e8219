//! Every call waits for the default grace period, unless too many are waiting. They resume in the order of their arrival.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use futures_util::{FutureExt as _, TryFutureExt as _};
use leasehold::clock::{now, sleep, timeout_at};
use leasehold::{ErrorKind, Fairness, Mode, NoneIfBusy, Result};
use leasehold_sim::backend::{Backend as _, add};
use leasehold_sim::machine::elapsed;
use leasehold_sim::plan::Plan;
use leasehold_sim::process::Process;
use leasehold_sim::random::{ms, secs};
use leasehold_sim::scripted_by;
use leasehold_sim::stores::redis::{Cluster, Redis, Sentinel, Snapshot, slot_of};

use crate::default_grace::{PERIOD, active, on_redis, remotely, restart_empty};

/// Runs `script` in the first client of a new server.
fn as_first_client(script: impl AsyncFnOnce(Rc<Redis>, Rc<Process>) + 'static) {
    scripted_by(Plan { is_local: false, has_new_servers: true, ..Plan::faultless() }, async {
        let redis = Redis::start();
        let process = Process::start(add(redis.clone())).await;
        assert!(elapsed() < ms(100), "connecting does not wait");
        process.run(async move |process| script(redis, process).await).await;
        assert!(elapsed() > PERIOD);
    });
}

#[test]
fn try_of_a_new_client_waits() {
    as_first_client(async |_, process| {
        assert!(process.locks.mutex("a").try_lock().await.none_if_busy().unwrap().is_some());
    });
}

#[test]
fn timed_wait_keeps_its_whole_limit() {
    as_first_client(async |_, process| {
        let mutex = process.locks.mutex("a");
        let work = async {
            let _guard = mutex.lock().await.unwrap();
            sleep(ms(500)).await;
        };
        let wait = async {
            sleep(ms(100)).await;
            mutex.lock_for(secs(1)).await.none_if_busy()
        };
        assert!(join(work, wait).await.1.unwrap().is_some());
    });
}

#[test]
fn set_of_a_new_client_waits() {
    as_first_client(async |_, process| {
        assert!(process.locks.all(["a", "b"]).try_lock().await.none_if_busy().unwrap().is_some());
    });
}

#[test]
fn task_that_waits_behind_another_keeps_its_limit() {
    as_first_client(async |_, process| {
        let local = process.locks.mutex("a").fairness(Fairness::LocalFirst { max: 3 });
        let call = async || local.lock_for(ms(500)).await.none_if_busy().unwrap().is_some();
        assert_eq!(join(call(), call()).await, (true, true));
    });
}

#[test]
fn try_gives_up_on_a_server_that_keeps_restarting() {
    as_first_client(async |redis, process| {
        let restarts = async {
            for _ in 0..15 {
                sleep(secs(2)).await;
                restart_empty(&redis).await;
            }
        };
        assert!(
            join(process.locks.mutex("a").try_lock().map(NoneIfBusy::none_if_busy), restarts)
                .await
                .0
                .is_err()
        );
    });
}

/// Runs `script` in an active client, right after its server has restarted.
fn after_a_restart(script: impl AsyncFnOnce(Rc<Redis>, Rc<Process>) + 'static) {
    on_redis(async |redis, process| {
        restart_empty(&redis).await;
        script(redis, process).await;
    });
}

#[test]
fn period_fails_no_call_of_an_active_client() {
    after_a_restart(async |_, process| {
        let (locks, began) = (&process.locks, elapsed());
        let local = locks.mutex("c").fairness(Fairness::LocalFirst { max: 3 });
        let granted = join_all([
            async { locks.mutex("a").try_lock().await.none_if_busy().unwrap().is_some() }.boxed_local(),
            async { locks.mutex("b").lock_for(ms(200)).await.none_if_busy().unwrap().is_some() }
                .boxed_local(),
            async { local.lock_for(ms(200)).await.none_if_busy().unwrap().is_some() }.boxed_local(),
            async { locks.all(["d", "e"]).try_lock().await.none_if_busy().unwrap().is_some() }.boxed_local(),
            async { locks.all(["f", "g"]).lock_for(ms(200)).await.none_if_busy().unwrap().is_some() }
                .boxed_local(),
        ]);
        assert_eq!(granted.await, [true; 5]);
        assert!(elapsed().abs_diff(began + PERIOD) < ms(200));
    });
}

#[test]
fn period_adds_only_its_own_length_to_a_limit() {
    on_redis(async |redis, process| {
        let (_guard, began) = (process.locks.mutex("a").lock().await.unwrap(), elapsed());
        let restart = async {
            sleep(secs(8)).await;
            restart_empty(&redis).await;
        };
        assert!(
            join(process.locks.mutex("a").lock_for(secs(10)).map(NoneIfBusy::none_if_busy), restart)
                .await
                .0
                .unwrap()
                .is_none()
        );
        assert!(
            elapsed().abs_diff(began + secs(10) + PERIOD) < ms(500),
            "{:?}",
            elapsed().saturating_sub(began)
        );
    });
}

/// Makes six calls, 100 ms apart. Returns how many got the lock. The others must have been `refused` at once.
async fn count_granted<T>(refused: ErrorKind, call: impl AsyncFn() -> Result<T>) -> usize {
    let outcomes = join_all((0..6).map(async |number| {
        sleep(ms(100) * number).await;
        let began = elapsed();
        let Err(error) = call().await else { return true };
        assert!(error.kind() == refused && error.to_string().contains("grace period"), "{error}");
        assert!(elapsed() < began + ms(50), "{error}");
        false
    }));
    let outcomes = outcomes.await;
    assert!(outcomes.is_sorted_by(|earlier, later| earlier >= later), "{outcomes:?}");
    outcomes.into_iter().filter(|is_granted| *is_granted).count()
}

#[test]
fn only_as_many_tries_wait_as_can_hold_the_lock() {
    let permits = |count| Mode::Permit { count, of: 5 };
    for (mode, expected) in [(Mode::Exclusive, 1), (permits(1), 5), (permits(2), 2), (Mode::Shared, 6)] {
        after_a_restart(async move |_, process| {
            let mutex = process.locks.mutex("a").mode(mode).max_wait(Duration::ZERO);
            assert_eq!(count_granted(ErrorKind::Busy, async || mutex.lock().await).await, expected);
        });
    }
}

#[test]
fn max_queue_limits_the_calls_that_wait() {
    for (limit, expected) in [(0, 1), (3, 4), (u32::MAX, 6)] {
        after_a_restart(async move |_, process| {
            let mutex = process.locks.mutex("a").max_wait(secs(1)).max_queue(limit);
            assert_eq!(count_granted(ErrorKind::QueueFull, async || mutex.lock().await).await, expected);
        });
    }
}

#[test]
fn calls_that_arrive_together_are_limited_too() {
    after_a_restart(async |_, process| {
        let (mutex, set) = (process.locks.mutex("a"), process.locks.all(["b", "c"]));
        let tries = join_all(
            (0..3).map(async |_| mutex.try_lock().await.none_if_busy().unwrap().is_none().then(elapsed)),
        );
        let sets = join_all(
            (0..3).map(async |_| set.try_lock().await.none_if_busy().unwrap().is_none().then(elapsed)),
        );
        let (began, (tries, sets)) = (elapsed(), join(tries, sets).await);
        for refusals in [tries, sets] {
            assert_eq!(refusals.iter().flatten().filter(|at| **at < began + ms(100)).count(), 2);
        }
    });
}

#[test]
fn sets_are_limited_like_single_locks() {
    after_a_restart(async |_, process| {
        let tries = process.locks.all(["a", "b"]).max_wait(Duration::ZERO);
        let waits = process.locks.all(["c", "d"]).max_wait(secs(1)).max_queue(2);
        let counts = join(
            count_granted(ErrorKind::Busy, async || tries.lock().await),
            count_granted(ErrorKind::QueueFull, async || waits.lock().await),
        );
        assert_eq!(counts.await, (1, 3));
    });
}

#[test]
fn set_counts_towards_the_queue_of_each_of_its_locks() {
    after_a_restart(async |_, process| {
        let later = async {
            sleep(ms(100)).await;
            let errors = [
                process.locks.mutex("b").max_queue(0).lock().await.unwrap_err(),
                process.locks.all(["b", "c"]).max_queue(0).lock().await.unwrap_err(),
            ];
            assert!(errors.iter().all(|error| error.kind() == ErrorKind::QueueFull) && elapsed() < PERIOD);
            // The set that was turned away counts for none of its locks.
            drop(process.locks.mutex("c").max_queue(0).lock().await.unwrap());
        };
        drop(join(process.locks.all(["a", "b"]).lock(), later).await.0.unwrap());
    });
}

#[test]
fn set_that_will_not_get_its_locks_turns_no_other_try_away() {
    on_redis(async |redis, process| {
        let _guard = process.locks.mutex("a").lock().await.unwrap();
        restart_empty(&redis).await;
        let later = async {
            sleep(secs(1)).await;
            assert!(
                process.locks.all(["b", "a"]).try_lock().await.none_if_busy().unwrap().is_none()
                    && elapsed() < PERIOD
            );
            process.locks.mutex("b").try_lock().await.none_if_busy().unwrap()
        };
        let (set, mutex) =
            join(process.locks.all(["a", "b"]).try_lock().map(NoneIfBusy::none_if_busy), later).await;
        assert!(set.unwrap().is_none() && mutex.is_some());
    });
}

#[test]
fn calls_of_a_job_do_not_merge() {
    after_a_restart(async |_, process| {
        let job = process.locks.mutex("a").max_wait(Duration::ZERO);
        assert_eq!(count_granted(ErrorKind::Busy, async || job.lock_for_job().await).await, 6);
    });
}

#[test]
fn waiter_that_was_queued_before_the_restart_is_not_turned_away() {
    on_redis(async |redis, process| {
        let mutex = process.locks.mutex("a");
        let _guard = mutex.lock().await.unwrap();
        let mut first = mutex.clone().max_queue(1).lock().map_ok(drop).boxed_local();
        assert!(timeout_at(now().plus(ms(500)), &mut first).await.is_none());
        restart_empty(&redis).await;
        // These fill the lock and the first waiter's queue, before that waiter hears of the period.
        let mut later = join_all((0..2).map(|_| mutex.lock().map_ok(drop)));
        assert!(timeout_at(now().plus(ms(500)), &mut later).await.is_none());
        assert!(timeout_at(now().plus(secs(1)), &mut first).await.is_none());
    });
}

#[test]
fn cancelled_call_leaves_its_seat_and_no_claim() {
    after_a_restart(async |redis, process| {
        let (mutex, set) = (process.locks.mutex("a"), process.locks.all(["a", "b"]));
        assert!(
            timeout_at(now().plus(ms(200)), mutex.try_lock().map(NoneIfBusy::none_if_busy)).await.is_none()
        );
        assert!(
            timeout_at(now().plus(ms(200)), set.try_lock().map(NoneIfBusy::none_if_busy)).await.is_none()
        );
        let guard = mutex.try_lock().await.unwrap();
        assert_eq!(redis.holds(guard.name()).len(), 1);
    });
}

#[test]
fn refusal_that_is_read_after_the_period_turns_no_try_away() {
    as_first_client(async |_, process| {
        let mutex = process.locks.mutex("a");
        let (mut first, mut second) = (mutex.try_lock().boxed_local(), mutex.try_lock().boxed_local());
        assert!((&mut first).now_or_never().is_none() && (&mut second).now_or_never().is_none());
        sleep(PERIOD * 3).await;
        assert!((&mut first).now_or_never().is_none());
        drop(second.await.unwrap());
    });
}

#[test]
fn call_that_the_store_has_answered_leaves_its_seat() {
    on_redis(async |redis, process| {
        let mutex = process.locks.mutex("a").max_queue(1);
        let _guard = mutex.lock().await.unwrap();
        restart_empty(&redis).await;
        let later = async {
            sleep(PERIOD + ms(200)).await;
            // The store's queue has the waiter now, and refuses this call in its own words.
            let error = mutex.clone().max_queue(0).lock().await.unwrap_err();
            assert!(error.kind() == ErrorKind::QueueFull && !error.to_string().contains("grace"), "{error}");
        };
        assert!(
            join(mutex.lock_for(secs(2)).map(NoneIfBusy::none_if_busy), later).await.0.unwrap().is_none()
        );
    });
}

#[test]
fn master_that_restarts_from_its_own_snapshot_has_the_period_of_a_restart() {
    remotely(async {
        let group = Sentinel::start();
        let process = active(add(group.clone())).await;
        let master = Redis(group.shard.master().clone());
        master.restart_from(master.snapshot(), Duration::ZERO);
        sleep(ms(500)).await;
        let began = elapsed();
        assert!(
            process
                .run(async |it| it.locks.mutex("a").try_lock().await.none_if_busy().unwrap().is_some())
                .await
        );
        assert!(elapsed().abs_diff(began + PERIOD) < ms(600), "{:?}", elapsed().saturating_sub(began));
    });
}

#[test]
fn active_client_waits_for_a_node_that_it_has_not_used() {
    remotely(async {
        let cluster = Cluster::start();
        let other = cluster.shard_of(slot_of(b"b"));
        assert_ne!(other, cluster.shard_of(slot_of(b"a")));
        Redis(cluster.shards[other].master().clone()).restart_from(Snapshot::default(), Duration::ZERO);
        let (process, began) = (Process::start(add(cluster)).await, elapsed());
        let script = process.run(async move |process| {
            let _guard = process.locks.mutex("a").lock().await.unwrap();
            assert!(process.locks.mutex("b").try_lock().await.none_if_busy().unwrap().is_some());
            assert!(elapsed() > began + PERIOD / 2);
        });
        script.await;
    });
}

#[test]
fn active_client_waits_for_a_promoted_node() {
    remotely(async {
        let cluster = Cluster::start();
        let process = active(add(cluster.clone())).await;
        cluster.switch_over(cluster.shard_of(slot_of(b"a"))).await;
        let began = elapsed();
        assert!(
            process
                .run(async |it| it.locks.mutex("a").try_lock().await.none_if_busy().unwrap().is_some())
                .await
        );
        assert!(elapsed() > began + secs(5));
    });
}

/// Makes a call at this time. Returns when it was granted.
async fn call_at(process: &Process, name: String, time: Duration) -> Duration {
    sleep(time.saturating_sub(elapsed())).await;
    assert!(process.locks.mutex(name).try_lock().await.none_if_busy().unwrap().is_some());
    elapsed()
}

fn assert_in_order_at_four_times_the_pace(arrivals: &[Duration], grants: &[Duration]) {
    for (arrivals, grants) in arrivals.windows(2).zip(grants.windows(2)) {
        let expected = grants[0] + arrivals[1].saturating_sub(arrivals[0]) / 4;
        assert!(grants[1].abs_diff(expected) < ms(40), "{arrivals:?}: {grants:?}");
    }
}

/// The last is after the end of the period.
const ARRIVALS: [Duration; 4] = [ms(100), ms(1200), ms(2800), ms(3300)];

#[test]
fn calls_of_one_process_resume_in_the_order_of_their_arrival() {
    as_first_client(async |_, process| {
        let calls = ARRIVALS.map(|time| call_at(&process, format!("{time:?}"), time));
        assert_in_order_at_four_times_the_pace(&ARRIVALS[..3], &join_all(calls).await);
    });
}

#[test]
fn call_after_the_period_does_not_overtake_one_that_is_waiting_for_the_same_lock() {
    for is_set in [false, true] {
        after_a_restart(async move |_, process| {
            let began = elapsed();
            let waiter = async {
                sleep(ms(2800)).await;
                process.locks.mutex("a").lock().await.unwrap()
            };
            let latecomer = async {
                process.locks.mutex("b").try_lock().await.unwrap().unlock().await.unwrap();
                assert!(elapsed() < began + PERIOD + ms(300));
                if is_set {
                    process.locks.all(["a", "b"]).lock_for(ms(100)).await.none_if_busy().unwrap().is_some()
                } else {
                    process.locks.mutex("a").lock_for(ms(100)).await.none_if_busy().unwrap().is_some()
                }
            };
            let (_guard, has_overtaken) = join(waiter, latecomer).await;
            assert!(!has_overtaken);
        });
    }
}

#[test]
fn processes_resume_in_the_order_of_their_arrival() {
    as_first_client(async |_, first| {
        let call = async |time: Duration| {
            sleep(time.saturating_sub(elapsed())).await;
            let process = Process::start(first.layout.clone()).await;
            process.run(async move |it| call_at(&it, format!("{time:?}"), time).await).await
        };
        assert_in_order_at_four_times_the_pace(&ARRIVALS, &join_all(ARRIVALS.map(call)).await);
    });
}
