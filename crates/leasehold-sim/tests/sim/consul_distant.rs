//! Distant readers and permit holders on Consul, whose writes of the document nearer clients can defeat.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use leasehold::Mode::{self, Exclusive, Shared};
use leasehold::NoneIfBusy;
use leasehold::clock::{now, sleep};
use leasehold::store::Held;
use leasehold_sim::network;
use leasehold_sim::process::Process;
use leasehold_sim::random::{ms, secs};

use crate::claims::claim;
use crate::consul_line::{Scene, scene};
use crate::goodput::ONE_OF_THREE;
use crate::setup::enqueue;

const FAR: Duration = ms(200);

async fn workers(scene: &Scene, count: u64, mode: Mode) -> Vec<impl Future<Output = usize> + use<>> {
    let mut workers = Vec::new();
    for at in 0..count {
        workers.push(scene.worker(ms(0), mode, ms(60 + 7 * at)).await);
    }
    sleep(ms(300)).await;
    workers
}

/// A distant process locks and unlocks twice, behind `count` workers.
fn visit(mode: Mode, count: u64, theirs: Mode) {
    scene(async move |scene| {
        let workers = workers(&scene, count, theirs).await;
        let visits = async move |process: Rc<Process>| {
            for _ in 0..2 {
                let guard =
                    process.locks.mutex("a").mode(mode).lock_for(secs(8)).await.none_if_busy().unwrap();
                let began = now();
                guard.expect("its turn").unlock().await.unwrap();
                assert!(now().since(began) < secs(3), "{:?}", now().since(began));
            }
        };
        scene.process(FAR).await.run(visits).await;
        scene.is_over.set(true);
        join_all(workers).await;
        scene.assert_no_keys();
    });
}

#[test]
fn distant_permit_gets_its_turn() {
    for count in [3, 5] {
        visit(ONE_OF_THREE, count, ONE_OF_THREE);
    }
}

#[test]
fn distant_reader_gets_its_turn_behind_writers() {
    for count in [1, 3] {
        visit(Shared, count, Exclusive);
    }
}

#[test]
fn distant_reader_gets_its_turn_beside_readers() {
    visit(Shared, 3, Shared);
}

#[test]
fn distant_writer_gets_its_turn_behind_readers() {
    visit(Exclusive, 3, Shared);
}

#[test]
fn distant_waiter_leaves_in_one_round_trip_while_the_document_changes() {
    scene(async |scene| {
        let (near, far, is_over) =
            (scene.process(ms(0)).await, scene.process(FAR).await, scene.is_over.clone());
        let writer = near.run(async |it| it.locks.mutex("a").lock().await.unwrap()).await;
        let waiter = claim("a", secs(60)).with_mode(ONE_OF_THREE).with_renewals(true).with_queue(true);
        let held = Held::queued(&waiter, 0);
        far.run(async move |it| enqueue(&*it.store, &waiter).await).await;
        let tries = near.run(async move |process| {
            writer.unlock().await.unwrap();
            while !is_over.get() {
                let guard = process.locks.mutex("a").mode(ONE_OF_THREE).try_lock().await.unwrap();
                sleep(ms(50)).await;
                guard.unlock().await.unwrap();
            }
        });
        let (began, released) = (now(), far.run(async move |it| it.store.release(&held).await));
        scene.until("the waiter has left", || !scene.consul.keys().concat().contains("-waiter-")).await;
        assert!(now().since(began) < FAR, "{:?}", now().since(began));
        released.await.unwrap();
        assert!(now().since(began) < FAR * 8, "{:?}", now().since(began));
        scene.is_over.set(true);
        tries.await;
        scene.assert_no_keys();
    });
}

#[test]
fn dead_admitted_waiter_holds_others_back_for_two_seconds() {
    scene(async |scene| {
        let (near, dead) = (scene.process(ms(0)).await, scene.process(ms(0)).await);
        let writer = near.run(async |it| it.locks.mutex("a").lock().await.unwrap()).await;
        let _waiting = dead.run(async |it| it.locks.mutex("a").mode(Shared).lock().await.map(drop));
        sleep(ms(200)).await;
        network::crash(dead.machine);
        let reads = async |process: Rc<Process>| {
            writer.unlock().await.unwrap();
            let (reader, mut took) = (process.locks.mutex("a").mode(Shared), Vec::new());
            for waits in [false, true, true] {
                let began = now();
                let guard = if waits {
                    reader.lock().await.map(Some)
                } else {
                    reader.try_lock().await.none_if_busy()
                };
                took.push(now().since(began).as_millis() / 100);
                guard.unwrap().unwrap().unlock().await.unwrap();
            }
            took
        };
        assert_eq!(near.run(reads).await, [0, 20, 0]);
    });
}
