//! The code of `docs/reference/cookbook.md`.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use leasehold::clock::Instant;
use leasehold::fence::{Fence, StaleToken};
use leasehold::{ErrorKind, FencingToken, Locks, Retry};

/// A fenced counter.
#[derive(Default)]
struct Coupons(Fence, Cell<u32>);

impl Coupons {
    fn issued(&self, token: FencingToken) -> Result<u32, StaleToken> {
        self.0.admit(token).map(|()| self.1.get())
    }

    fn issue(&self, token: FencingToken) -> Result<(), StaleToken> {
        self.0.admit(token).map(|()| self.1.set(self.1.get() + 1))
    }
}

#[tokio::test]
async fn ten_coupons_are_issued() -> leasehold::Result<()> {
    let locks = leasehold::connect("memory:").await?;
    let coupons = Coupons::default();
    let [late, next] = [1, 2].map(FencingToken::new);
    assert_eq!((coupons.issued(late)?, coupons.issued(next)?), (0, 0));
    assert!(coupons.issue(late).is_err());
    for _ in 0..12 {
        let coupon = locks.mutex("lock:coupon:spring").max_wait(Duration::from_secs(1)).max_queue(20);
        let guard = coupon.lock().await?;
        let token = guard.fencing_token();
        let first_ten = coupons.issued(token)? < 10; // raises the token, then reads
        if first_ten {
            coupons.issue(token)?; // fails if the token is stale
        }
        guard.unlock().await?;
    }
    assert_eq!(coupons.1.get(), 10);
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
        let migrate = locks.mutex("migrate").max_wait(Duration::from_secs(600));
        migrate.run_recorded(async |_held| apply_pending_migrations().await).await??;
        assert_eq!(version.replace(7), 8);
    }
    Ok(())
}

#[tokio::test]
async fn leaked_lock_stays_held() -> leasehold::Result<()> {
    let locks = leasehold::connect("memory:").await?;
    let slot = locks.mutex("lock:export:user:17").ttl(Duration::from_secs(60)).renew(false);
    let slot = slot.beyond_grace(true); // or a store with a grace period below 60 s rejects the TTL
    match slot.try_lock().await? {
        Some(guard) => {
            guard.leak().await?; // stays locked for 60 s
            println!("exporting");
        }
        None => println!("one export a minute, please"),
    }
    assert!(slot.try_lock().await?.is_none());
    Ok(())
}

#[tokio::test]
async fn progress_can_be_read() -> leasehold::Result<()> {
    let locks = leasehold::connect("memory:").await?;
    let job = locks.mutex("reindex").label("all tenants").max_hold(Duration::from_secs(4 * 3600));
    job.run(async |_held| {
        let mut progress = leasehold::admin::Record::of_this_process();
        progress.metadata.insert("done".into(), "1 of 3".into());
        locks.write_note("reindex", "progress", &progress, Duration::from_secs(3600)).await
    })
    .await??;
    let note = locks.note("reindex", "progress").await?.expect("it was written");
    assert_eq!(note.record.metadata["done"], "1 of 3");
    Ok(())
}

/// A database with one item in stock. A commit that has been sent takes effect even if it is cancelled.
struct Pool<'a> {
    locks: &'a Locks,
    query_time: Duration,
    commit_time: Duration,
    /// When each sale becomes visible.
    sales: RefCell<Vec<Instant>>,
}

struct Transaction<'a> {
    pool: &'a Pool<'a>,
    has_sold: bool,
}

impl<'a> Pool<'a> {
    fn new(locks: &'a Locks, query_time: Duration, commit_time: Duration) -> Self {
        Self { locks, query_time, commit_time, sales: RefCell::default() }
    }

    fn begin(&self) -> impl Future<Output = std::io::Result<Transaction<'_>>> {
        std::future::ready(Ok(Transaction { pool: self, has_sold: false }))
    }
}

impl Transaction<'_> {
    async fn commit(self) -> std::io::Result<()> {
        let clock = self.pool.locks.clock();
        if self.has_sold {
            self.pool.sales.borrow_mut().push(clock.now().plus(self.pool.commit_time));
            clock.sleep(self.pool.commit_time).await;
        }
        Ok(())
    }
}

async fn sell(transaction: &mut Transaction<'_>) -> std::io::Result<()> {
    let clock = transaction.pool.locks.clock();
    clock.sleep(transaction.pool.query_time).await;
    let is_sold_out = transaction.pool.sales.borrow().iter().any(|visible| *visible <= clock.now());
    transaction.has_sold = !is_sold_out;
    Ok(())
}

async fn sell_within(locks: &Locks, pool: &Pool<'_>, limit: Duration) -> anyhow::Result<()> {
    let deadline = locks.clock().now().plus(limit);
    let stock = locks.mutex("lock:stock:7").max_wait(limit / 2).max_queue(20);
    let sale = stock.run(async |_held| {
        let work = async {
            let mut transaction = pool.begin().await?;
            sell(&mut transaction).await?;
            anyhow::Ok(transaction)
        };
        let transaction = locks.clock().timeout_at(deadline, work).await.context("too late")??;
        anyhow::Ok(transaction.commit().await?)
    });
    sale.await??;
    Ok(())
}

