//! Rings: who is reported as the holder, and what an outage of one node means.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::{join, join3};
use leasehold::admin::{Query, Record};
use leasehold::clock::sleep;
use leasehold::store::{Claim, Held, Name, Renewal, Store as _};
use leasehold::stores::ring::{Node, RingStore};
use leasehold::{ErrorKind, FencingToken, Locks, NoneIfBusy, Released, Status};
use leasehold_sim::backend::{Backend as _, Layout, add};
use leasehold_sim::network::Fate::{Delivered, Lost};
use leasehold_sim::network::{script, set_distance, take_down};
use leasehold_sim::process::Process;
use leasehold_sim::random::{ms, secs};
use leasehold_sim::scheduler::Executor;
use leasehold_sim::scripted;
use leasehold_sim::stores::memory::Memory;
use leasehold_sim::stores::redis::Redis;

use crate::claims::{claim, nodes, on, quorum, ring, take};
use crate::setup::{enqueue, holders};

#[test]
fn waiters_that_have_only_the_old_nodes_split_no_vote() {
    // In one of the runs, the holder lacks the queue node.
    for held in [[0, 2], [0, 4], [2, 4]] {
        scripted(async move {
            nodes::<6>();
            let holder = claim("a", secs(60));
            for old in held {
                let (holder, waiter) = (holder.clone(), claim("a", secs(60)).with_queue(true));
                on(Layout::Node(old + 1), async move |it| drop(take(&*it.store, &holder).await)).await;
                on(ring(old), async move |it| drop(enqueue(&*it.store, &waiter).await)).await;
            }
            on(Layout::Quorum([0, 2, 4].map(ring).into()), async |it| {
                assert!(it.locks.mutex("a").try_lock().await.none_if_busy().unwrap().is_none());
            })
            .await;
        });
    }
}

#[test]
fn waiter_that_is_handed_the_old_node_at_its_limit_reports_that_the_new_one_is_down() {
    scripted(async {
        let [old, new] = nodes();
        let (holder, waiter) = (Process::start(Layout::Node(0)).await, Process::start(ring(0)).await);
        let guard = holder.run(async |it| it.locks.mutex("a").lock().await.unwrap()).await;
        let waiting = waiter.run(async |it| it.locks.mutex("a").lock_for(ms(15)).await.none_if_busy());
        let hand_over = async {
            sleep(ms(10)).await;
            take_down(new.machine, secs(10));
            set_distance(waiter.machine, old.machine, ms(10));
            holder.run(async |_| guard.unlock().await.unwrap()).await;
        };
        let error = join(waiting, hand_over).await.0.unwrap_err();
        assert_eq!((error.kind(), error.needs_new_claim()), (ErrorKind::Unavailable, false));
    });
}

#[test]
fn dead_node_fails_only_its_own_names() {
    scripted(async {
        let (living, dead) = (Redis::start(), Redis::start());
        add(dead.clone());
        on(add(living.clone()), async move |it| {
            let doomed = dead.open(Executor::Keeper.runtime()).await.unwrap();
            let nodes = vec![Node::new(it.store.clone()).named("living"), Node::new(doomed).named("dead")];
            let ring = Arc::new(RingStore::new(nodes).unwrap());
            let locks = Locks::over(ring.clone()).unwrap();
            take_down(dead.servers()[0], secs(1000));
            let mut failures = 0;
            for name in (0..40).map(|number| format!("n{number}")) {
                sleep(ms(200)).await;
                let has_failed = locks.mutex(&name).try_lock().await.none_if_busy().is_err();
                assert_eq!(has_failed, ring.node_of(&Name::new(&name).unwrap()) == "dead", "{name}");
                failures += u32::from(has_failed);
            }
            assert!((1..40).contains(&failures));
        })
        .await;
    });
}

#[test]
fn guard_shows_its_loss_before_the_other_node_is_released() {
    scripted(async {
        let [old, new] = nodes();
        on(ring(0), async move |it| {
            let guard = it.locks.mutex("a").ttl(secs(60)).lock().await.unwrap();
            set_distance(it.machine, new.machine, ms(50));
            let mut held = Held::unanswered(&claim("a", secs(60)));
            held.id = guard.claim_id();
            assert_eq!(old.release(&held).await.unwrap(), Released::Released);
            let watch = async {
                for _ in 0..1000 {
                    assert!(guard.status() == Status::Lost || new.holds(guard.name()).len() == 1);
                    sleep(ms(1)).await;
                }
            };
            assert_eq!(join(guard.extend(secs(60)), watch).await.0.unwrap_err().kind(), ErrorKind::Lost);
            assert_eq!(new.holds(guard.name()), []);
        })
        .await;
    });
}

