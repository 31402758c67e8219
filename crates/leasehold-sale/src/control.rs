//! The handler from the README of 0.1.9. It oversells, which shows that the tests can see that.

use leasehold::Locks;

use crate::coupons::Coupons;

/// The methods of that example's table return no errors.
struct Unchecked(Coupons);

impl Unchecked {
    async fn count(&self) -> i64 {
        self.0.count().await.expect("the database works")
    }

    async fn issue(&self) {
        self.0.issue().await.expect("the database works");
    }
}

#[rustfmt::skip]
pub(crate) async fn buy(locks: &Locks, coupons: Coupons) -> anyhow::Result<()> {
    let coupons = Unchecked(coupons);
    locks.mutex("lock:coupon").run(async |_guard| {
        if coupons.count().await < 10 {
            coupons.issue().await;
        }
    }).await?;
    Ok(())
}
