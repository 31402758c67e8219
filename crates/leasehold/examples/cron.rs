//! Two hosts schedule the same job every second, and it must run only once per period.
//!
//! Run `cargo run --example cron -- redis://127.0.0.1:6379`, then add `--without-lock`.
//!
//! With the lock, the second host finds a note that the period is done. If the first host had crashed, the
//! second would run the job instead. Without the lock, neither finds the note and the job runs twice.

mod common;

use std::process::ExitCode;
use std::time::Duration;

use common::{Outcome, Parent, Role, Worker};
use leasehold::admin::Record;
use leasehold::clock;

const HOSTS: u32 = 2;
const PERIOD: Duration = Duration::from_secs(1);
const PERIODS: u64 = 3;
const NAME: &str = "example:cron";
/// The kind of the note that records the last completed period.
const DONE: &str = "done";

async fn run_schedule(host: &Worker) -> Outcome {
    let first = agree_on_first(host).await?;
    for period in first..first + PERIODS {
        let start = PERIOD * u32::try_from(period)?;
        clock::sleep(start.saturating_sub(clock::wall())).await;
        if !host.with_lock {
            run_once(host, period).await?;
            continue;
        }
        // Waits until the other host finishes or its lease expires.
        let guard = host.locks.mutex(NAME).lock().await?;
        run_once(host, period).await?;
        guard.unlock().await?;
    }
    Ok(())
}

/// Runs the job unless it has already run in this period.
async fn run_once(host: &Worker, period: u64) -> Outcome {
    let note = host.locks.note(NAME, DONE).await?;
    let last = note.and_then(|note| note.record.label).map_or(Ok(0), |text| text.parse::<u64>())?;
    if last >= period {
        println!("period {period}: host {} finds it done", host.number);
        return Ok(());
    }
    host.shared.pause(&format!("period {period}")).await?;
    host.shared.add("runs", &period.to_string())?;
    println!("period {period}: host {} runs the job", host.number);
    let record = Record { label: Some(period.to_string()), ..Record::of_this_process() };
    host.locks.write_note(NAME, DONE, &record, Duration::from_secs(3600)).await?;
    Ok(())
}

/// The first period that both hosts take part in.
async fn agree_on_first(host: &Worker) -> Outcome<u64> {
    let period = clock::wall().as_secs() / PERIOD.as_secs();
    host.shared.add("periods", &period.to_string())?;
    host.shared.barrier("all know").await?;
    let mut latest = 0;
    for period in host.shared.list("periods")? {
        latest = latest.max(period.parse()?);
    }
    Ok(latest + 1)
}

fn check_result(mut parent: Parent) -> Outcome<ExitCode> {
    parent.wait_for_workers()?;
    let runs = parent.shared.list("runs")?;
    let mut periods = runs.clone();
    periods.sort_unstable();
    periods.dedup();
    println!("{} periods had {} runs.", periods.len(), runs.len());
    let is_correct = u64::try_from(periods.len())? == PERIODS && runs.len() == periods.len();
    Ok(if is_correct { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Outcome<ExitCode> {
    match common::start(HOSTS).await? {
        Role::Worker(host) => run_schedule(&host).await.map(|()| ExitCode::SUCCESS),
        Role::Parent(parent) => check_result(parent),
    }
}
