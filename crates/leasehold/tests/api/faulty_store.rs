//! A store that panics, falls silent, grants little or loses answers: what that may cost, and what it may not.

#![allow(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    reason = "a test may panic, and measures with its own clock"
)]

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use leasehold::store::Store;
use leasehold::stores::memory::{Fault, MemoryStore, Verb};
use leasehold::testing::World;
use leasehold::{
    Acquired, Claim, ErrorKind, Held, Holder, Locks, Loss, Name, Query, Released, Renewal, Result, Status,
    clock,
};
use tokio::sync::Semaphore;

use crate::support::hooked::{Hooked, Hooks};

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}
fn memory() -> (Arc<MemoryStore>, Locks) {
    let store = Arc::new(MemoryStore::new());
    let locks = Locks::over(store.clone()).unwrap();
    (store, locks)
}
async fn holder(store: &dyn Store, name: &str) -> Option<Holder> {
    let query = Query::One(Name::new(name).unwrap());
    store.inspect(&query).await.unwrap().items.remove(0).holder
}

/// A store that panics, never answers, or is disturbed without end, when told to.
#[derive(Debug, Default)]
struct Bad {
    inner: MemoryStore,
    panic_in_renew: AtomicBool,
    panic_in_release: AtomicBool,
    panic_when_disturbed: AtomicBool,
    panic_in_company: AtomicBool,
    silent: AtomicBool,
    restless: AtomicBool,
    renewals: AtomicUsize,
    /// If there is one, each renewal takes a permit.
    gate: Option<Semaphore>,
}
#[async_trait::async_trait]
impl Hooks for Bad {
    fn inner(&self) -> &dyn Store {
        &self.inner
    }
    async fn acquire(&self, claim: &Claim) -> Result<Acquired> {
        if self.silent.load(Ordering::SeqCst) {
            std::future::pending::<()>().await;
        }
        self.inner.acquire(claim).await
    }
    async fn renew(&self, held: &[Held]) -> Vec<Result<Renewal>> {
        self.renewals.fetch_add(1, Ordering::SeqCst);
        if let Some(gate) = &self.gate {
            gate.acquire().await.unwrap().forget();
        }
        assert!(!self.panic_in_renew.swap(false, Ordering::SeqCst), "a fault of the store");
        self.inner.renew(held).await
    }
    async fn release(&self, held: &Held) -> Result<Released> {
        assert!(!self.panic_in_release.swap(false, Ordering::SeqCst), "a fault of the store");
        self.inner.release(held).await
    }
    fn renewal_group(&self, _: &Name) -> u64 {
        assert!(!self.panic_in_company.swap(false, Ordering::SeqCst), "a fault of the store");
        0
    }
    async fn revalidation_needed(&self) {
        clock::sleep(ms(50)).await;
        assert!(!self.panic_when_disturbed.swap(false, Ordering::SeqCst), "a fault of the store");
        let pause = if self.restless.load(Ordering::SeqCst) { ms(1) } else { ms(3_600_000) };
        clock::sleep(pause).await;
    }
}

#[tokio::test]
async fn a_store_that_panics_while_renewing_costs_one_renewal_and_no_unlock() {
    let store = Arc::new(Hooked(Bad { gate: Some(Semaphore::new(0)), ..Bad::default() }));
    let gate = store.gate.as_ref().unwrap();
    let locks = Locks::over(store.clone()).unwrap();
    let guard = locks.mutex("a").ttl(ms(5000)).lock().await.unwrap();
    store.panic_in_renew.store(true, Ordering::SeqCst);
    // The next try comes soon, and is not answered before this was seen.
    let changed = guard.changed();
    gate.add_permits(1);
    changed.await;
    assert_eq!(guard.status(), Status::Unsure, "told of the renewal that failed");
    gate.add_permits(1000);
    while guard.status() == Status::Unsure {
        guard.changed().await;
    }
    assert_eq!(guard.status(), Status::Held, "renewed again");
    let released =
        clock::timeout_at(clock::now().plus(ms(20_000)), guard.unlock()).await.expect("does not hang");
    assert_eq!(released.unwrap(), Released::Released);
}

#[tokio::test]
async fn a_store_that_panics_on_the_keepers_thread_ends_no_keeper() {
    let store = Arc::new(Hooked(Bad::default()));
    store.panic_when_disturbed.store(true, Ordering::SeqCst);
    store.panic_in_company.store(true, Ordering::SeqCst);
    let locks = Locks::over(store.clone()).unwrap();
    let guard = locks.mutex("a").ttl(ms(2000)).lock().await.unwrap();
    let until = guard.valid_until().plus(ms(4000));
    while guard.valid_until() < until && guard.status() != Status::Lost {
        guard.changed().await;
    }
    assert_eq!(guard.status(), Status::Held, "renewed as ever");
    let faults = [&store.panic_when_disturbed, &store.panic_in_company];
    assert!(faults.iter().all(|fault| !fault.load(Ordering::SeqCst)), "it did panic");
    drop(guard);
    clock::timeout_at(clock::now().plus(ms(20_000)), locks.close()).await.expect("does not hang");
}

