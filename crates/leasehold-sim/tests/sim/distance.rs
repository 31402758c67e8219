//! Waiters that give up on a store whose round trip is longer than their overtime.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join;
use leasehold::clock::{now, sleep};
use leasehold::store::Held;
use leasehold::{Mode, NoneIfBusy, Retry};
use leasehold_sim::backend::Backend;
use leasehold_sim::network::set_distance;
use leasehold_sim::process::Process;
use leasehold_sim::random::{ms, secs};
use leasehold_sim::scripted;
use leasehold_sim::stores::etcd::Etcd;
use leasehold_sim::stores::postgres::{Postgres, Replication};
use leasehold_sim::stores::redis::Redis;

use crate::claims::{claim, take};
use crate::goodput::Clients;
use crate::setup::on_one;

const LIMIT: Duration = ms(2000);

fn rush<B: Backend + 'static>(start: fn() -> Rc<B>, prepare: fn(&B)) {
    for processes in [1, 8] {
        scripted(async move {
            let backend = start();
            let clients =
                Clients::start(backend.clone(), processes, Mode::Exclusive).await.far_from(&*backend);
            prepare(&backend);
            sleep(secs(1)).await;
            let capacity = clients.capacity().await;
            let goodput = clients.goodput(capacity * 10, LIMIT).await;
            println!("{processes} processes: {goodput} of {capacity}");
            assert!(goodput * 2 >= capacity);
        });
    }
}

#[test]
#[ignore = "needs cpu-time"]
fn overloaded_mutex_stays_in_use_on_redis() {
    rush(Redis::start, |_| {});
}

#[test]
#[ignore = "needs cpu-time"]
fn overloaded_mutex_stays_in_use_on_postgres() {
    // This store measures its distance when it connects.
    rush(|| Postgres::start_with(Replication::None, false), |postgres| postgres.cluster.restart(ms(1)));
}

#[test]
#[ignore = "needs cpu-time"]
fn overloaded_mutex_stays_in_use_on_etcd() {
    rush(|| Etcd::with_members(1), |_| {});
}

/// Waits for the lock `a` in vain, and checks when the call returns.
async fn time_out(process: &Process) {
    let began = now();
    assert!(process.locks.mutex("a").lock_for(LIMIT).await.none_if_busy().unwrap().is_none());
    let took = now().since(began);
    assert!((LIMIT..=LIMIT + ms(101)).contains(&took), "{took:?}");
}

/// Takes the lock `a`, and lets the process learn that its round trip is 200 ms.
async fn hold_far_away(redis: &Redis, process: &Process) -> Held {
    let held = take(&*process.store, &claim("a", secs(60))).await;
    // This loads the scripts.
    time_out(process).await;
    set_distance(process.machine, redis.servers()[0], ms(100));
    for _ in 0..3 {
        time_out(process).await;
    }
    sleep(secs(1)).await;
    held
}

#[test]
fn early_withdrawal_returns_neither_early_nor_late_if_the_distance_changes() {
    for distance in [ms(1), ms(70), ms(100), ms(400)] {
        on_one(Redis::start, async move |redis, process| {
            let held = hold_far_away(&redis, &process).await;
            let network = async {
                sleep(ms(1000)).await;
                set_distance(process.machine, redis.servers()[0], distance);
                sleep(ms(990)).await;
                // From very near, it has joined again.
                assert_eq!(redis.waiters(&held.name).is_empty(), (ms(70)..=ms(100)).contains(&distance));
            };
            join(time_out(&process), network).await;
        });
    }
}

#[test]
fn waiter_whose_retries_run_out_withdraws_early_and_waits_for_all_of_them() {
    on_one(Redis::start, async |redis, process| {
        let held = hold_far_away(&redis, &process).await;
        // The delays count from the first reply.
        let end = now().plus(ms(200) + LIMIT);
        let wait = async {
            process
                .locks
                .mutex("a")
                .retry(Retry::constant(LIMIT / 100).at_most(100))
                .lock()
                .await
                .unwrap_err();
            assert!(now() >= end);
        };
        let server = async {
            sleep(LIMIT + ms(50)).await;
            assert_eq!(redis.waiters(&held.name).len(), 1);
            sleep(ms(100)).await;
            assert_eq!(redis.waiters(&held.name), []);
        };
        join(wait, server).await;
    });
}

#[test]
fn one_stall_of_a_near_store_does_not_shorten_a_wait() {
    on_one(Redis::start, async |redis, process| {
        let held = take(&*process.store, &claim("a", secs(60))).await;
        set_distance(process.machine, redis.servers()[0], ms(200));
        let network = async {
            sleep(ms(300)).await;
            set_distance(process.machine, redis.servers()[0], ms(1));
            sleep(ms(700)).await;
            let waiters = redis.waiters(&held.name);
            sleep(ms(995)).await;
            assert_eq!((redis.waiters(&held.name), waiters.len()), (waiters, 1));
        };
        join(time_out(&process), network).await;
    });
}
