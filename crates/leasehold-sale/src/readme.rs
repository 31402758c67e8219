//! The README's first example, in the three places where a service puts it. A test compares the marked lines with the
//! README.

use std::time::Duration;

use leasehold::Locks;

use crate::coupons::Coupons;

pub(crate) async fn connect(url: &str) -> anyhow::Result<Locks> {
    // README begins
    let locks = leasehold::connect(url).await?;
    // README ends
    Ok(locks)
}

#[rustfmt::skip]
pub(crate) async fn buy(locks: &Locks, coupons: Coupons) -> anyhow::Result<()> {
    // README begins
    let guard = locks.mutex("lock:coupon").max_wait(Duration::from_secs(1)).lock().await?;
    guard.spawn(async move |_guard| {
        if coupons.count().await? < 10 {
            coupons.issue().await?;
        }
        anyhow::Ok(())
    }).await?;
    // README ends
    Ok(())
}

pub(crate) async fn close(locks: Locks) {
    // README begins
    locks.close().await;
    // README ends
}
