//! What follows a drop or a cancellation sees that release, and a late poll is not the store's fault.

use std::sync::Arc;

use futures_util::FutureExt;
use leasehold::keyed::KeyedLocks;
use leasehold::store::{Acquired, Claim, Held, Store, Withdrawal};
use leasehold::stores::memory::{Fault, MemoryStore, Verb};
use leasehold::testing::World;
use leasehold::{ErrorKind, Fairness, Locks, NoneIfBusy, Released, Result, Retry, blocking, clock};
use tokio::sync::Semaphore;

use crate::common::{in_time, locks_over, memory, ms, secs, started};
use crate::support::hooked::{Hooked, Hooks};

/// A store whose releases each wait for a permit.
#[derive(Debug)]
struct SlowReleases(MemoryStore, Semaphore);

#[async_trait::async_trait]
impl Hooks for SlowReleases {
    fn inner(&self) -> &dyn Store {
        &self.0
    }
    async fn release(&self, held: &Held) -> Result<Released> {
        self.1.acquire().await.unwrap().forget();
        self.0.release(held).await
    }
    async fn withdraw(&self, held: &Held) -> Result<Withdrawal> {
        self.1.acquire().await.unwrap().forget();
        self.0.withdraw(held).await
    }
}

fn slow_releases() -> (Arc<Hooked<SlowReleases>>, Locks) {
    locks_over(Hooked(SlowReleases(MemoryStore::new(), Semaphore::new(0))))
}

/// Begins `call` while the release of a dropped guard of `a` is on its way.
async fn after_a_drop<T>(call: impl AsyncFnOnce(&Locks) -> Result<T>) -> T {
    let (store, locks) = slow_releases();
    drop(locks.mutex("a").lock().await.unwrap());
    let call = started(call(&locks));
    store.1.add_permits(100);
    in_time("the call", call).await.unwrap()
}

#[tokio::test]
async fn every_kind_of_call_sees_the_release_of_a_dropped_guard() {
    assert!(after_a_drop(async |locks| locks.mutex("a").try_lock().await.none_if_busy()).await.is_some());
    assert!(after_a_drop(async |locks| locks.rw_lock("a").try_read().await.none_if_busy()).await.is_some());
    assert!(
        after_a_drop(async |locks| locks.semaphore("a", 2).try_acquire().await.none_if_busy())
            .await
            .is_some()
    );
    assert!(
        after_a_drop(async |locks| locks.all(["a", "b"]).try_lock().await.none_if_busy()).await.is_some()
    );
    assert!(after_a_drop(async |locks| locks.election("a").leader().await).await.is_none());
    drop(after_a_drop(async |locks| locks.mutex("a").retry(Retry::never()).lock().await).await);
    drop(after_a_drop(async |locks| locks.mutex("a").max_queue(0).lock().await).await);
    after_a_drop(async |locks| KeyedLocks::new(locks).tries(1, ms(1)).acquire("a").await).await;
}

#[test]
fn lock_is_never_busy_after_its_guard_is_dropped() {
    let mutex = blocking::connect("memory:").unwrap().mutex("a");
    for round in 0..10_000 {
        assert!(mutex.try_lock().none_if_busy().unwrap().is_some(), "round {round}");
    }
}

#[tokio::test]
async fn slow_release_is_an_outage_at_the_deadline_and_delays_no_other_lock() {
    let (store, locks) = slow_releases();
    let _other = locks.mutex("b").lock().await.unwrap();
    drop(locks.mutex("a").lock().await.unwrap());
    assert!(in_time("another lock", locks.mutex("b").try_lock()).await.none_if_busy().unwrap().is_none());
    let error = in_time("the deadline", locks.mutex("a").lock_for(ms(20))).await.none_if_busy().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unknown, "{error}");
    store.1.add_permits(100);
}

#[tokio::test]
async fn failing_release_is_an_outage_and_not_a_busy_lock() {
    let (store, locks) = memory();
    store.inject(Verb::Release, std::iter::repeat_n(Fault::Refuse, 1_000));
    drop(locks.mutex("a").lock().await.unwrap());
    let error = in_time("the try", locks.mutex("a").try_lock()).await.none_if_busy().unwrap_err();
    assert!(
        error.kind() == ErrorKind::Unavailable && error.to_string().contains("earlier release"),
        "{error}"
    );
}