#[test]
fn renewal_of_a_lost_handle_releases_nothing() {
    scripted(async {
        let [old, new] = nodes();
        on(ring(0), async move |it| {
            let guard = it.locks.mutex("a").ttl(secs(60)).lock().await.unwrap();
            let mut held = Held::unanswered(&claim("a", secs(60)));
            held.id = guard.claim_id();
            let handle = guard.hand_over().await.unwrap();
            assert_eq!(old.release(&held).await.unwrap(), Released::Released);
            assert_eq!(it.locks.renew(&handle, secs(60)).await.unwrap(), Renewal::Lost);
            assert_eq!(new.holds(&held.name).len(), 1);
            assert_eq!(it.locks.release(&handle).await.unwrap(), Released::NotHeld);
            assert_eq!(new.holds(&held.name), []);
        })
        .await;
    });
}

#[test]
fn handle_is_not_renewed_by_a_later_grant_to_its_claim() {
    scripted(async {
        let [old, _new] = nodes();
        let hand_over = async |it: Rc<Process>| {
            it.locks.mutex("a").ttl(secs(60)).lock().await.unwrap().hand_over().await.unwrap()
        };
        let handle = Process::start(ring(0)).await.run(hand_over).await;
        on(ring(0), async move |it| {
            assert!(matches!(it.locks.renew(&handle, secs(60)).await, Ok(Renewal::Renewed(_))));
            let mut again = claim("a", secs(60));
            again.id = handle.claim_id();
            let mut lost = Held::unanswered(&again);
            lost.suspect = false;
            assert_eq!(old.release(&lost).await.unwrap(), Released::Released);
            // A rival uses the old node alone. Then that node grants the claim anew, as a restored queue can.
            let rival = take(&*old, &claim("a", secs(60))).await;
            old.release(&rival).await.unwrap();
            take(&*old, &again).await;
            assert_eq!(it.locks.renew(&handle, secs(60)).await.unwrap(), Renewal::Lost);
        })
        .await;
    });
}

#[test]
fn handle_of_a_moving_lock_does_not_count_a_member_that_got_the_lock_late() {
    scripted(async {
        let [_, down, late, _] = nodes();
        let layout = Layout::ring(quorum(0), Layout::Node(3));
        let (holder, heir) = (Process::start(layout.clone()).await, Process::start(layout).await);
        let hand_over = async move |it: Rc<Process>| {
            let first = take(&*late, &claim("a", secs(60))).await;
            let guard = it.locks.mutex("a").ttl(secs(60)).lock().await.unwrap();
            // The member's last token overtakes the guard's.
            let ballot = FencingToken::new(guard.fencing_token().get() + 1);
            let _ = late.revoke(&first, &claim("a", ms(100)).with_ballot(ballot)).await.unwrap();
            sleep(secs(45)).await;
            assert_eq!(holders(&*late, &Name::new("a").unwrap()), [guard.claim_id()]);
            take_down(down.machine, secs(5));
            guard.hand_over().await.unwrap()
        };
        let handle = holder.run(hand_over).await;
        let renew = async move |it: Rc<Process>| {
            assert_eq!(it.locks.renew(&handle, secs(60)).await.unwrap_err().kind(), ErrorKind::Unknown);
            sleep(secs(15)).await;
            assert!(matches!(it.locks.renew(&handle, secs(60)).await, Ok(Renewal::Renewed(_))));
        };
        heir.run(renew).await;
    });
}

#[test]
fn listing_outlasts_the_erasure_of_a_moving_note() {
    scripted(async {
        let [old, _new] = nodes();
        let (eraser, lister) = (Process::start(ring(0)).await, Process::start(ring(0)).await);
        eraser
            .run(async |it| it.locks.write_note("a", "k", &Record::default(), secs(600)).await.unwrap())
            .await;
        set_distance(eraser.machine, old.machine, ms(100));
        let erase = eraser.run(async |it| it.locks.erase_note("a", "k").await.unwrap());
        let list = lister.run(async |it| {
            for _ in 0..200 {
                it.locks.notes().await.unwrap();
                sleep(ms(10)).await;
            }
            assert_eq!(it.locks.notes().await.unwrap(), []);
        });
        join(erase, list).await;
    });
}

