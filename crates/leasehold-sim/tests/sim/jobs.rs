//! Scheduled jobs, each with its faults in a fixed order.

use futures_util::future::join;
use leasehold::clock::{now, sleep};
use leasehold::once::{Begun, DAY, JobState, Outcome, Schedule};
use leasehold::store::{Claim, Held};
use leasehold::{Error, ErrorKind, Locks};
use leasehold_sim::backend::Layout;
use leasehold_sim::machine::Machine;
use leasehold_sim::network::Fate::{Delivered, Refused, Slow};
use leasehold_sim::network::{crash, script, take_down};
use leasehold_sim::process::Process;
use leasehold_sim::random::{ms, secs};
use leasehold_sim::scripted;

use crate::claims::{nodes, on, quorum};

#[test]
fn maximum_hold_limits_the_promise_and_leaves_a_successors_record_alone() {
    scripted(async {
        let [_] = nodes();
        on(Layout::Node(0), async |process| {
            let (job, daily) = (process.locks.mutex("a").ttl(secs(3600)), Schedule::every(DAY).unwrap());
            let begun = job.clone().max_hold(secs(5)).begin_once(&daily).await.unwrap();
            let Begun::Due(stuck, _pending) = begun else { panic!("it is due") };
            assert!(stuck.valid_until() <= now().plus(secs(5)));
            // After its first renewal.
            sleep(secs(2)).await;
            let claim = Claim::new(stuck.name().clone(), stuck.claim_id(), secs(3600));
            process.store.release(&Held::unanswered(&claim)).await.unwrap();
            let run = || Box::pin(job.run_once(&daily, async |_| Ok::<_, ()>(())));
            assert!(matches!(run().await.unwrap(), Outcome::Ran(_)));
            sleep(secs(5)).await;
            assert!(matches!(run().await.unwrap(), Outcome::Skipped(past) if past.run.code() == 0));
        })
        .await;
    });
}

#[test]
fn reader_on_a_changing_ring_does_not_bring_back_a_cleared_record() {
    scripted(async {
        let [old, _] = nodes();
        on(Layout::ring(Layout::Node(0), Layout::Node(1)), async move |process| {
            let (locks, slot) = (&process.locks, Schedule::every(DAY).unwrap().slot("v8").unwrap());
            let ran = Box::pin(locks.mutex("a").run_once(&slot, async |_| Ok::<_, ()>(()))).await;
            assert!(matches!(ran, Ok(Outcome::Ran(_))));
            // The reader comes when only the old node still has the record.
            script(old.machine, [Delivered, Slow(secs(1))]);
            let read = async {
                sleep(ms(500)).await;
                locks.note("a", "once:key:v8").await.unwrap()
            };
            let (erased, seen) = join(locks.erase_note("a", "once:key:v8"), read).await;
            assert!(erased.is_ok() && seen.is_some());
            assert!(locks.recorded_runs().await.unwrap().is_empty());
        })
        .await;
    });
}

#[test]
fn crash_while_a_record_is_replaced_leaves_one_of_its_copies() {
    for step in 0..40 {
        scripted(async move {
            let [_] = nodes();
            let retrying = Process::start(Layout::Node(0)).await;
            let fail = async |process: std::rc::Rc<Process>| {
                let daily = Schedule::every(DAY).unwrap().retry_failed(true);
                drop(Box::pin(process.locks.mutex("a").run_once(&daily, async |_| Err::<(), _>(()))).await);
            };
            retrying.run(fail).await;
            let _retry = retrying.run(fail);
            sleep(ms(step) / 2).await;
            crash(retrying.machine);
            sleep(secs(1)).await;
            on(Layout::Node(0), async |it| assert!(!it.locks.recorded_runs().await.unwrap().is_empty()))
                .await;
        });
    }
}

/// Runs `test` on a quorum whose nodes all have other orders: the first has those of a failed `order`.
fn after_half_an_order(
    order: impl AsyncFnOnce(&Locks) -> Error + 'static,
    test: impl AsyncFnOnce(&Locks, Machine) + 'static,
) {
    scripted(async {
        let [first, refusing, behind] = nodes();
        on(quorum(0), async move |process| {
            process.locks.pause_job("a", DAY, "on all nodes").await.unwrap();
            sleep(secs(1)).await;
            take_down(behind.machine, secs(10));
            process.locks.pause_job("a", DAY, "on two nodes").await.unwrap();
            // It answers the operator's reading and the revoker's.
            script(refusing.machine, [Delivered, Delivered, Refused]);
            assert_eq!(order(&process.locks).await.kind(), ErrorKind::Unknown);
            sleep(secs(60)).await;
            test(&process.locks, first.machine).await;
        })
        .await;
    });
}

async fn failing_pause(locks: &Locks) -> Error {
    locks.pause_job("a", DAY, "on one node").await.unwrap_err()
}

async fn state(locks: &Locks) -> Option<JobState> {
    locks.job("a").await.unwrap().map(|job| job.state)
}

#[test]
fn pause_on_a_quorum_survives_a_replacement_that_fails_halfway() {
    after_half_an_order(failing_pause, async |locks, _| {
        assert_eq!(state(locks).await, Some(JobState::Paused));
    });
}

#[test]
fn failed_pause_on_a_quorum_does_not_speak_of_a_revoked_lock() {
    let order = async |locks: &Locks| {
        let error = failing_pause(locks).await;
        assert!(error.to_string().starts_with("the change was stored on 1 of 2 nodes"), "{error}");
        error
    };
    after_half_an_order(order, async |_, _| {});
}

#[test]
fn forgetting_a_job_on_a_quorum_uncovers_no_older_pause() {
    after_half_an_order(failing_pause, async |locks, _| {
        assert!(locks.forget_job("a").await.unwrap());
        assert_eq!(state(locks).await, None);
    });
}

#[test]
fn repeated_resumption_reaches_a_majority() {
    let failing_resumption = async |locks: &Locks| locks.resume_job("a").await.unwrap_err();
    after_half_an_order(failing_resumption, async |locks, first| {
        locks.resume_job("a").await.unwrap();
        take_down(first, secs(60));
        assert_eq!(state(locks).await, None);
    });
}

#[test]
fn pause_on_a_quorum_can_be_changed_while_each_node_in_turn_is_away() {
    scripted(async {
        let nodes = nodes::<3>();
        on(quorum(0), async move |process| {
            let locks = &process.locks;
            locks.pause_job("a", DAY, "on all nodes").await.unwrap();
            for (node, reason) in nodes.iter().zip(["first", "second", "third"]) {
                take_down(node.machine, secs(10));
                locks.pause_job("a", DAY, reason).await.unwrap();
                sleep(secs(60)).await;
                assert_eq!(locks.job("a").await.unwrap().unwrap().pause.unwrap().reason, reason);
            }
        })
        .await;
    });
}
