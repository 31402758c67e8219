//! The rounds and attempts in which a quorum or a changing ring takes its nodes.

use futures_util::FutureExt;
use futures_util::future::{join, join_all};
use leasehold::clock::host::Branch;
use leasehold::clock::sleep;
use leasehold::store::{Held, Store};
use leasehold::{ErrorKind, NoneIfBusy};
use leasehold_sim::backend::Backend as _;
use leasehold_sim::machine::elapsed;
use leasehold_sim::network::Fate::{Delivered, Refused, Slow, SlowReply};
use leasehold_sim::network::{script, take_down};
use leasehold_sim::random::{ms, secs};
use leasehold_sim::stores::memory::Memory;
use leasehold_sim::{checks, scripted};

use crate::claims::{claim, nodes, on, quorum, ring, take};

/// Gives a node a last token that is ahead of the other clocks, so that a claim needs a second round.
async fn put_ahead(node: &Memory) -> Held {
    node.machine.set_skew(secs(3));
    let held = take(node, &claim("a", secs(60))).await;
    node.release(&held).await.unwrap();
    held
}

/// Releases a claim while it waits for a slow reply. Nothing of it may remain.
async fn release_during_the_acquire(store: &dyn Store) {
    let mine = claim("a", secs(60));
    let release = async {
        sleep(ms(20)).await;
        drop(store.release(&Held::unanswered(&mine)).await);
    };
    join(store.acquire(&mine), release).await.0.unwrap_err();
    sleep(secs(5)).await;
    checks::nothing_is_left(|_| false);
}

#[test]
fn quorum_begins_no_round_after_the_release() {
    scripted(async {
        let [_, ahead, down] = nodes();
        on(quorum(0), async move |process| {
            put_ahead(&ahead).await;
            take_down(down.machine, secs(60));
            script(ahead.machine, [SlowReply(ms(100)), Refused, Refused]);
            release_during_the_acquire(&*process.store).await;
        })
        .await;
    });
}

#[test]
fn ring_does_not_go_on_to_the_new_node_after_the_release() {
    scripted(async {
        let [old, _] = nodes();
        script(old.machine, [SlowReply(ms(100))]);
        on(ring(0), async |process| release_during_the_acquire(&*process.store).await).await;
    });
}

#[test]
fn slow_release_of_a_failed_attempt_leaves_the_next_one_alone() {
    scripted(async {
        let [slow, refusing, down] = nodes();
        on(quorum(0), async move |process| {
            script(slow.machine, [Delivered, Slow(ms(200))]);
            script(refusing.machine, [Refused]);
            take_down(down.machine, secs(60));
            let mine = claim("a", secs(60));
            process.store.acquire(&mine).await.unwrap_err();
            take(&*process.store, &mine).await;
            sleep(secs(1)).await;
            assert_eq!(slow.holds(&mine.name).len(), 1);
        })
        .await;
    });
}

#[test]
fn token_of_a_changing_ring_exceeds_the_last_of_its_new_node() {
    scripted(async {
        let [_, new] = nodes();
        on(ring(0), async move |process| {
            let last = put_ahead(&new).await;
            assert!(take(&*process.store, &claim("a", secs(60))).await.token > last.token);
        })
        .await;
    });
}

/// Its nodes would give the heir different tokens.
#[test]
fn changing_ring_refuses_a_take_over() {
    scripted(async {
        nodes::<2>();
        on(ring(0), async |process| {
            let mutex = process.locks.mutex("a");
            let handle = mutex.lock().await.unwrap().hand_over().await.unwrap();
            assert_eq!(mutex.take_over(&handle).await.unwrap_err().kind(), ErrorKind::Unsupported);
        })
        .await;
    });
}

#[test]
fn waiters_do_not_pass_the_old_node_around_while_the_new_one_is_down() {
    let report = scripted(async {
        let [_, new] = nodes();
        on(ring(0), async move |process| {
            let mutex = process.locks.mutex("a");
            let guard = mutex.lock().await.unwrap();
            let waiters = join_all([(); 4].map(|()| mutex.lock_for(secs(4)).map(NoneIfBusy::none_if_busy)));
            let outage = async {
                sleep(secs(1)).await;
                take_down(new.machine, secs(60));
                guard.unlock().await.unwrap_err();
            };
            Box::pin(join(waiters, outage)).await;
        })
        .await;
    });
    let rounds = report.branches[&Branch::BackOut];
    assert!(rounds < 250, "the old node was taken {rounds} times");
}

#[test]
fn fault_of_a_minority_fails_no_claim() {
    scripted(async {
        let [down, _, _] = nodes();
        on(quorum(0), async move |process| {
            take_down(down.machine, secs(60));
            checks::troubled_by(vec![0], async {}, secs(60)).await;
            for name in ["a", "b"] {
                let began = elapsed();
                // The checker of the seeded runs is the judge, so that the planted bug tests it too.
                if let Err(error) = process.locks.mutex(name).try_lock().await.none_if_busy() {
                    checks::check_claim_error(&error, began, &process.layout);
                }
                sleep(secs(5)).await;
            }
        })
        .await;
    });
}
