//! Three shops, each a separate process, hand out ten coupons from a shared counter.
//!
//! Run `cargo run --example coupon -- redis://127.0.0.1:6379`, then add `--without-lock`.
//!
//! With the lock, ten users get a coupon. Without it, the shops read the same count and issue thirty.

mod common;

use std::process::ExitCode;
use std::time::Duration;

use common::{Outcome, Parent, Role, Shared, Worker};

const SHOPS: u32 = 3;
const COUPONS: usize = 10;
/// In a web service, about half of the clients' timeout.
const MAX_WAIT: Duration = Duration::from_secs(30);

/// Serves one user after another until no coupon is left.
async fn serve(shop: &Worker) -> Outcome {
    let mutex = shop.locks.mutex("example:coupon").max_wait(MAX_WAIT);
    for number in 1.. {
        let user = format!("user {number} of shop {}", shop.number);
        let is_issued = if shop.with_lock {
            // The work keeps the lock and finishes even if this caller is cancelled, as a web handler can be.
            let (guard, shared) = (mutex.lock().await?, shop.shared.clone());
            guard.spawn(async move |_held| issue(&shared, &user).await).await?
        } else {
            issue(&shop.shared, &user).await?
        };
        if !is_issued {
            break;
        }
    }
    shop.locks.clone().close().await;
    Ok(())
}

/// Issues a coupon to `user`. Returns `false` if none is left.
async fn issue(shared: &Shared, user: &str) -> Outcome<bool> {
    let count: usize = shared.read("count")?.map_or(Ok(0), |text| text.parse())?;
    if count == COUPONS {
        return Ok(false);
    }
    shared.pause(&format!("count {count}")).await?;
    shared.write("count", &(count + 1).to_string())?;
    shared.add("issued", user)?;
    println!("coupon {} goes to {user}", count + 1);
    Ok(true)
}

fn check_result(mut parent: Parent) -> Outcome<ExitCode> {
    parent.wait_for_workers()?;
    let issued = parent.shared.list("issued")?.len();
    println!("{issued} users have one of {COUPONS} coupons.");
    Ok(if issued == COUPONS { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Outcome<ExitCode> {
    match common::start(SHOPS).await? {
        Role::Worker(shop) => serve(&shop).await.map(|()| ExitCode::SUCCESS),
        Role::Parent(parent) => check_result(parent),
    }
}
