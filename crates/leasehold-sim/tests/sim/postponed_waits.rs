//! Calls whose deadline a grace period postpones: those of jobs and the command.

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{join, join3};
use leasehold::clock::{now, sleep};
use leasehold::internal::{GraceWait, waiting_out_grace};
use leasehold::store::Name;
use leasehold::{Fairness, LockOptions, Locks, NoneIfBusy};
use leasehold_sim::backend::Backend as _;
use leasehold_sim::network;
use leasehold_sim::random::{ms, secs};
use leasehold_sim::stores::redis::Redis;

use crate::grace::{GRACE, lock, mutex, on_nodes};
use crate::known_graces::on_ring;

fn options(locks: &Locks) -> LockOptions {
    waiting_out_grace(LockOptions::new().ttl(GRACE), &GraceWait::new(locks.clock()))
}

async fn flush_after(redis: &Redis, delay: Duration) {
    sleep(delay).await;
    redis.flush();
}

#[test]
fn waiter_keeps_its_place_when_its_stated_limit_passes() {
    on_nodes(async |[redis], process| {
        let (guard, limit) = (lock(&process).await, GRACE + secs(5));
        redis.flush();
        let first =
            mutex(&process).options(options(&process.locks)).lock_for(limit).map(NoneIfBusy::none_if_busy);
        let second = async {
            sleep(GRACE + secs(2)).await;
            mutex(&process).lock_for(GRACE).await.none_if_busy()
        };
        let release = async {
            sleep(limit + secs(2)).await;
            drop(guard);
        };
        let (first, second, ()) = join3(first, second, release).await;
        assert!(first.unwrap().is_some() && second.unwrap().is_none());
    });
}

#[test]
fn grace_that_refuses_the_withdrawal_is_waited_out() {
    on_nodes(async |[redis], process| {
        let _unrenewed = mutex(&process).renew(false).lock().await.unwrap();
        let waiting =
            mutex(&process).options(options(&process.locks)).lock_for(secs(1)).map(NoneIfBusy::none_if_busy);
        assert!(join(waiting, flush_after(&redis, ms(995))).await.0.unwrap().is_some());
    });
}

#[test]
fn distant_store_may_answer_after_a_grace_although_no_time_is_left() {
    on_nodes(async |[redis], process| {
        redis.flush();
        let move_away = async {
            sleep(ms(500)).await;
            network::set_distance(process.machine, redis.0.machine, ms(300));
        };
        let one =
            mutex(&process).options(options(&process.locks)).lock_for(ms(50)).map(NoneIfBusy::none_if_busy);
        let set = process
            .locks
            .all(["b", "c"])
            .options(options(&process.locks))
            .lock_for(ms(50))
            .map(NoneIfBusy::none_if_busy);
        let (one, set, ()) = join3(one, set, move_away).await;
        assert!(one.unwrap().is_some() && set.unwrap().is_some());
    });
}

#[test]
fn separate_graces_each_postpone_the_deadline_of_a_set() {
    on_nodes(async |[redis], process| {
        let (_guards, began) = (process.locks.all(["b"]).ttl(GRACE).lock().await.unwrap(), now());
        let first = lock(&process).await;
        let faults = async {
            for _ in 0..4 {
                flush_after(&redis, GRACE * 2).await;
            }
            sleep(GRACE * 2).await;
            drop(first);
        };
        let set = process.locks.all(["a", "b"]).options(options(&process.locks));
        assert!(
            join(set.lock_for(secs(90)).map(NoneIfBusy::none_if_busy), faults).await.0.unwrap().is_none()
        );
        // A waiter hears of a flush at its next refresh.
        assert!(
            (secs(90 + 4 * 7)..secs(90 + 4 * 11)).contains(&now().since(began)),
            "{:?}",
            now().since(began)
        );
    });
}

#[test]
fn time_counts_again_after_two_graces_in_a_row() {
    on_nodes(async |[redis], process| {
        let (began, limit) = (now(), secs(30));
        redis.flush();
        let flushes = async {
            for _ in 0..20 {
                flush_after(&redis, GRACE / 2).await;
            }
        };
        let waiting = async {
            let error = mutex(&process)
                .options(options(&process.locks))
                .lock_for(limit)
                .await
                .none_if_busy()
                .unwrap_err();
            assert!(error.grace_left().is_some());
            now().since(began)
        };
        let (waited, ()) = join(waiting, flushes).await;
        assert!((limit + GRACE * 2..limit + GRACE * 3).contains(&waited), "{waited:?}");
    });
}

#[test]
fn job_behind_another_task_of_its_process_keeps_its_whole_wait() {
    // The first limit passes during the grace, and the second after it.
    for limit in [GRACE / 2, GRACE + secs(1)] {
        on_nodes(async move |[redis], process| {
            let local = mutex(&process).fairness(Fairness::LocalFirst { max: 3 });
            redis.flush();
            let first = async {
                let _held = local.lock().await.unwrap();
                sleep(secs(3)).await;
            };
            let job = async {
                drop(Box::pin(local.clone().max_wait(limit).lock_for_job()).await.unwrap());
            };
            join(first, job).await;
        });
    }
}

#[test]
fn set_that_tries_holds_no_lock_of_a_healthy_node_during_the_grace_of_another() {
    on_ring(async |servers, locks, [restarted, healthy]| {
        servers[0].flush();
        let set = locks.all([restarted.as_bytes(), healthy.as_bytes()]).options(options(&locks));
        let look = async {
            sleep(ms(500)).await;
            assert_eq!(servers[1].holds(&healthy), []);
        };
        assert!(join(set.try_lock().map(NoneIfBusy::none_if_busy), look).await.0.unwrap().is_some());
    });
}

#[test]
fn set_that_waits_releases_its_other_locks_for_a_grace() {
    on_ring(async |servers, locks, names| {
        let (kept, awaited) = if names[0] < names[1] { (0, 1) } else { (1, 0) };
        let _unrenewed = locks.mutex(names[awaited].as_bytes()).ttl(GRACE).renew(false).lock().await.unwrap();
        let set = locks.all(names.iter().map(Name::as_bytes)).options(options(&locks));
        let look = async {
            sleep(ms(500)).await;
            assert_eq!(servers[kept].holds(&names[kept]).len(), 1);
            servers[awaited].flush();
            sleep(secs(5)).await;
            assert_eq!(servers[kept].holds(&names[kept]), []);
        };
        assert!(join(set.lock_for(secs(4)).map(NoneIfBusy::none_if_busy), look).await.0.unwrap().is_some());
    });
}

#[test]
fn outage_within_a_grace_does_not_use_up_the_wait() {
    on_nodes(async |[redis], process| {
        redis.flush();
        let outage = async {
            sleep(ms(1500)).await;
            network::take_down(redis.0.machine, secs(7));
        };
        let options = || options(&process.locks).wait_for_store(true);
        let one = mutex(&process).options(options()).lock_for(secs(1)).map(NoneIfBusy::none_if_busy);
        let set =
            process.locks.all(["b", "c"]).options(options()).lock_for(secs(1)).map(NoneIfBusy::none_if_busy);
        let (one, set, ()) = join3(one, set, outage).await;
        assert!(one.unwrap().is_some() && set.unwrap().is_some());
    });
}
