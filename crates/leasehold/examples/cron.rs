//! Two hosts schedule the same job every second, and it must run only once per period.
//!
//! Run `cargo run --example cron -- redis://127.0.0.1:6379`, then add `--without-lock`.
//!
//! With the lock, the second host finds the record of the first one's run. If the first host had crashed, the
//! second would run the job instead. Without the lock, each host has its own timer, and the job runs twice.

mod common;

use std::process::ExitCode;
use std::time::{Duration, UNIX_EPOCH};

use common::{Outcome, Parent, Role, Worker};
use leasehold::clock;
use leasehold::once::Schedule;

const HOSTS: u32 = 2;
const PERIOD: Duration = Duration::from_secs(1);
const PERIODS: usize = 3;

async fn run_with_lock(host: &Worker) -> Outcome {
    // A real job belongs on a server that does not evict its records.
    let schedule = Schedule::every(PERIOD)?.allow_eviction(true);
    let is_over = || host.shared.list("runs").is_ok_and(|runs| runs.len() >= PERIODS);
    // A service would wait for SIGTERM here.
    let shutdown = async {
        while !is_over() {
            clock::sleep(PERIOD / 10).await;
        }
    };
    let job = host.locks.mutex("example:cron");
    job.run_on_schedule(&schedule, shutdown, async |held| {
        if is_over() {
            return Ok(());
        }
        let tick = held.tick().ok_or("a scheduled run has a tick")?;
        run_job(host, tick.duration_since(UNIX_EPOCH)?.as_secs()).await
    })
    .await?;
    Ok(())
}

async fn run_without_lock(host: &Worker) -> Outcome {
    for period in (1..).take(PERIODS) {
        clock::sleep(PERIOD).await;
        run_job(host, period).await?;
    }
    Ok(())
}

async fn run_job(host: &Worker, period: u64) -> Outcome {
    host.shared.pause(&format!("period {period}")).await?;
    host.shared.add("runs", &period.to_string())?;
    println!("period {period}: host {} runs the job", host.number);
    Ok(())
}

fn check_result(mut parent: Parent) -> Outcome<ExitCode> {
    parent.wait_for_workers()?;
    let runs = parent.shared.list("runs")?;
    let mut periods = runs.clone();
    periods.sort_unstable();
    periods.dedup();
    println!("{} periods had {} runs.", periods.len(), runs.len());
    let is_correct = periods.len() == PERIODS && runs.len() == PERIODS;
    Ok(if is_correct { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Outcome<ExitCode> {
    match common::start(HOSTS).await? {
        Role::Worker(host) if host.with_lock => run_with_lock(&host).await.map(|()| ExitCode::SUCCESS),
        Role::Worker(host) => run_without_lock(&host).await.map(|()| ExitCode::SUCCESS),
        Role::Parent(parent) => check_result(parent),
    }
}
