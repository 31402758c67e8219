//! The code of `README.md`.

use std::time::Duration;

use futures_util::future::join_all;
use leasehold::{ErrorKind, Locks};
use leasehold_chaos::servers::RedisServer;

use crate::ledger::Ledger;
use crate::sweep;

/// A table that starts with nine coupons.
struct Coupons(Ledger);

impl Coupons {
    async fn count(&self) -> anyhow::Result<usize> {
        Ok(9 + self.0.read().await?)
    }

    async fn issue(&self) -> anyhow::Result<()> {
        self.0.write().await
    }
}

/// Stands in for the crate, because no URL leads to a `World`.
mod connected {
    use leasehold::Locks;

    pub(super) fn connect(locks: Locks) -> impl Future<Output = leasehold::Result<Locks>> {
        std::future::ready(Ok(locks))
    }
}

/// One instance of the shop, which serves one user.
#[rustfmt::skip]
async fn serve(url: Locks, coupons: Coupons) -> anyhow::Result<()> {
    use connected as leasehold;

    let locks = leasehold::connect(url).await?; // such as "redis://127.0.0.1:6379"; once per process

    // For each buyer: wait in the queue for up to a second, and then finish even if the buyer hangs up.
    let guard = locks.mutex("lock:coupon").max_wait(Duration::from_secs(1)).lock().await?;
    guard.spawn(async move |_guard| {
        if coupons.count().await? < 10 {
            coupons.issue().await?;
        }
        anyhow::Ok(())
    }).await?;

    locks.close().await; // before you exit, stop the callers, and let this wait for their work
    Ok(())
}

#[tokio::test]
#[ignore = "needs redis"]
async fn three_instances_issue_only_the_tenth_coupon() -> leasehold::Result<()> {
    let (server, moment) = (RedisServer::rented(), Duration::from_millis(20));
    let ledger = Ledger::with_times(leasehold::connect("memory:").await?, moment, moment);
    let mut instances = Vec::new();
    for _ in 0..3 {
        instances.push(Box::pin(serve(leasehold::connect(&server.url()).await?, Coupons(ledger.clone()))));
    }
    for error in join_all(instances).await.into_iter().filter_map(Result::err) {
        // On a slow machine, a wait can run out.
        assert_eq!(error.downcast_ref().map(leasehold::Error::kind), Some(ErrorKind::Busy), "{error}");
    }
    assert_eq!(ledger.sent(), 1);
    Ok(())
}

#[test]
fn coupon_survives_in_a_handler() {
    sweep::handler("lock:coupon", &[], async |locks, ledger| serve(locks, Coupons(ledger)).await.is_ok());
}
