//! Stores that panic, hang, grant short leases or lose replies.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use leasehold::admin::Query;
use leasehold::store::{Acquired, Claim, Held, Name, Renewal, Store};
use leasehold::stores::memory::{Fault, MemoryStore, Verb};
use leasehold::testing::World;
use leasehold::{ErrorKind, Locks, Loss, NoneIfBusy, Released, Result, Status, clock};
use tokio::sync::Semaphore;

use crate::common::{assert_renewed_for, holder_of, in_time, inject_panic, locks_over, memory, ms, view_of};
use crate::support::hooked::{Hooked, Hooks};

/// A store that panics, hangs or requests revalidation endlessly, on demand.
#[derive(Debug, Default)]
struct Faulty {
    inner: MemoryStore,
    panic_in_renew: AtomicBool,
    panic_in_release: AtomicBool,
    panic_in_revalidation: AtomicBool,
    panic_in_renewal_group: AtomicBool,
    silent: AtomicBool,
    revalidate_endlessly: AtomicBool,
    renewals: AtomicUsize,
    /// If set, each renewal consumes a permit.
    gate: Option<Semaphore>,
}
#[async_trait::async_trait]
impl Hooks for Faulty {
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
        if self.panic_in_renew.swap(false, Ordering::SeqCst) {
            inject_panic();
        }
        self.inner.renew(held).await
    }
    async fn release(&self, held: &Held) -> Result<Released> {
        if self.panic_in_release.swap(false, Ordering::SeqCst) {
            inject_panic();
        }
        self.inner.release(held).await
    }
    fn renewal_group(&self, _: &Name) -> u64 {
        if self.panic_in_renewal_group.swap(false, Ordering::SeqCst) {
            inject_panic();
        }
        0
    }
    async fn revalidation_needed(&self) {
        clock::sleep(ms(50)).await;
        if self.panic_in_revalidation.swap(false, Ordering::SeqCst) {
            inject_panic();
        }
        let pause = if self.revalidate_endlessly.load(Ordering::SeqCst) { ms(1) } else { ms(3_600_000) };
        clock::sleep(pause).await;
    }
}

#[tokio::test]
async fn panic_in_renew_fails_only_that_renewal() {
    let store = Arc::new(Hooked(Faulty { gate: Some(Semaphore::new(0)), ..Faulty::default() }));
    let gate = store.gate.as_ref().unwrap();
    let locks = Locks::over(store.clone()).unwrap();
    let guard = locks.mutex("a").ttl(ms(5000)).lock().await.unwrap();
    store.panic_in_renew.store(true, Ordering::SeqCst);
    // The gate holds back the retry until the status has been checked.
    let changed = guard.changed();
    gate.add_permits(1);
    changed.await;
    assert_eq!(guard.status(), Status::Unsure, "after the failed renewal");
    gate.add_permits(1000);
    while guard.status() == Status::Unsure {
        guard.changed().await;
    }
    assert_eq!(guard.status(), Status::Held, "renewed again");
    let released = in_time("the unlock", guard.unlock()).await;
    assert_eq!(released.unwrap(), Released::Released);
}

#[tokio::test]
async fn error_of_an_extension_names_the_panic_of_the_store() {
    let store = Arc::new(Hooked(Faulty::default()));
    let locks = Locks::over(store.clone()).unwrap();
    let guard = locks.mutex("a").ttl(ms(3_600_000)).lock().await.unwrap();
    store.panic_in_renew.store(true, Ordering::SeqCst);
    let error = guard.extend(ms(3_600_000)).await.unwrap_err();
    assert!(error.kind() == ErrorKind::Unknown && error.to_string().contains("panicked"), "{error}");
    guard.extend(ms(3_600_000)).await.unwrap();
}

#[tokio::test]
async fn keeper_survives_a_store_that_panics_on_its_thread() {
    let store = Arc::new(Hooked(Faulty::default()));
    store.panic_in_revalidation.store(true, Ordering::SeqCst);
    store.panic_in_renewal_group.store(true, Ordering::SeqCst);
    let locks = Locks::over(store.clone()).unwrap();
    let guard = locks.mutex("a").ttl(ms(2000)).lock().await.unwrap();
    assert_renewed_for(&guard, ms(4000)).await;
    let faults = [&store.panic_in_revalidation, &store.panic_in_renewal_group];
    assert!(faults.iter().all(|fault| !fault.load(Ordering::SeqCst)), "the store never panicked");
    drop(guard);
    in_time("close", locks.close()).await;
}