/// A store whose claims take two steps, like one that opens a session first.
#[derive(Debug)]
struct TwoSteps(MemoryStore);

#[async_trait::async_trait]
impl Hooks for TwoSteps {
    fn inner(&self) -> &dyn Store {
        &self.0
    }
    async fn acquire(&self, claim: &Claim) -> Result<Acquired> {
        let mut steps = 0..2;
        std::future::poll_fn(|cx| {
            cx.waker().wake_by_ref();
            steps.next().map_or(std::task::Poll::Ready(()), |_| std::task::Poll::Pending)
        })
        .await;
        self.0.acquire(claim).await
    }
}

#[tokio::test]
async fn free_lock_is_granted_to_a_caller_that_polls_after_its_deadline() {
    let mutex = locks_over(Hooked(TwoSteps(MemoryStore::new()))).1.mutex("a");
    let call = started(mutex.lock_for(secs(2)).map(NoneIfBusy::none_if_busy));
    clock::sleep(secs(2)).await;
    assert!(call.await.unwrap().is_some());
}

#[tokio::test]
async fn set_and_local_waiter_get_locks_that_were_released_within_their_limit() {
    let locks = locks_over(Hooked(TwoSteps(MemoryStore::new()))).1;
    let local = locks.mutex("c").fairness(Fairness::LocalFirst { max: 1 });
    let (guard, turn) = (locks.mutex("a").lock().await.unwrap(), started(local.lock()));
    let (set, local) = (
        started(locks.all(["a", "b"]).lock_for(secs(2)).map(NoneIfBusy::none_if_busy)),
        started(local.lock_for(secs(2)).map(NoneIfBusy::none_if_busy)),
    );
    drop((guard, turn));
    clock::sleep(secs(2)).await;
    assert_eq!((set.await.unwrap().is_some(), local.await.unwrap().is_some()), (true, true));
}

#[tokio::test]
async fn wait_ends_if_a_world_is_advanced_past_its_limit_before_the_next_poll() {
    let world = World::new();
    let _guard = world.locks().mutex("a").lock().await.unwrap();
    let call = started(world.locks().mutex("a").lock_for(secs(60)).map(NoneIfBusy::none_if_busy));
    world.advance(secs(61)).await;
    assert!(in_time("the call", call).await.unwrap().is_none());
}

#[tokio::test]
async fn waiter_outlasts_the_retries_of_an_earlier_release() {
    let (store, locks) = memory();
    store.inject(Verb::Release, [Fault::Refuse; 4]);
    drop(locks.mutex("a").lock().await.unwrap());
    assert!(locks.mutex("a").lock_for(secs(20)).await.none_if_busy().unwrap().is_some());
}

/// A store whose claims each wait for a permit.
#[derive(Debug)]
struct SlowClaims(MemoryStore, Semaphore);

#[async_trait::async_trait]
impl Hooks for SlowClaims {
    fn inner(&self) -> &dyn Store {
        &self.0
    }
    async fn acquire(&self, claim: &Claim) -> Result<Acquired> {
        self.1.acquire().await.unwrap().forget();
        self.0.acquire(claim).await
    }
}

#[tokio::test]
async fn claim_that_runs_out_of_time_behind_another_is_busy_only_if_the_store_answered_that() {
    let (store, locks) = locks_over(Hooked(SlowClaims(MemoryStore::new(), Semaphore::new(0))));
    let mutex = locks.mutex("a");
    let (first, second) =
        (started(mutex.lock()), started(mutex.lock_for(secs(2)).map(NoneIfBusy::none_if_busy)));
    store.1.add_permits(1);
    let _guard = first.await.unwrap();
    assert!(second.await.unwrap().is_none());

    let _unanswered = started(locks.mutex("b").lock());
    assert_eq!(
        locks.mutex("b").lock_for(ms(20)).await.none_if_busy().unwrap_err().kind(),
        ErrorKind::Unknown
    );
}
