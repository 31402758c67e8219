//! A limit counts once for the whole call: for every way of waiting and every kind of limit, with and without an outage.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{join, join_all};
use leasehold::clock::sleep;
use leasehold::keyed::KeyedLocks;
use leasehold::{ErrorKind, Fairness, LockOptions, Locks, Mode, Mutex, NoneIfBusy, Result, Retry};
use leasehold_sim::machine::elapsed;
use leasehold_sim::network;
use leasehold_sim::random::{ms, secs};

use crate::outage_table::{behind_holder, kind, servers};

const LIMIT: Duration = secs(5);
const DELAYS: u32 = 20;
const DELAY: Duration = ms(250);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Way {
    Mutex,
    Reader,
    Permit,
    Set,
    Keyed,
    FirstInLocalQueue,
    /// Behind a task of its process, which gives up after this time.
    SecondInLocalQueue(Duration),
}

const WAYS: [Way; 9] = [
    Way::Mutex,
    Way::Reader,
    Way::Permit,
    Way::Set,
    Way::Keyed,
    Way::FirstInLocalQueue,
    Way::SecondInLocalQueue(secs(3)),
    Way::SecondInLocalQueue(ms(4990)),
    Way::SecondInLocalQueue(secs(9)),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Limit {
    Time,
    Policy,
    TimeBeforePolicy,
    PolicyBeforeTime,
}

const LIMITS: [Limit; 4] = [Limit::Time, Limit::Policy, Limit::TimeBeforePolicy, Limit::PolicyBeforeTime];

impl Limit {
    fn options(self) -> LockOptions {
        let with_policy = |delays| LockOptions::new().retry(Retry::constant(DELAY).at_most(delays as usize));
        match self {
            Self::Time => LockOptions::new().max_wait(LIMIT),
            Self::Policy => with_policy(DELAYS),
            Self::TimeBeforePolicy => with_policy(DELAYS * 3).max_wait(LIMIT),
            Self::PolicyBeforeTime => with_policy(DELAYS).max_wait(LIMIT * 3),
        }
    }
}

fn local_first(mutex: Mutex) -> Mutex {
    mutex.fairness(Fairness::LocalFirst { max: 3 })
}

/// Waits for the lock `a`, which stays held. Returns the result and how long the call took.
async fn wait(way: Way, limit: Limit, waits_for_store: bool, locks: &Locks) -> (Result<()>, Duration) {
    let options = limit.options().wait_for_store(waits_for_store);
    let mutex = locks.mutex("a").options(options.clone());
    let first = async {
        if let Way::SecondInLocalQueue(after) = way {
            let first = local_first(locks.mutex("a")).wait_for_store(waits_for_store);
            first.max_wait(after).lock().await.unwrap_err();
        }
    };
    let call = async {
        let began = elapsed();
        let result = match way {
            Way::Mutex => mutex.lock().await.map(drop),
            Way::Reader => mutex.mode(Mode::Shared).lock().await.map(drop),
            Way::Permit => locks.semaphore("a", 2).options(options).acquire().await.map(drop),
            Way::Set => locks.all(["a", "b"]).options(options).lock().await.map(drop),
            Way::Keyed => {
                let keys = KeyedLocks::new(locks).tries(DELAYS + 1, DELAY).wait_for_store(waits_for_store);
                keys.acquire("a").await.map(drop)
            }
            Way::FirstInLocalQueue | Way::SecondInLocalQueue(_) => local_first(mutex).lock().await.map(drop),
        };
        (result, elapsed().saturating_sub(began))
    };
    join(first, call).await.1
}

fn every_wait_ends_at_its_limit(has_outage: bool) {
    for way in WAYS {
        // The keyed adapter has only a number of tries.
        for limit in LIMITS.into_iter().filter(|limit| way != Way::Keyed || *limit == Limit::Policy) {
            for waits_for_store in [false, true] {
                behind_holder(kind("redis"), async move |process| {
                    let waiting = process
                        .run(async move |it| Box::pin(wait(way, limit, waits_for_store, &it.locks)).await);
                    sleep(secs(1)).await;
                    if has_outage {
                        network::take_down(servers()[0], secs(100));
                    }
                    let (result, took) = waiting.await;
                    let error = result.unwrap_err();
                    let case =
                        format!("{way:?}, {limit:?}, wait_for_store={waits_for_store}: {took:?}, {error}");
                    let expected = if has_outage { ErrorKind::Unavailable } else { ErrorKind::Busy };
                    assert_eq!(error.kind(), expected, "{case}");
                    // A policy does not interrupt its last delay or attempt.
                    assert!((LIMIT..LIMIT + 2 * DELAY).contains(&took), "{case}");
                });
            }
        }
    }
}

#[test]
fn every_wait_is_busy_at_its_limit() {
    every_wait_ends_at_its_limit(false);
}

#[test]
fn every_wait_fails_at_its_limit_in_an_outage() {
    every_wait_ends_at_its_limit(true);
}

#[test]
fn local_waiter_whose_turn_comes_in_an_outage_reports_it_and_outlasts_it() {
    behind_holder(kind("redis"), async |process| {
        let reports = Arc::new(AtomicUsize::new(0));
        let counted = reports.clone();
        let waiting = process.run(async move |it| {
            let mutex = local_first(it.locks.mutex("a"));
            let second = mutex.clone().on_outage(move |_| _ = counted.fetch_add(1, Ordering::Relaxed));
            join(mutex.lock_for(secs(2)).map(NoneIfBusy::none_if_busy), second.lock()).await.1.map(drop)
        });
        sleep(secs(1)).await;
        network::take_down(servers()[0], secs(20));
        sleep(secs(3)).await;
        assert_eq!(reports.load(Ordering::Relaxed), 1);
        waiting.await.unwrap();
    });
}

#[test]
fn local_waiter_whose_turn_comes_at_the_end_of_its_policy_gets_one_attempt() {
    behind_holder(kind("redis"), async |process| {
        network::set_distance(process.machine, servers()[0], ms(20));
        let options = Limit::Policy.options().fairness(Fairness::LocalFirst { max: 1 });
        let mutex = process.locks.mutex("b").options(options);
        // The second holder has used up the claim's one hand-off, so the third must ask the store.
        let first = mutex.lock().await.unwrap();
        let (second, ()) = join(mutex.lock(), async { drop(first) }).await;
        let leave = async {
            sleep(LIMIT.saturating_sub(ms(1))).await;
            drop(second);
        };
        let began = elapsed();
        let _third = join(mutex.lock(), leave).await.0.unwrap();
        assert!(elapsed() > began + LIMIT);
    });
}

#[test]
fn lack_of_replicas_fails_only_the_local_waiter_whose_grant_it_concerns() {
    behind_holder(kind("redis"), async |process| {
        let mutex = local_first(process.locks.mutex("b")).require_replicas(1, DELAY);
        let began = elapsed();
        let call = async || {
            assert_eq!(mutex.lock().await.unwrap_err().kind(), ErrorKind::Unavailable);
            elapsed().saturating_sub(began).as_millis() / DELAY.as_millis()
        };
        assert_eq!(join_all([call(), call(), call()]).await, [1, 2, 3]);
    });
}