#[tokio::test]
async fn endless_revalidation_requests_are_rate_limited() {
    let store = Arc::new(Hooked(Faulty::default()));
    store.revalidate_endlessly.store(true, Ordering::SeqCst);
    let locks = Locks::over(store.clone()).unwrap();
    let start = clock::now();
    let guard = locks.mutex("a").ttl(ms(600_000)).lock().await.unwrap();
    // The regular schedule accounts for only one of these renewals; its next is due after a minute.
    while store.renewals.load(Ordering::SeqCst) < 8 {
        guard.changed().await;
        assert_eq!(guard.status(), Status::Held);
    }
    let took = clock::now().since(start);
    assert!(took > ms(1_500), "renewed eight times in {took:?}");
}

#[tokio::test]
async fn panic_in_release_does_not_hang_close() {
    let (store, locks) = locks_over(Hooked(Faulty::default()));
    let guard = locks.mutex("a").ttl(ms(5000)).lock().await.unwrap();
    store.panic_in_release.store(true, Ordering::SeqCst);
    drop(guard);
    in_time("close", locks.close()).await;
}

#[tokio::test]
async fn lease_far_shorter_than_requested_is_renewed_in_time() {
    let world = World::new();
    world.store().grant_at_most(ms(1000));
    let guard = world.locks().mutex("a").lock().await.unwrap();
    world.advance(ms(2500)).await;
    assert_ne!(guard.status(), Status::Lost);
}

#[tokio::test]
async fn store_frees_a_lock_whose_max_hold_is_shorter_than_its_ttl() {
    let (store, locks) = memory();
    let guard = locks.mutex("a").max_hold(ms(500)).lock().await.unwrap();
    assert_eq!(guard.lost().await, Loss::MaxHold);
    clock::sleep(ms(500)).await;
    assert_eq!(holder_of(&*store, "a").await, None, "freed although the guard is alive");
}

#[tokio::test]
async fn release_is_retried_while_an_unanswered_renewal_may_be_in_effect() {
    let world = World::new();
    let (store, locks) = (world.store(), world.locks());
    let guard = locks.mutex("a").ttl(ms(6000)).lock().await.unwrap();
    // The store extends the lease, but the holder never gets a reply.
    store.inject(Verb::Renew, std::iter::repeat_n(Fault::LoseReply, 1000));
    assert_eq!(world.until(guard.lost()).await, Loss::Expired);
    assert!(holder_of(store, "a").await.is_some());
    // The store stays unreachable.
    store.inject(Verb::Release, std::iter::repeat_n(Fault::Refuse, 1000));
    drop(guard);
    world.advance(ms(2500)).await;
    let left = view_of(store, "a").await.holder.unwrap().remaining.unwrap();
    assert!(left > ms(1500), "{left:?}");
    let before = store.calls(Verb::Release);
    world.advance(ms(1200)).await;
    assert!(store.calls(Verb::Release) > before, "retries stopped {left:?} before expiry");
}

#[tokio::test]
async fn unresponsive_store_is_not_reported_as_busy() {
    let (store, locks) = locks_over(Hooked(Faulty::default()));
    store.silent.store(true, Ordering::SeqCst);
    let error = locks
        .mutex("a")
        .lock_for(ms(100))
        .await
        .none_if_busy()
        .expect_err("the store never reported a holder");
    assert_eq!(error.kind(), ErrorKind::Unknown);
}

#[tokio::test]
async fn listing_accepts_any_limit() {
    let (_store, locks) = memory();
    let _guard = locks.mutex("a").lock().await.unwrap();
    let query = Query::Prefix { prefix: vec![], after: None, limit: usize::MAX };
    assert_eq!(locks.inspect(&query).await.unwrap().items.len(), 1);
}

#[tokio::test]
async fn release_is_retried_while_an_unanswered_extension_may_be_in_effect() {
    let world = World::new();
    let locks = world.locks();
    let guard = locks.mutex("a").lock().await.unwrap();
    world.store().inject(Verb::Renew, [Fault::LoseReply]);
    assert_eq!(guard.extend(ms(600_000)).await.unwrap_err().kind(), ErrorKind::Unknown);
    // The outage outlasts the last confirmed lease.
    world.unavailable(true);
    assert!(guard.unlock().await.is_err());
    world.advance(ms(60_000)).await;
    world.unavailable(false);
    world.advance(ms(2_000)).await;
    assert!(
        world.locks().mutex("a").try_lock().await.none_if_busy().unwrap().is_some(),
        "free long before it expires"
    );
}
