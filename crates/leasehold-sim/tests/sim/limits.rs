//! What happens at the end of a wait, and when the queue is full.

use std::rc::Rc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{join, join_all};
use leasehold::clock::{now, sleep, timeout_at};
use leasehold::store::{Held, Withdrawal};
use leasehold::{ErrorKind, Fairness, Guard, NoneIfBusy};
use leasehold_sim::backend::add;
use leasehold_sim::network::Fate::{self, Late, Lost, Refused, ReplyLost, Slow, SlowReply};
use leasehold_sim::network::{script, set_distance};
use leasehold_sim::process::Process;
use leasehold_sim::random::{ms, secs};
use leasehold_sim::stores::STORES;
use leasehold_sim::stores::kubernetes::Kubernetes;
use leasehold_sim::stores::memory::Memory;
use leasehold_sim::{checks, scripted};

use crate::claims::{claim, on, take};
use crate::setup::{enqueue, holders, on_memory, on_one};

/// Shorter than the time after which the stand-in makes a waiter ask again.
const LIMIT: Duration = ms(15);

/// Waits for a lock whose holder unlocks just after the withdrawal, which has this `fate`, was sent.
async fn cross_a_hand_off(node: &Memory, process: &Process, fate: Fate) -> Option<Guard> {
    let mutex = process.locks.mutex("a");
    let guard = mutex.lock().await.unwrap();
    let holder = async {
        sleep(LIMIT / 2).await;
        script(node.machine, [fate]);
        sleep(LIMIT / 2 + ms(1) / 10).await;
        guard.unlock().await.unwrap();
    };
    let end = join(mutex.lock_for(LIMIT).map(NoneIfBusy::none_if_busy), holder).await.0;
    assert_eq!(end.is_err(), fate == Fate::Refused);
    end.ok().flatten()
}

#[test]
fn waiter_keeps_a_hand_off_that_crosses_its_withdrawal() {
    on_memory(async |node, process| {
        let guard = cross_a_hand_off(&node, &process, Slow(ms(50))).await.expect("a guard");
        sleep(secs(100)).await;
        assert_eq!(holders(&*node, guard.name()), [guard.claim_id()]);
    });
}

#[test]
fn unanswered_withdrawal_leaves_nothing() {
    for fate in [Refused, Lost, ReplyLost, Late(ms(500)), Slow(ms(500)), SlowReply(ms(500))] {
        on_memory(async move |node, process| {
            assert!(cross_a_hand_off(&node, &process, fate).await.is_none(), "{fate:?}");
            sleep(secs(1)).await;
            checks::nothing_is_left(|_| false);
        });
    }
}

#[test]
fn cancelled_withdrawal_leaves_nothing() {
    on_memory(async |node, process| {
        let call = Box::pin(cross_a_hand_off(&node, &process, Slow(ms(50))));
        assert!(timeout_at(now().plus(LIMIT + ms(25)), call).await.is_none());
        sleep(secs(1)).await;
        checks::nothing_is_left(|_| false);
    });
}

#[test]
fn repeated_withdrawal_ends_no_hold() {
    let names = ["memory", "redis", "sentinel", "cluster", "redis-ring", "postgres", "etcd"];
    for kind in STORES.iter().filter(|it| names.contains(&it.name)) {
        scripted(async {
            on((kind.start)(), async |process| {
                let store = &*process.store;
                let holder = take(store, &claim("a", secs(30))).await;
                let waiter = claim("a", secs(30)).with_queue(true);
                let queued = Held::queued(&waiter, enqueue(store, &waiter).await.session);
                store.release(&holder).await.unwrap();
                for _ in 0..3 {
                    let reply = store.withdraw(&queued).await;
                    assert!(matches!(reply, Ok(Withdrawal::Granted(_))), "{}: {reply:?}", kind.name);
                    sleep(secs(1)).await;
                    assert!(
                        process.locks.mutex("a").try_lock().await.none_if_busy().unwrap().is_none(),
                        "{}",
                        kind.name
                    );
                }
            })
            .await;
        });
    }
}

#[test]
fn full_queue_is_reported_within_a_few_round_trips() {
    on_memory(async |node, process| {
        set_distance(process.machine, node.machine, ms(10));
        let mutex = process.locks.mutex("a").max_queue(0);
        let _guard = mutex.lock().await.unwrap();
        let refusal = async |number| {
            sleep(ms(5) * number).await;
            let asked = now();
            assert_eq!(mutex.lock().await.unwrap_err().kind(), ErrorKind::QueueFull);
            now().since(asked)
        };
        let slowest = join_all((0..100).map(refusal)).await.into_iter().max();
        assert!(slowest < Some(ms(60)), "{slowest:?}");
    });
}

#[test]
fn release_on_kubernetes_does_not_wait_behind_claims() {
    on_one(Kubernetes::start, async |_, process| {
        let lock = process.locks.rw_lock("a");
        let guard = lock.read().await.unwrap();
        let unlock = async {
            sleep(ms(2)).await;
            let asked = now();
            guard.unlock().await.unwrap();
            now().since(asked)
        };
        let (_readers, took) =
            join(join_all((0..40).map(|_| lock.try_read().map(NoneIfBusy::none_if_busy))), unlock).await;
        assert!(took < ms(15), "{took:?}");
    });
}

#[test]
fn timeout_reads_only_a_short_queue() {
    for (ahead, is_read) in [(5, true), (100, false)] {
        on_memory(async move |_, process| {
            let _guard = process.locks.mutex("a").lock().await.unwrap();
            for _ in 0..ahead {
                enqueue(&*process.store, &claim("a", secs(30)).with_queue(true)).await;
            }
            let error = process.locks.mutex("a").max_wait(LIMIT).lock().await.unwrap_err().to_string();
            assert!(error.contains("held by") && error.contains(&format!("{ahead} ahead")), "{error}");
            assert_eq!(error.contains(&format!("{ahead} waiting")), is_read, "{error}");
        });
    }
}

#[test]
fn local_waiters_that_time_out_leave_no_tombstones() {
    scripted(async {
        let node = Memory::start();
        let layout = add(node.clone());
        let holder = Process::start(layout.clone()).await;
        let guard = holder.run(async |it| it.locks.mutex("a").lock().await.unwrap()).await;
        let crowd = Process::start(layout).await;
        let call = async |process: Rc<Process>| {
            let mutex = process.locks.mutex("a").fairness(Fairness::LocalFirst { max: 8 });
            assert!(mutex.lock_for(ms(50)).await.none_if_busy().unwrap().is_none());
        };
        let mut calls = Vec::new();
        for _ in 0..200 {
            calls.push(crowd.run(call));
            sleep(ms(1) / 2).await;
        }
        join_all(calls).await;
        holder.run(async |_| drop(guard)).await;
        sleep(secs(1)).await;
        assert_eq!(node.tombstones(), 0);
    });
}

#[test]
fn late_polls_do_not_keep_extending_a_wait_for_a_busy_lock() {
    for store in STORES {
        scripted(async {
            on((store.start)(), async |process| {
                let mutex = process.locks.mutex("a");
                let _guard = mutex.lock().await.unwrap();
                let mut waiter = Box::pin(mutex.lock_for(secs(2)).map(NoneIfBusy::none_if_busy));
                let began = now();
                while (&mut waiter).now_or_never().map(Result::unwrap).is_none() {
                    sleep(ms(200)).await;
                }
                let took = now().since(began);
                // The last attempt and the withdrawal need a few more polls.
                assert!((secs(2)..secs(4)).contains(&took), "{}: {took:?}", store.name);
            })
            .await;
        });
    }
}
