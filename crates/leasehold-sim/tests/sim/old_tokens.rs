//! Jobs on a store that issues smaller tokens than their histories have, and holders that write after a successor.

use std::future::pending;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join;
use leasehold::clock::sleep;
use leasehold::once::State::{Failed, Succeeded};
use leasehold::once::{DAY, JobState, JobStatus, RunLog, Schedule, State};
use leasehold::store::{Claim, Held};
use leasehold::{Fairness, Locks};
use leasehold_sim::network::crash;
use leasehold_sim::process::Process;
use leasehold_sim::raise_stored_tokens;
use leasehold_sim::random::secs;
use leasehold_sim::stores::etcd::Etcd;

use crate::setup::{on_memory, on_one};

const HISTORY: &str = "once-history";

/// Runs the next tick of the job `a`.
async fn tick(locks: &Locks, work: impl Future<Output = bool>) {
    sleep(secs(60)).await;
    let (job, line) = (locks.mutex("a"), Schedule::cron_in("* * * * *", "UTC").unwrap());
    let run = job.run_once(&line, async |_| work.await.then_some(()).ok_or(()));
    drop(Box::pin(run).await.unwrap());
}

async fn run_by_hand(locks: &Locks, succeeds: bool) {
    let job = locks.mutex("a");
    let result = Box::pin(job.run_recorded(async |_| succeeds.then_some(()).ok_or(()))).await.unwrap();
    assert_eq!(result.is_ok(), succeeds);
}

/// Runs `script` after a job with these results has been copied.
fn after_a_copy(results: &'static [bool], script: impl AsyncFnOnce(Rc<Process>) + 'static) {
    on_memory(async move |_, process| {
        for &succeeds in results {
            tick(&process.locks, async { succeeds }).await;
        }
        raise_stored_tokens(&process.locks).await.unwrap();
        script(process).await;
    });
}

async fn job(locks: &Locks) -> JobStatus {
    locks.job("a").await.unwrap().unwrap()
}

async fn states(locks: &Locks) -> Vec<State> {
    locks.history("a").await.unwrap().runs().iter().map(|run| run.state).collect()
}

#[test]
fn state_follows_the_latest_run_after_a_full_history_was_copied() {
    after_a_copy(&[true; 25], async |process| {
        let locks = &process.locks;
        tick(locks, async { false }).await;
        let failed = job(locks).await;
        assert_eq!((failed.state, failed.history.last_success()), (JobState::Failed, None));
        tick(locks, async { true }).await;
        assert_eq!((job(locks).await.state, states(locks).await), (JobState::Ok, vec![Succeeded, Failed]));
    });
}

#[test]
fn first_run_after_a_copy_is_listed_from_its_start_with_the_earlier_failures() {
    after_a_copy(&[true, false, false], async |process| {
        let work = async {
            let job = job(&process.locks).await;
            assert_eq!((job.state, job.failures, job.is_trouble()), (JobState::Running, 2, true));
            true
        };
        tick(&process.locks, work).await;
        assert_eq!(job(&process.locks).await.failures, 0);
    });
}

#[test]
fn history_that_is_copied_during_a_run_does_not_hide_its_failure() {
    after_a_copy(&[true], async |process| {
        let locks = &process.locks;
        let copy = locks.note("a", HISTORY).await.unwrap().unwrap().record;
        let work = async {
            locks.write_note("a", HISTORY, &copy, DAY).await.unwrap();
            false
        };
        tick(locks, work).await;
        assert_eq!(job(locks).await.state, JobState::Failed);
    });
}

#[test]
fn copied_record_of_a_success_does_not_hide_a_crash() {
    after_a_copy(&[true], async |process| {
        let runner = Process::start(process.layout.clone()).await;
        let _run = runner.run(async |runner| tick(&runner.locks, pending()).await);
        sleep(secs(61)).await;
        crash(runner.machine);
        sleep(secs(35)).await;
        assert_eq!(states(&process.locks).await, [State::Vanished]);
    });
}

#[test]
fn holder_that_knows_of_no_loss_keeps_its_successors_run() {
    on_memory(async |_, process| {
        let (locks, ttl) = (&process.locks, secs(3600));
        let stale = locks.mutex("a").ttl(ttl).lock().await.unwrap();
        let claim = Claim::new(stale.name().clone(), stale.claim_id(), ttl);
        process.store.release(&Held::unanswered(&claim)).await.unwrap();
        run_by_hand(locks, false).await;
        assert!(stale.check().is_ok());
        RunLog::start(&stale).await.unwrap().end(Succeeded, Some(0)).await.unwrap();
        assert_eq!(states(locks).await, [Failed, Succeeded]);
    });
}

#[test]
fn holder_that_has_passed_its_lock_on_within_the_process_keeps_its_successors_run() {
    on_memory(async |_, process| {
        let job = process.locks.mutex("a").fairness(Fairness::LocalFirst { max: 9 });
        let first = job.lock().await.unwrap();
        let log = RunLog::start(&first).await.unwrap();
        let pass_on = async {
            sleep(secs(1)).await;
            drop(first);
        };
        let second = Box::pin(join(job.lock(), pass_on)).await.0.unwrap();
        RunLog::start(&second).await.unwrap().end(Failed, Some(1)).await.unwrap();
        log.end(Succeeded, Some(0)).await.unwrap();
        assert_eq!(states(&process.locks).await, [Failed, Succeeded]);
    });
}

#[test]
fn run_from_before_the_store_was_emptied_does_not_outrank_its_successor() {
    on_one(
        || Etcd::with_members(1),
        async |etcd, process| {
            etcd.write_elsewhere(200);
            let stale = process.locks.mutex("a").lock().await.unwrap();
            let log = RunLog::start(&stale).await.unwrap();
            etcd.restore(None, Duration::ZERO);
            sleep(secs(1)).await;
            let successor = Process::start(process.layout.clone()).await;
            successor.run(async |successor| run_by_hand(&successor.locks, false).await).await;
            log.end(Succeeded, Some(0)).await.unwrap();
            assert_eq!(job(&process.locks).await.state, JobState::Failed);
        },
    );
}
