//! The code of `README.md`.

use std::cell::Cell;
use std::time::Duration;

use futures_util::future::try_join_all;
use leasehold::clock;
use leasehold_chaos::servers::RedisServer;

/// A table whose replies take a moment, so that instances without a lock would all read the same count.
#[derive(Default)]
struct Coupons(Cell<u32>);

impl Coupons {
    async fn count(&self) -> u32 {
        let count = self.0.get();
        clock::sleep(Duration::from_millis(20)).await;
        count
    }

    async fn issue(&self) {
        tokio::task::yield_now().await;
        self.0.set(self.0.get() + 1);
    }
}

/// One instance of the shop, which serves one user.
#[rustfmt::skip]
async fn serve(url: &str, coupons: &Coupons) -> leasehold::Result<()> {
    let locks = leasehold::connect(url).await?; // such as "redis://127.0.0.1:6379"; once per process

    // Waits its turn, renews the lock in the background, and cancels the work if the lock is lost.
    locks.mutex("lock:coupon").run(async |_guard| {
        if coupons.count().await < 10 {
            coupons.issue().await;
        }
    }).await?;
    Ok(())
}

#[tokio::test]
#[ignore = "needs redis"]
async fn three_instances_issue_only_the_tenth_coupon() -> leasehold::Result<()> {
    let server = RedisServer::rented();
    let url = server.url();
    let coupons = Coupons(Cell::new(9));
    try_join_all((0..3).map(|_| serve(&url, &coupons))).await?;
    assert_eq!(coupons.0.get(), 10);
    Ok(())
}
