//! The Rust client of the scenario `features`. Each feature is written twice: async and blocking.

use std::time::{Duration, Instant};

use leasehold::admin::Query;
use leasehold::once::Schedule;
use leasehold::store::Name;
use leasehold::{Error, Guard, Locks, Result, blocking};
use serde_json::Value;
use tokio::runtime::Runtime;

use crate::cycles::Round;

/// As in `leasehold ls`.
const PAGE: usize = 2500;

pub(crate) fn serve(url: &str) {
    let runtime = Runtime::new().unwrap();
    let locks = runtime.block_on(leasehold::connect(url)).unwrap();
    let (blocking, mut kept) = (blocking::connect(url).unwrap(), Vec::new());
    crate::reply_to_requests(|request| match *request {
        ["populate", feature, size] => {
            let size = size.parse().unwrap();
            kept.extend(
                (0..size).filter_map(|at| runtime.block_on(populate(&locks, feature, at, size)).unwrap()),
            );
            Value::Null
        }
        ["time", "blocking", feature, size, span] => {
            let (size, round, mut times) = (size.parse().unwrap(), Round::start(&[span]), Vec::new());
            loop {
                let began = Instant::now();
                use_blocking(&blocking, feature, size).unwrap();
                if round.record(&mut times, began) {
                    return round.summary(times);
                }
            }
        }
        ["time", "async", feature, size, span] => {
            let task = time(locks.clone(), feature.to_owned(), size.parse().unwrap(), Round::start(&[span]));
            runtime.block_on(runtime.spawn(task)).unwrap()
        }
        _ => panic!("unknown request {request:?}"),
    });
}

/// Adds one of the `size` holders or jobs beside which a feature is timed.
async fn populate(locks: &Locks, feature: &str, at: u32, size: u32) -> Result<Option<Guard>> {
    Ok(Some(match feature {
        "mutex" => locks.mutex(format!("other/{at}")).lock().await?,
        "semaphore" => locks.semaphore(feature, size + 1).acquire().await?,
        "read" => locks.rw_lock(feature).read().await?,
        "job" => return run_job(locks, at).await.map(|()| None),
        _ => panic!("cannot populate {feature}"),
    }))
}

async fn time(locks: Locks, feature: String, size: u32, round: Round) -> Value {
    let mut times = Vec::new();
    loop {
        let began = Instant::now();
        Box::pin(use_async(&locks, &feature, size)).await.unwrap();
        if round.record(&mut times, began) {
            return round.summary(times);
        }
    }
}

fn new_slot() -> Result<Schedule> {
    Schedule::every(Duration::from_secs(3600))?.slot(&fastrand::u64(..).to_string())
}

fn set(size: u32) -> impl Iterator<Item = String> {
    (0..size).map(|at| format!("set/{at}"))
}

fn page(after: Option<Name>) -> Query {
    Query::Prefix { prefix: Vec::new(), after, limit: PAGE }
}

async fn run_job(locks: &Locks, number: u32) -> Result<()> {
    let outcome =
        locks.mutex(format!("job/{number}")).run_once(&new_slot()?, async |_| Ok::<_, Error>(())).await?;
    assert!(outcome.into_result()?.is_some());
    Ok(())
}

async fn use_async(locks: &Locks, feature: &str, size: u32) -> Result<()> {
    let guard = match feature {
        "mutex" => locks.mutex(feature).lock().await?,
        "semaphore" => locks.semaphore(feature, size + 1).acquire().await?,
        "read" => locks.rw_lock(feature).read().await?,
        "election" => locks.election(feature).campaign().await?,
        "set" => {
            return locks
                .all(set(size))
                .lock()
                .await?
                .unlock()
                .await
                .into_iter()
                .try_for_each(|it| it.1.map(drop));
        }
        "job" => return run_job(locks, 0).await,
        "jobs" => return locks.jobs().await.map(|list| assert_eq!(list.jobs.len(), size as usize)),
        "ls" => {
            let mut next = locks.inspect(&page(None)).await?.next;
            while next.is_some() {
                next = locks.inspect(&page(next)).await?.next;
            }
            return Ok(());
        }
        _ => panic!("no feature {feature}"),
    };
    guard.unlock().await.map(drop)
}

fn use_blocking(locks: &blocking::Locks, feature: &str, size: u32) -> Result<()> {
    let guard = match feature {
        "mutex" => locks.mutex(feature).lock()?,
        "semaphore" => locks.semaphore(feature, size + 1).acquire()?,
        "read" => locks.rw_lock(feature).read()?,
        "election" => locks.election(feature).campaign()?,
        "set" => return locks.all(set(size)).lock()?.unlock().into_iter().try_for_each(|it| it.1.map(drop)),
        "job" => {
            let outcome = locks.mutex("job/0").run_once(&new_slot()?, |_| Ok::<_, Error>(()))?;
            return outcome.into_result().map(|ran| assert!(ran.is_some()));
        }
        "jobs" => return locks.jobs().map(|list| assert_eq!(list.jobs.len(), size as usize)),
        "ls" => {
            let mut next = locks.inspect(&page(None))?.next;
            while next.is_some() {
                next = locks.inspect(&page(next))?.next;
            }
            return Ok(());
        }
        _ => panic!("no feature {feature}"),
    };
    guard.unlock().map(drop)
}
