//! The code of `docs/reference/cookbook.md`.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use leasehold::fence::Fence;
use leasehold::testing::World;
use leasehold::{ErrorKind, FencingToken, Locks, NoneIfBusy, Retry, RunOutcome};

use crate::ledger::{Ledger, Transaction};
use crate::sweep::{self, Event};

/// A fenced table that starts with nine coupons.
#[derive(Clone)]
struct Coupons(Arc<Fence>, Ledger);

impl Coupons {
    async fn issued(&self, token: FencingToken) -> anyhow::Result<usize> {
        self.0.admit(token)?;
        Ok(9 + self.1.read().await?)
    }

    async fn issue(&self, token: FencingToken) -> anyhow::Result<()> {
        self.0.admit(token)?;
        self.1.write().await
    }
}

async fn issue_coupon(locks: &Locks, coupons: Coupons) -> anyhow::Result<bool> {
    let guard = locks.mutex("lock:coupon:spring").max_wait(Duration::from_secs(1)).lock().await?;
    let issuing = guard.spawn(async move |held| {
        let token = held.fencing_token();
        let first_ten = coupons.issued(token).await? < 10; // raises the token, then reads
        if first_ten {
            coupons.issue(token).await?; // fails if the token is stale
        }
        anyhow::Ok(first_ten)
    });
    let is_issued = issuing.await?;
    Ok(is_issued)
}

#[tokio::test]
async fn only_the_tenth_coupon_is_issued() -> anyhow::Result<()> {
    let world = World::new();
    let (locks, coupons) = (world.locks(), Coupons(Arc::default(), Ledger::new(world.locks())));
    for is_left in [true, false] {
        assert_eq!(world.until(issue_coupon(&locks, coupons.clone())).await?, is_left);
    }
    assert!(world.until(coupons.issue(FencingToken::new(1))).await.is_err(), "a stale token");
    assert_eq!(coupons.1.sent(), 1);
    Ok(())
}

async fn migrate(
    locks: &Locks,
    apply_pending_migrations: impl AsyncFn() -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let migrate = locks.mutex("migrate").max_wait(Duration::from_secs(600));
    migrate.run_recorded(async |_held| apply_pending_migrations().await).await??;
    Ok(())
}

#[tokio::test]
async fn schema_is_migrated_again_after_a_rollback() -> anyhow::Result<()> {
    let locks = leasehold::connect("memory:").await?;
    let version = Cell::new(7);
    let apply_pending_migrations = async || {
        version.set(8);
        anyhow::Ok(())
    };
    for _ in 0..2 {
        migrate(&locks, &apply_pending_migrations).await?;
        assert_eq!(version.replace(7), 8);
    }
    Ok(())
}

#[tokio::test]
async fn leaked_lock_stays_held() -> leasehold::Result<()> {
    let locks = leasehold::connect("memory:").await?;
    let slot = locks.mutex("lock:export:user:17").ttl(Duration::from_secs(60)).renew(false);
    let slot = slot.beyond_grace(true); // needed only if the URL sets a shorter period, such as grace=30s
    match slot.try_lock().await.none_if_busy()? {
        Some(guard) => {
            guard.leak().await?; // stays locked for 60 s
            println!("exporting");
        }
        None => println!("one export a minute, please"),
    }
    assert!(slot.try_lock().await.none_if_busy()?.is_none());
    Ok(())
}

async fn reindex_all(locks: &Locks, reindex: impl AsyncFn(u32) -> anyhow::Result<()>) -> anyhow::Result<()> {
    let job = locks.mutex("reindex").label("all tenants").max_hold(Duration::from_secs(4 * 3600));
    job.run(async |_held| {
        for tenant in 1..=3 {
            reindex(tenant).await?;
            let mut progress = leasehold::admin::Record::of_this_process();
            progress.metadata.insert("done".into(), format!("{tenant} of 3"));
            // A note that cannot be written is no reason to stop.
            let _ = locks.write_note("reindex", "progress", &progress, Duration::from_secs(3600)).await;
        }
        anyhow::Ok(())
    })
    .await??;
    Ok(())
}

#[tokio::test]
async fn progress_can_be_read() -> anyhow::Result<()> {
    let locks = leasehold::connect("memory:").await?;
    let fail_at_the_third = async |tenant| (tenant < 3).then_some(()).context("no disk");
    assert!(reindex_all(&locks, fail_at_the_third).await.is_err());
    let note = locks.note("reindex", "progress").await?.expect("it was written");
    assert_eq!(note.record.metadata["done"], "2 of 3");
    Ok(())
}