fn is_busy(error: &anyhow::Error) -> bool {
    error.downcast_ref().map(leasehold::Error::kind) == Some(ErrorKind::Busy)
}

#[tokio::test]
async fn deadline_covers_waiting_and_working() -> leasehold::Result<()> {
    let (world, limit) = (leasehold::testing::World::new(), Duration::from_secs(60));
    let (locks, start) = (world.locks(), world.now());
    let pool = Pool::new(&locks, 2 * limit, Duration::ZERO);
    assert_eq!(world.until(sell_within(&locks, &pool, limit)).await.unwrap_err().to_string(), "too late");
    let _other = world.until(locks.mutex("lock:stock:7").lock()).await?;
    assert!(is_busy(&world.until(sell_within(&locks, &pool, limit)).await.unwrap_err()));
    assert_eq!(world.now().since(start), limit + limit / 2);
    assert!(pool.sales.borrow().is_empty());
    Ok(())
}

#[tokio::test]
async fn deadline_keeps_the_lock_during_a_slow_commit() {
    let (world, limit) = (leasehold::testing::World::new(), Duration::from_secs(1));
    let locks = world.locks();
    let pool = Pool::new(&locks, Duration::ZERO, 2 * limit);
    for _ in 0..2 {
        world.until(sell_within(&locks, &pool, limit)).await.unwrap();
    }
    assert_eq!(pool.sales.take().len(), 1);

    // The control: a timeout around `run` sells the item twice.
    let stock = locks.mutex("lock:stock:7");
    for _ in 0..2 {
        let sale = stock.run(async |_held| {
            let mut transaction = pool.begin().await?;
            sell(&mut transaction).await?;
            transaction.commit().await
        });
        assert!(world.until(locks.clock().timeout_at(world.now().plus(limit), sale)).await.is_none());
    }
    assert_eq!(pool.sales.take().len(), 2);
}

#[tokio::test]
async fn deadline_cancels_no_work_under_overload() {
    let world = leasehold::testing::World::new();
    let locks = world.locks();
    let pool = Pool::new(&locks, Duration::from_millis(100), Duration::ZERO);
    let request = async |number: u64| {
        locks.clock().sleep(Duration::from_millis(number * 50)).await;
        sell_within(&locks, &pool, Duration::from_secs(1)).await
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
    let world = leasehold::testing::World::new();
    let (locks, start) = (world.locks(), world.now());
    world.until(try_six_times(&locks)).await?;
    let _other = world.until(world.locks().mutex("report").lock()).await?;
    world.until(try_six_times(&locks)).await?;
    // A world has no jitter.
    assert_eq!(world.now().since(start), Duration::from_millis(100 + 200 + 400 + 800 + 1000));
    Ok(())
}

async fn send_bill(locks: &Locks, amount: &str, fee: u32) -> anyhow::Result<u32> {
    use leasehold::RunOutcome;
    let send_invoice = std::future::ready;
    let bill = locks.mutex("bill");
    let total = bill.run(async |_held| anyhow::Ok(amount.parse::<u32>()? + fee)).await??;
    match bill.lock().await?.run(async |_held| send_invoice(total).await).await {
        RunOutcome::Finished(id) => println!("sent invoice {id}"),
        RunOutcome::Unprotected(id) => println!("sent invoice {id}, but another holder may have too"),
        RunOutcome::Cancelled(loss) => anyhow::bail!("stopped halfway: {loss}"),
    }
    Ok(total)
}

#[tokio::test]
async fn error_of_the_work_is_passed_on() -> anyhow::Result<()> {
    let locks = leasehold::connect("memory:").await?;
    assert!(send_bill(&locks, "many", 1).await.is_err_and(|error| error.is::<std::num::ParseIntError>()));
    assert_eq!(send_bill(&locks, "17", 1).await?, 18);
    Ok(())
}

#[tokio::test]
async fn key_is_acquired_and_released() -> leasehold::Result<()> {
    let locks = leasehold::connect("memory:").await?;
    let change_settings = async |tenant| {
        assert!(locks.mutex(format!("lock:tenant:{tenant}:settings")).try_lock().await?.is_none());
        Ok(())
    };
    acquire_and_release(locks.clone(), 7, change_settings).await
}

async fn acquire_and_release(
    locks: leasehold::Locks,
    tenant: u32,
    change_settings: impl AsyncFn(u32) -> leasehold::Result<()>,
) -> leasehold::Result<()> {
    use leasehold::keyed::{KeyedLocks, KeyedMutex, with_key};

    let keyed: Arc<dyn KeyedMutex> = Arc::new(KeyedLocks::new(&locks));
    let key = format!("lock:tenant:{tenant}:settings");
    // Holds the key for up to 60 s, and fails with Busy after waiting for about 5 s.
    with_key(&keyed, key, async |_token| change_settings(tenant).await).await??;
    assert!(locks.mutex("lock:tenant:7:settings").try_lock().await?.is_some());
    Ok(())
}
