//! The examples of the API documentation that have a setting, such as those of the crate's front page.

use std::time::Duration;

use leasehold::testing::World;
use leasehold::{FencingToken, Guard, Locks};

use crate::ledger::Ledger;
use crate::sweep;

struct Shop(Ledger);

impl Shop {
    async fn charge_unless_paid(self, _order: u64) -> anyhow::Result<()> {
        self.0.write_once().await
    }
}

async fn pay(locks: &leasehold::Locks, shop: Shop, order: u64) -> anyhow::Result<()> {
    let guard = locks.mutex(format!("lock:order:{order}")).max_wait(Duration::from_secs(5)).lock().await?;
    guard.spawn(async move |_held| shop.charge_unless_paid(order).await).await
}

#[test]
fn payment_survives_in_a_handler() {
    sweep::handler("lock:order:7", &[], async |locks, ledger| pay(&locks, Shop(ledger), 7).await.is_ok());
}

async fn report(
    locks: &Locks,
    write_report: impl AsyncFn(FencingToken) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let report = locks.mutex("report").max_wait(Duration::from_secs(60)); // zero: try once
    report.run(async |held| write_report(held.fencing_token()).await).await??;
    Ok(())
}

#[test]
fn report_survives_in_a_job() {
    sweep::job("report", &[], async |locks, ledger| {
        report(&locks, async |_| ledger.clone().write_once().await).await.is_ok()
    });
}

async fn work_unless_lost(guard: &Guard, work: impl AsyncFn() -> anyhow::Result<()>) -> anyhow::Result<()> {
    tokio::select! {
        biased; // or the work could begin after a known loss
        loss = guard.lost() => anyhow::bail!("stopped: {loss}"),
        result = work() => result?,
    }
    Ok(())
}

#[test]
fn watch_for_a_loss_survives_in_a_job() {
    sweep::job("bill", &[], async |locks, ledger| {
        let guard = locks.mutex("bill").lock().await.unwrap();
        work_unless_lost(&guard, async || ledger.clone().write_once().await).await.is_ok()
    });
}

#[tokio::test]
async fn work_never_begins_after_a_known_loss() -> leasehold::Result<()> {
    let world = World::new();
    let (guard, ledger) = (world.locks().mutex("bill").lock().await?, Ledger::new(world.locks()));
    world.lose("bill");
    world.until(guard.lost()).await;
    // Without `biased`, each round has an even chance.
    for _ in 0..64 {
        assert!(work_unless_lost(&guard, async || ledger.clone().write_once().await).await.is_err());
    }
    assert!(!ledger.was_read());
    Ok(())
}

async fn lead(
    locks: &Locks,
    shutdown: impl Future,
    step: &impl AsyncFn(FencingToken) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let (period, grace) = (Duration::from_secs(60), Duration::from_secs(20));
    let leading = locks.election("scheduler").run_gracefully(shutdown, grace, async |term, stop| {
        while !stop.is_requested() {
            step(term.fencing_token()).await?;
            stop.sleep(period).await;
        }
        anyhow::Ok(())
    });
    leading.await?.transpose()?; // without `transpose`, a failed step would look like a shutdown
    Ok(())
}

#[test]
fn graceful_election_survives_in_a_leader() {
    sweep::leader("scheduler", &[], async |locks, ledger, shutdown| {
        lead(&locks, shutdown, &async |_| ledger.clone().write_once().await).await.is_ok()
    });
}