async fn sell(transaction: &mut Transaction) -> anyhow::Result<()> {
    transaction.write_once().await
}

async fn sell_within(locks: &Locks, pool: Ledger, limit: Duration) -> anyhow::Result<()> {
    let clock = locks.clock().clone();
    let deadline = clock.now().plus(limit);
    let guard = locks.mutex("lock:stock:7").max_wait(limit / 2).lock().await?;
    let sale = guard.spawn(async move |_held| {
        let work = async {
            let mut transaction = pool.begin().await?;
            sell(&mut transaction).await?;
            anyhow::Ok(transaction)
        };
        let transaction = clock.timeout_at(deadline, work).await.context("too late")??;
        anyhow::Ok(transaction.commit().await?)
    });
    sale.await?;
    Ok(())
}

fn is_busy(error: &anyhow::Error) -> bool {
    error.downcast_ref().map(leasehold::Error::kind) == Some(ErrorKind::Busy)
}

#[tokio::test]
async fn deadline_covers_waiting_and_working() -> leasehold::Result<()> {
    let (world, limit) = (World::new(), Duration::from_secs(60));
    let (locks, start) = (world.locks(), world.now());
    let pool = Ledger::with_times(locks.clone(), 2 * limit, Duration::ZERO);
    assert_eq!(
        world.until(sell_within(&locks, pool.clone(), limit)).await.unwrap_err().to_string(),
        "too late"
    );
    let _other = world.until(locks.mutex("lock:stock:7").lock()).await?;
    assert!(is_busy(&world.until(sell_within(&locks, pool.clone(), limit)).await.unwrap_err()));
    assert_eq!(world.now().since(start), limit + limit / 2);
    assert_eq!(pool.sent(), 0);
    Ok(())
}

#[tokio::test]
async fn deadline_keeps_the_lock_during_a_slow_commit() {
    let (world, limit) = (World::new(), Duration::from_secs(1));
    let locks = world.locks();
    let pool = Ledger::with_times(locks.clone(), Duration::ZERO, 2 * limit);
    for _ in 0..2 {
        world.until(sell_within(&locks, pool.clone(), limit)).await.unwrap();
    }
    assert_eq!(pool.sent(), 1);

    // The control: a timeout around `run` sells the item twice.
    let pool = Ledger::with_times(locks.clone(), Duration::ZERO, 2 * limit);
    let stock = locks.mutex("lock:stock:7");
    for _ in 0..2 {
        let sale = stock.run(async |_held| {
            let mut transaction = pool.begin().await?;
            sell(&mut transaction).await?;
            transaction.commit().await
        });
        assert!(world.until(locks.clock().timeout_at(world.now().plus(limit), sale)).await.is_none());
    }
    assert_eq!(pool.sent(), 2);
}

#[tokio::test]
async fn deadline_cancels_no_work_under_overload() {
    let world = World::new();
    let locks = world.locks();
    let pool = Ledger::with_times(locks.clone(), Duration::from_millis(100), Duration::ZERO);
    let request = async |number: u64| {
        locks.clock().sleep(Duration::from_millis(number * 50)).await;
        sell_within(&locks, pool.clone(), Duration::from_secs(1)).await
    };
    let ends = world.until(futures_util::future::join_all((0..30).map(request))).await;
    let errors: Vec<_> = ends.into_iter().filter_map(Result::err).collect();
    assert!(errors.len() <= 15 && errors.iter().all(is_busy), "{errors:?}");
}

async fn try_six_times(locks: &Locks) -> leasehold::Result<()> {
    let pauses = Retry::exponential(Duration::from_millis(100), Duration::from_secs(1)).with_jitter();
    let report = locks.mutex("report").retry(pauses.at_most(5)); // five pauses, so six attempts
    match report.lock().await {
        Ok(guard) => println!("working with token {}", guard.fencing_token()),
        Err(error) if error.kind() == ErrorKind::Busy => println!("still busy"),
        Err(error) => return Err(error),
    }
    Ok(())
}

#[tokio::test]
async fn waiter_gives_up_when_its_pauses_run_out() -> leasehold::Result<()> {
    let world = World::new();
    let (locks, start) = (world.locks(), world.now());
    world.until(try_six_times(&locks)).await?;
    let _other = world.until(world.locks().mutex("report").lock()).await?;
    world.until(try_six_times(&locks)).await?;
    // A world has no jitter.
    assert_eq!(world.now().since(start), Duration::from_millis(100 + 200 + 400 + 800 + 1000));
    Ok(())
}

