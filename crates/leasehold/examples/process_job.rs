//! A queue delivers each job to three workers, as queues sometimes do, but each bill must be sent only once.
//!
//! Run `cargo run --example process_job -- redis://127.0.0.1:6379`, then add `--without-lock`.
//!
//! With the lock, a worker skips a job that is in progress or done. Without it, every worker sees the job as
//! pending and each customer gets three bills.

mod common;

use std::process::ExitCode;

use common::{Outcome, Parent, Role, Worker};
use leasehold::NoneIfBusy;

const WORKERS: u32 = 3;
const JOBS: [u32; 3] = [17, 18, 19];

async fn work(worker: &Worker) -> Outcome {
    for job in JOBS {
        if !worker.with_lock {
            process(worker, job).await?;
            continue;
        }
        match worker.locks.mutex(format!("example:job:{job}")).try_lock().await.none_if_busy()? {
            Some(guard) => {
                process(worker, job).await?;
                guard.unlock().await?;
            }
            // Another worker has the job. It may still crash, so with a real queue, do not acknowledge the
            // job here: let it be delivered again.
            None => println!("worker {} leaves job {job} to another", worker.number),
        }
    }
    Ok(())
}

/// Sends the bill, unless it was sent before.
async fn process(worker: &Worker, job: u32) -> Outcome {
    let done = format!("job {job} is done");
    if worker.shared.read(&done)?.is_some() {
        println!("worker {} finds job {job} done", worker.number);
        return Ok(());
    }
    worker.shared.pause(&format!("job {job}")).await?;
    worker.shared.add("bills", &job.to_string())?;
    println!("worker {} sends the bill of job {job}", worker.number);
    worker.shared.write(&done, "yes")?;
    Ok(())
}

fn check_result(mut parent: Parent) -> Outcome<ExitCode> {
    parent.wait_for_workers()?;
    let bills = parent.shared.list("bills")?;
    let is_billed_once = |job: &u32| bills.iter().filter(|bill| **bill == job.to_string()).count() == 1;
    let is_correct = JOBS.iter().all(is_billed_once);
    println!("{} bills were sent for {} jobs.", bills.len(), JOBS.len());
    Ok(if is_correct { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Outcome<ExitCode> {
    match common::start(WORKERS).await? {
        Role::Worker(worker) => work(&worker).await.map(|()| ExitCode::SUCCESS),
        Role::Parent(parent) => check_result(parent),
    }
}
