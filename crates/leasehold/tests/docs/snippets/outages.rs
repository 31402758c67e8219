//! The code of `docs/guides/outages.md`.

use std::time::Duration;

use axum::http::StatusCode;
use futures_util::future::join3;
use leasehold::testing::World;
use leasehold::{ErrorKind, Locks};

use crate::ledger::Ledger;
use crate::sweep::{self, Event};

async fn refund(
    locks: &Locks,
    refund_unless_refunded: impl Future<Output = anyhow::Result<()>> + Send + 'static,
) -> anyhow::Result<StatusCode> {
    let guard = match locks.mutex("lock:order:7").max_wait(Duration::from_secs(1)).lock().await {
        Ok(guard) => guard,
        Err(error) if error.kind() == ErrorKind::Busy => return Ok(StatusCode::CONFLICT),
        Err(error) if error.is_transient() => return Ok(StatusCode::SERVICE_UNAVAILABLE),
        Err(error) => return Err(error.into()),
    };
    guard.spawn(async move |_held| refund_unless_refunded.await).await?;
    Ok(StatusCode::OK)
}

async fn refresh(
    locks: &Locks,
    rebuild: impl Future<Output = anyhow::Result<()>> + Send + 'static,
) -> anyhow::Result<()> {
    let page = locks.mutex("lock:front-page").max_hold(Duration::from_secs(30)); // in case a rebuild hangs
    match page.lock_for(Duration::from_millis(200)).await {
        Ok(guard) => guard.spawn(async move |_held| rebuild.await).await,
        Err(error) if error.kind() == ErrorKind::Busy => Ok(()), // another replica is rebuilding it
        Err(error) if error.is_transient() || error.has_passing_cause() => {
            // Without the lock, several callers can rebuild at once.
            tracing::warn!(%error, "rebuilding the page without its lock");
            rebuild.await
        }
        Err(error) => Err(error.into()),
    }
}

#[tokio::test]
async fn only_the_second_recipe_works_without_the_store() -> anyhow::Result<()> {
    // The status of the refund, and whether the page is rebuilt.
    for (is_held, goes_down, expected) in
        [(false, false, (200, true)), (true, false, (409, false)), (true, true, (503, true))]
    {
        let world = World::new();
        let (locks, order, page) = (world.locks(), Ledger::new(world.locks()), Ledger::new(world.locks()));
        let _guards =
            if is_held { Some(locks.all(["lock:order:7", "lock:front-page"]).lock().await?) } else { None };
        let outage = async {
            locks.clock().sleep(Duration::from_millis(100)).await;
            if goes_down {
                world.unavailable(true);
            }
        };
        let refunding = refund(&locks, order.clone().write_once());
        let refreshing = refresh(&locks, page.clone().write_once());
        let (status, refreshed, ()) = world.until(Box::pin(join3(refunding, refreshing, outage))).await;
        refreshed?;
        assert_eq!((status?.as_u16(), page.sent() == 1), expected);
        assert_eq!(order.sent(), usize::from(!is_held));
    }
    Ok(())
}

#[tokio::test]
#[ignore = "needs redis"]
async fn second_recipe_works_while_redis_is_full() -> anyhow::Result<()> {
    let server = leasehold_chaos::servers::RedisServer::rented();
    let locks = leasehold::connect(&server.url()).await?;
    server.command(&["SETRANGE", "filler", "40000000", "x"]);
    let refused = locks.mutex("other").try_lock().await;
    assert!(refused.is_err_and(|error| error.kind() == ErrorKind::Rejected));
    let page = Ledger::new(locks.clone());
    refresh(&locks, page.clone().write_once()).await?;
    assert_eq!(page.sent(), 1);
    Ok(())
}

#[test]
fn refund_survives_in_a_handler() {
    sweep::handler("lock:order:7", &[], async |locks, ledger| {
        refund(&locks, ledger.write_once()).await.is_ok_and(|status| status.is_success())
    });
}

#[test]
fn refresh_survives_in_a_handler_while_the_store_is_up() {
    sweep::handler("lock:front-page", &[Event::Down], async |locks, ledger| {
        // It also returns `Ok` if it leaves the work to another replica.
        refresh(&locks, ledger.clone().write_once()).await.is_ok() && ledger.was_read()
    });
}
