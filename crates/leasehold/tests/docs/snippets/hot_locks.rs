//! The code of `docs/guides/hot-locks.md`.

use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use futures_util::future::{join_all, try_join_all};
use leasehold::stores::memory::Verb;
use leasehold::testing::World;
use leasehold::{ErrorKind, Fairness, Locks, NoneIfBusy};

use crate::ledger::Ledger;
use crate::sweep;

fn work(locks: &Locks, millis: u64) -> impl Future<Output = anyhow::Result<()>> + use<> {
    let clock = locks.clock().clone();
    async move {
        clock.sleep(Duration::from_millis(millis)).await;
        Ok(())
    }
}

async fn redeem(
    locks: &Locks,
    issue: impl Future<Output = anyhow::Result<()>> + Send + 'static,
) -> anyhow::Result<StatusCode> {
    let guard = match locks.mutex("lock:coupon:spring").max_wait(Duration::from_secs(1)).lock().await {
        Ok(guard) => guard,
        Err(error) if error.kind() == ErrorKind::Busy => return Ok(StatusCode::TOO_MANY_REQUESTS),
        Err(error) => return Err(error.into()),
    };
    guard.spawn(async move |_held| issue.await).await?; // finishes even if the client hangs up
    Ok(StatusCode::OK)
}

#[tokio::test]
async fn time_limit_sheds_load() -> anyhow::Result<()> {
    for (millis, served) in [(20, 30), (300, 4)] {
        let world = World::new();
        let locks = world.locks();
        let replies =
            world.until(try_join_all((0..30).map(|_| redeem(&locks, work(&locks, millis))))).await?;
        assert_eq!(replies.iter().filter(|status| status.is_success()).count(), served);
    }
    Ok(())
}

#[tokio::test]
async fn queue_limit_sheds_load() {
    let world = World::new();
    let locks = world.locks();
    let coupon = locks.mutex("lock:coupon:spring").max_wait(Duration::from_secs(1)).max_queue(20);
    let calls = (0..30).map(|_| coupon.run(async |_held| work(&locks, 20).await));
    let replies = world.until(join_all(calls)).await;
    let refusals: Vec<_> = replies.into_iter().filter_map(Result::err).map(|error| error.kind()).collect();
    assert_eq!(refusals, [ErrorKind::QueueFull; 9]);
}

#[tokio::test]
async fn local_waiters_share_one_claim() -> leasehold::Result<()> {
    let world = World::new();
    let locks = world.locks();
    let fairness = Fairness::LocalFirst { max: 100 };
    let stock = locks.mutex("lock:stock:7").fairness(fairness).max_wait(Duration::from_secs(1));
    world.until(try_join_all((0..10).map(|_| stock.run(async |_held| work(&locks, 5).await)))).await?;
    assert_eq!(world.store().calls(Verb::Acquire), 1);
    Ok(())
}

struct Cache(Ledger);

impl Cache {
    fn get(&self) -> Option<String> {
        (self.0.landed() > 0).then(|| "page".to_owned())
    }

    async fn render_and_store(&self) -> anyhow::Result<String> {
        self.0.read().await?;
        self.0.write().await?;
        Ok("page".to_owned())
    }
}

async fn front_page(locks: &Locks, cache: Arc<Cache>) -> anyhow::Result<String> {
    let refill = locks.mutex("lock:cache:front-page").max_hold(Duration::from_secs(30));
    for _ in 0..100 {
        if let Some(page) = cache.get() {
            return Ok(page);
        }
        if let Some(guard) = refill.try_lock().await.none_if_busy()? {
            // Another caller may have filled the cache since we read it.
            let page = guard.spawn(async move |_held| match cache.get() {
                Some(page) => Ok(page),
                None => cache.render_and_store().await,
            });
            return page.await;
        }
        locks.clock().sleep(Duration::from_millis(50)).await;
    }
    anyhow::bail!("the page is still being rendered")
}

#[tokio::test]
async fn crowd_renders_the_page_once() -> anyhow::Result<()> {
    let world = World::new();
    let locks = world.locks();
    let cache = Arc::new(Cache(Ledger::new(locks.clone())));
    let pages = world.until(try_join_all((0..30).map(|_| front_page(&locks, cache.clone())))).await?;
    assert_eq!(pages, ["page"; 30]);
    assert_eq!(cache.0.sent(), 1);
    Ok(())
}

#[test]
fn coupon_survives_in_a_handler() {
    sweep::handler("lock:coupon:spring", &[], async |locks, ledger| {
        redeem(&locks, ledger.write_once()).await.is_ok_and(|status| status.is_success())
    });
}

#[test]
fn refill_survives_in_a_handler() {
    sweep::handler("lock:cache:front-page", &[], async |locks, ledger| {
        front_page(&locks, Arc::new(Cache(ledger))).await.is_ok()
    });
}
