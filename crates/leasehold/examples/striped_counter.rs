//! Three workers count the views of twelve pages, which share four locks through `locks.striped`.
//!
//! Run `cargo run --example striped_counter -- redis://127.0.0.1:6379`, then add `--without-lock`.
//!
//! With the locks, all 36 views are counted. Without them, the workers overwrite each other and count 12.

mod common;

use std::process::ExitCode;

use common::{Outcome, Parent, Role, Shared, Worker};

const WORKERS: u32 = 3;
const PAGES: u32 = 12;
const STRIPES: u32 = 4;

/// Counts one view of each page.
async fn count_views(worker: &Worker) -> Outcome {
    let locks = worker.locks.striped("example:views", STRIPES);
    for page in 1..=PAGES {
        let page = format!("page {page}");
        if worker.with_lock {
            locks.stripe_for(&page).run(async |_held| count(&worker.shared, &page).await).await??;
        } else {
            count(&worker.shared, &page).await?;
        }
    }
    Ok(())
}

async fn count(shared: &Shared, page: &str) -> Outcome {
    let views = views(shared, page)?;
    shared.pause(&format!("{page} {views}")).await?;
    shared.write(page, &(views + 1).to_string())?;
    Ok(())
}

fn views(shared: &Shared, page: &str) -> Outcome<u32> {
    Ok(shared.read(page)?.map_or(Ok(0), |text| text.parse())?)
}

fn check_result(mut parent: Parent) -> Outcome<ExitCode> {
    parent.wait_for_workers()?;
    let mut total = 0;
    for page in 1..=PAGES {
        total += views(&parent.shared, &format!("page {page}"))?;
    }
    println!("{total} of {} views of {PAGES} pages were counted.", WORKERS * PAGES);
    Ok(if total == WORKERS * PAGES { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Outcome<ExitCode> {
    match common::start(WORKERS).await? {
        Role::Worker(worker) => count_views(&worker).await.map(|()| ExitCode::SUCCESS),
        Role::Parent(parent) => check_result(parent),
    }
}