#[tokio::test]
async fn a_store_that_is_disturbed_without_end_makes_no_storm_of_renewals() {
    let store = Arc::new(Hooked(Bad::default()));
    store.restless.store(true, Ordering::SeqCst);
    let locks = Locks::over(store.clone()).unwrap();
    let began = clock::now();
    let guard = locks.mutex("a").ttl(ms(600_000)).lock().await.unwrap();
    // Of its own it is renewed once in this time, and then after a minute.
    while store.renewals.load(Ordering::SeqCst) < 8 {
        guard.changed().await;
        assert_eq!(guard.status(), Status::Held);
    }
    let took = clock::now().since(began);
    assert!(took > ms(1_500), "renewed eight times in {took:?}");
}

#[tokio::test]
async fn a_store_that_panics_while_releasing_does_not_hang_close() {
    let store = Arc::new(Hooked(Bad::default()));
    let locks = Locks::over(store.clone()).unwrap();
    let guard = locks.mutex("a").ttl(ms(5000)).lock().await.unwrap();
    store.panic_in_release.store(true, Ordering::SeqCst);
    drop(guard);
    clock::timeout_at(clock::now().plus(ms(20_000)), locks.close()).await.expect("does not hang");
}

#[tokio::test]
async fn a_store_that_grants_far_less_than_asked_is_renewed_in_time() {
    let world = World::new();
    world.store().grant_at_most(ms(1000));
    let guard = world.locks().mutex("a").lock().await.unwrap();
    world.advance(ms(2500)).await;
    assert_ne!(guard.status(), Status::Lost);
}

#[tokio::test]
async fn the_store_frees_a_lock_whose_maximum_hold_is_shorter_than_its_ttl() {
    let (store, locks) = memory();
    let guard = locks.mutex("a").max_hold(ms(500)).lock().await.unwrap();
    assert_eq!(guard.lost().await, Loss::MaxHold);
    clock::sleep(ms(500)).await;
    assert!(holder(&*store, "a").await.is_none(), "the store frees it, though the guard is not dropped");
}

#[tokio::test]
async fn a_release_is_tried_for_as_long_as_an_unanswered_renewal_may_have_extended_the_lease() {
    let world = World::new();
    let (store, locks) = (world.store(), world.locks());
    let guard = locks.mutex("a").ttl(ms(6000)).lock().await.unwrap();
    // The store extends; the holder does not hear of it until it gives up.
    store.inject(Verb::Renew, std::iter::repeat_n(Fault::LoseReply, 1000));
    assert_eq!(world.until(guard.lost()).await, Loss::Expired);
    assert!(holder(store, "a").await.is_some());
    // The link is down for two seconds more.
    store.inject(Verb::Release, std::iter::repeat_n(Fault::Refuse, 1000));
    drop(guard);
    world.advance(ms(2500)).await;
    let left = holder(store, "a").await.unwrap().remaining.unwrap();
    assert!(left > ms(1500), "{left:?}");
    let before = store.calls(Verb::Release);
    world.advance(ms(1200)).await;
    assert!(store.calls(Verb::Release) > before, "nobody tries any more, {left:?} before the lease ends");
}

#[tokio::test]
async fn a_store_that_never_answered_is_not_told_as_busy() {
    let store = Arc::new(Hooked(Bad::default()));
    let locks = Locks::over(store.clone()).unwrap();
    store.silent.store(true, Ordering::SeqCst);
    let error = locks.mutex("a").lock_for(ms(100)).await.expect_err("nobody said that somebody has it");
    assert_eq!(error.kind(), ErrorKind::Unknown);
}

#[tokio::test]
async fn a_listing_takes_any_limit() {
    let (_store, locks) = memory();
    let _guard = locks.mutex("a").lock().await.unwrap();
    let query = Query::Prefix { prefix: vec![], after: None, limit: usize::MAX };
    assert_eq!(locks.inspect(&query).await.unwrap().items.len(), 1);
}

#[tokio::test]
async fn a_release_is_tried_for_as_long_as_an_unanswered_extension_may_have_extended_the_lease() {
    let world = World::new();
    let locks = world.locks();
    let guard = locks.mutex("a").lock().await.unwrap();
    world.store().inject(Verb::Renew, [Fault::LoseReply]);
    assert_eq!(guard.extend(ms(600_000)).await.unwrap_err().kind(), ErrorKind::Unknown);
    // The outage outlasts what is known of the lease.
    world.unavailable(true);
    assert!(guard.unlock().await.is_err());
    world.advance(ms(60_000)).await;
    world.unavailable(false);
    world.advance(ms(2_000)).await;
    assert!(world.locks().mutex("a").try_lock().await.unwrap().is_some(), "nine minutes before its end");
}
