//! The code of `docs/guides/outages.md`.

use std::cell::Cell;
use std::time::Duration;

use axum::http::StatusCode;
use futures_util::future::join3;
use leasehold::testing::World;
use leasehold::{ErrorKind, Locks};

async fn refund(locks: &Locks, pay_out: impl Future<Output = ()>) -> leasehold::Result<StatusCode> {
    let order = locks.mutex("lock:order:7").max_wait(Duration::from_secs(1));
    match order.run(async |_held| pay_out.await).await {
        Ok(()) => Ok(StatusCode::OK),
        Err(error) if error.kind() == ErrorKind::Busy => Ok(StatusCode::CONFLICT),
        Err(error) if error.is_transient() => Ok(StatusCode::SERVICE_UNAVAILABLE),
        Err(error) => Err(error),
    }
}

async fn refresh(locks: &Locks, rebuild: impl Future<Output = ()>) -> leasehold::Result<()> {
    let page = locks.mutex("lock:front-page").max_hold(Duration::from_secs(30)); // in case a rebuild hangs
    match page.lock_for(Duration::from_millis(200)).await {
        Ok(Some(_guard)) => rebuild.await,
        Ok(None) => {} // another replica is rebuilding it
        Err(error) if error.is_transient() || error.has_passing_cause() => {
            tracing::warn!(%error, "rebuilding the page without its lock");
            rebuild.await;
        }
        Err(error) => return Err(error),
    }
    Ok(())
}

#[tokio::test]
async fn only_the_second_recipe_works_without_the_store() -> leasehold::Result<()> {
    // The status of the refund, and whether the page is rebuilt.
    for (is_held, goes_down, expected) in
        [(false, false, (200, true)), (true, false, (409, false)), (true, true, (503, true))]
    {
        let world = World::new();
        let (locks, is_paid, is_rebuilt) = (world.locks(), Cell::new(false), Cell::new(false));
        let _guards =
            if is_held { Some(locks.all(["lock:order:7", "lock:front-page"]).lock().await?) } else { None };
        let outage = async {
            locks.clock().sleep(Duration::from_millis(100)).await;
            if goes_down {
                world.unavailable(true);
            }
        };
        let refunding = refund(&locks, async { is_paid.set(true) });
        let refreshing = refresh(&locks, async { is_rebuilt.set(true) });
        let (status, refreshed, ()) = world.until(Box::pin(join3(refunding, refreshing, outage))).await;
        refreshed?;
        assert_eq!((status?.as_u16(), is_rebuilt.get()), expected);
        assert_eq!(is_paid.get(), !is_held);
    }
    Ok(())
}

#[tokio::test]
#[ignore = "needs redis"]
async fn second_recipe_works_while_redis_is_full() -> leasehold::Result<()> {
    let server = leasehold_chaos::servers::RedisServer::rented();
    let locks = leasehold::connect(&server.url()).await?;
    server.command(&["SETRANGE", "filler", "40000000", "x"]);
    let refused = locks.mutex("other").try_lock().await;
    assert!(refused.is_err_and(|error| error.kind() == ErrorKind::Rejected));
    let is_rebuilt = Cell::new(false);
    refresh(&locks, async { is_rebuilt.set(true) }).await?;
    assert!(is_rebuilt.get());
    Ok(())
}