#[test]
fn listing_reports_a_note_that_the_new_node_keeps_refusing() {
    scripted(async {
        let [_old, new] = nodes();
        on(ring(0), async move |it| {
            it.locks.write_note("a", "k", &Record::default(), secs(600)).await.unwrap();
            let all = Query::Prefix { prefix: b"leasehold:note:".to_vec(), after: None, limit: 10 };
            let note = new.inspect(&all).await.unwrap().items.remove(0);
            let copy = Claim::new(note.name, note.holder.unwrap().id.unwrap(), secs(600));
            new.release(&Held::unanswered(&copy)).await.unwrap();
            assert!(!it.locks.notes().await.unwrap_err().needs_new_claim());
        })
        .await;
    });
}

fn ring_of_quorums() -> Layout {
    Layout::ring(quorum(0), quorum(3))
}

async fn write_note(it: Rc<Process>) {
    it.locks.write_note("a", "k", &Record::default(), secs(600)).await.unwrap();
}

async fn has_note(layout: Layout) -> bool {
    Process::start(layout).await.run(async |it| it.locks.note("a", "k").await.unwrap().is_some()).await
}

/// Erases the note slowly on the `old` quorum, while another process keeps reading and listing it.
async fn erase_beside_a_reader(eraser: &Rc<Process>, old: &[Rc<Memory>]) {
    let reader = Process::start(ring_of_quorums()).await;
    for node in old {
        set_distance(eraser.machine, node.machine, ms(50));
    }
    let erase = eraser.run(async |it| it.locks.erase_note("a", "k").await.unwrap());
    let read = reader.run(async |it| {
        for _ in 0..100 {
            it.locks.note("a", "k").await.unwrap();
            sleep(ms(10)).await;
        }
    });
    let list = reader.run(async |it| {
        for _ in 0..100 {
            it.locks.notes().await?;
            sleep(ms(10)).await;
        }
        it.locks.notes().await
    });
    let listed = join3(erase, read, list).await.2;
    assert!(!has_note(quorum(0)).await && !has_note(quorum(3)).await, "the note is back");
    assert_eq!(listed.unwrap(), []);
}

#[test]
fn reader_does_not_bring_back_a_note_that_its_writer_erases_on_quorums() {
    scripted(async {
        let nodes = nodes::<6>();
        let writer = Process::start(ring_of_quorums()).await;
        writer.run(write_note).await;
        erase_beside_a_reader(&writer, &nodes[..3]).await;
    });
}

#[test]
fn repeated_copy_does_not_bring_back_a_note_that_is_erased_on_quorums() {
    scripted(async {
        let nodes = nodes::<6>();
        on(quorum(0), write_note).await;
        erase_beside_a_reader(&Process::start(ring_of_quorums()).await, &nodes[..3]).await;
    });
}

#[test]
fn listing_completes_a_copy_that_has_failed_on_a_quorum() {
    scripted(async {
        let nodes = nodes::<6>();
        on(quorum(0), write_note).await;
        for node in &nodes[4..] {
            script(node.machine, [Delivered, Lost]);
        }
        assert!(has_note(ring_of_quorums()).await);
        assert!(!has_note(quorum(3)).await);
        take_down(nodes[5].machine, secs(60));
        on(ring_of_quorums(), async |it| assert_eq!(it.locks.notes().await.unwrap().len(), 1)).await;
        assert!(has_note(quorum(3)).await);
    });
}

#[test]
fn distant_permit_agrees_on_a_token_while_a_nearer_one_loops() {
    scripted(async {
        let nodes = nodes::<2>();
        let (near, distant) = (Process::start(ring(0)).await, Process::start(ring(0)).await);
        for node in nodes {
            set_distance(distant.machine, node.machine, ms(50));
        }
        let is_done = Rc::new(Cell::new(false));
        let must_stop = is_done.clone();
        let working = near.run(async move |it| {
            while !must_stop.get() {
                let permit = it.locks.semaphore("a", 2).acquire().await.unwrap();
                sleep(ms(50)).await;
                permit.unlock().await.unwrap();
            }
        });
        let waiting = distant.run(async move |it| {
            let reply = it.locks.semaphore("a", 2).acquire_for(secs(5)).await.none_if_busy();
            is_done.set(true);
            reply.unwrap().expect("a permit is free").unlock().await.unwrap();
        });
        join(working, waiting).await;
    });
}