async fn add_fee(locks: &Locks, amount: &str, fee: u32) -> anyhow::Result<u32> {
    let bill = locks.mutex("bill");
    let total = bill.run(async |_held| anyhow::Ok(amount.parse::<u32>()? + fee)).await??;
    Ok(total)
}

async fn send_bill(
    locks: &Locks,
    send_invoice: impl AsyncFn(u32) -> anyhow::Result<u64>,
) -> anyhow::Result<()> {
    let (bill, total) = (locks.mutex("bill"), 18);
    match bill.lock().await?.run(async |_held| send_invoice(total).await).await {
        RunOutcome::Finished(id) => println!("sent invoice {}", id?),
        RunOutcome::Unprotected(id) => println!("sent invoice {}, but another holder may have too", id?),
        RunOutcome::Cancelled(loss) => anyhow::bail!("stopped halfway: {loss}"),
    }
    Ok(())
}

#[tokio::test]
async fn error_of_the_work_is_passed_on() -> anyhow::Result<()> {
    let locks = leasehold::connect("memory:").await?;
    assert!(add_fee(&locks, "many", 1).await.is_err_and(|error| error.is::<std::num::ParseIntError>()));
    assert_eq!(add_fee(&locks, "17", 1).await?, 18);
    assert!(send_bill(&locks, async |_| anyhow::bail!("no paper")).await.is_err());
    Ok(())
}

struct Settings(Ledger);

impl Settings {
    async fn change(self, _tenant: u32) -> anyhow::Result<()> {
        self.0.write_once().await
    }
}

async fn change_by_key(locks: Locks, settings: Settings, tenant: u32) -> anyhow::Result<()> {
    use leasehold::keyed::{KeyedLocks, KeyedMutex, with_key};

    let keyed: Arc<dyn KeyedMutex> = Arc::new(KeyedLocks::new(&locks));
    let key = format!("lock:tenant:{tenant}:settings");
    // Holds the key until the work ends, and fails with Busy after waiting for about 5 s.
    let change = with_key(&keyed, key, async move |_token| settings.change(tenant).await);
    // If the client hangs up, the task keeps the key, or goes on waiting for it.
    // A shutdown drops the task in the middle of its work, so await it before you exit.
    tokio::spawn(change).await???;
    Ok(())
}

#[tokio::test]
async fn key_is_acquired_and_released() -> anyhow::Result<()> {
    let world = World::new();
    let ledger = Ledger::new(world.locks());
    let changes = (0..2).map(|_| change_by_key(world.locks(), Settings(ledger.clone()), 7));
    world.until(futures_util::future::try_join_all(changes)).await?;
    assert_eq!(ledger.sent(), 1);
    assert!(world.locks().mutex("lock:tenant:7:settings").try_lock().await.none_if_busy()?.is_some());
    Ok(())
}

#[test]
fn coupon_survives_in_a_handler() {
    sweep::handler("lock:coupon:spring", &[], async |locks, ledger| {
        // Each request has a new fence, so that the lock alone must protect the count.
        issue_coupon(&locks, Coupons(Arc::default(), ledger)).await.is_ok()
    });
}

#[test]
fn deadline_survives_in_a_handler() {
    sweep::handler("lock:stock:7", &[], async |locks, pool| {
        sell_within(&locks, pool, Duration::from_secs(2)).await.is_ok()
    });
}

#[test]
fn key_survives_a_hang_up_in_a_handler() {
    let uncovered = [Event::HangUpInQueue, Event::Shutdown];
    sweep::handler("lock:tenant:7:settings", &uncovered, async |locks, ledger| {
        change_by_key(locks, Settings(ledger), 7).await.is_ok()
    });
}

#[test]
fn invoice_survives_in_a_job() {
    sweep::job("bill", &[], async |locks, ledger| {
        send_bill(&locks, async |_| ledger.clone().write_once().await.map(|()| 1)).await.is_ok()
    });
}

#[test]
fn migration_survives_in_a_job() {
    sweep::job("migrate", &[], async |locks, ledger| {
        migrate(&locks, async || ledger.clone().write_once().await).await.is_ok()
    });
}

#[test]
fn progress_report_survives_in_a_job() {
    sweep::job("reindex", &[], async |locks, ledger| {
        reindex_all(&locks, async |_| ledger.clone().write_once().await).await.is_ok()
    });
}
