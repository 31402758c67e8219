//! A running job on a quorum whose nodes differ in its token, or in whether they have its lock.

use std::time::Duration;

use leasehold::clock::{now, sleep, timeout_at};
use leasehold::once::{JobState, RunLog};
use leasehold::{ErrorKind, Guard, Status};
use leasehold_sim::network::{cut, take_down};
use leasehold_sim::process::Process;
use leasehold_sim::random::secs;
use leasehold_sim::scripted;

use crate::claims::{nodes, on, quorum};

const TTL: Duration = secs(10);

async fn start_job(process: &Process) -> (Guard, RunLog) {
    let guard = process.locks.mutex("a").ttl(TTL).lock().await.unwrap();
    let log = Box::pin(RunLog::start(&guard)).await.unwrap();
    (guard, log)
}

#[test]
fn job_is_running_and_can_be_stopped_after_a_rolling_reboot() {
    scripted(async {
        let nodes = nodes::<3>();
        on(quorum(0), async move |process| {
            let (locks, (guard, _log)) = (&process.locks, start_job(&process).await);
            for node in &nodes[..2] {
                take_down(node.machine, TTL * 2);
                sleep(TTL * 6).await;
            }
            let shown = locks.show("a").await.unwrap().holder.unwrap().token.unwrap();
            assert!(shown > guard.fencing_token(), "the nodes kept the run's token");
            assert_eq!(locks.job("a").await.unwrap().unwrap().state, JobState::Running);
            assert!(Box::pin(locks.stop_job("a", "")).await.unwrap().is_some());
            assert_eq!(guard.status(), Status::Lost);
        })
        .await;
    });
}

#[test]
fn stop_gives_up_on_a_run_whose_majority_needs_a_node_that_only_the_run_reaches() {
    scripted(async {
        let [lacking, hidden, _] = nodes();
        let operator = Process::start(quorum(0)).await;
        on(quorum(0), async move |process| {
            let (guard, _log) = start_job(&process).await;
            cut(process.machine, lacking.machine, secs(3600));
            sleep(TTL * 2).await;
            cut(operator.machine, hidden.machine, secs(3600));
            let stop = operator.run(async |operator| {
                let (began, stop) = (now(), Box::pin(operator.locks.stop_job("a", "")));
                let stopped = timeout_at(began.plus(TTL * 4), stop).await.expect("the stop gives up");
                (stopped.unwrap_err(), now().since(began))
            });
            let (error, waited) = stop.await;
            assert_eq!(error.kind(), ErrorKind::Unavailable);
            assert!(error.to_string().contains("the run was not stopped"), "{error}");
            assert!(waited > TTL * 2, "a lock that is not renewed must have time to expire: {waited:?}");
            assert_ne!(guard.status(), Status::Lost);
        })
        .await;
    });
}
