//! Mutex, guard and keeper over the memory store, including the faults that need no server.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use leasehold::store::Store;
use leasehold::stores::memory::{Fault, MemoryStore, Verb};
use leasehold::testing::World;
use leasehold::{ErrorKind, FencingToken, Locks, Loss, NoneIfBusy, Released, Retry, Status, clock};

use crate::common::{holder_of, locks_over, memory, ms, secs, spawn_lock, started, until, until_true};
use crate::gated::Gated;
use crate::support::hooked::{Hooked, Hooks};
use crate::support::yielding::{Yielding, drop_after};

async fn until_free(store: &MemoryStore, name: &str) {
    until("the lock is free", || async { holder_of(store, name).await.is_none() }).await;
}

#[tokio::test]
async fn lock_try_lock_lock_for_unlock() {
    let (_store, locks) = memory();
    let mutex = locks.mutex("a").label("why").metadata("k", "v");
    let start = clock::now();
    let guard = mutex.lock().await.unwrap();
    assert_eq!(guard.status(), Status::Held);
    assert!(guard.valid_until() > start.plus(secs(29)) && guard.remaining() < secs(30));
    assert!(mutex.try_lock().await.none_if_busy().unwrap().is_none());
    assert!(mutex.lock_for(ms(30)).await.none_if_busy().unwrap().is_none());
    assert_eq!(locks.show("a").await.unwrap().waiters, 0, "a waiter leaves the queue before returning");
    let busy = mutex.clone().retry(Retry::constant(ms(1)).at_most(3)).lock().await.unwrap_err();
    assert_eq!(busy.kind(), ErrorKind::Busy);
    assert!(busy.to_string().contains("\"why\""), "the holder is not named: {busy}");
    let first = guard.fencing_token();
    assert_eq!(guard.unlock().await.unwrap(), Released::Released);
    // The waiters that gave up have left the queue, so none of them gets the lock.
    let guard = mutex.try_lock().await.unwrap();
    assert!(guard.fencing_token() > first);
    let view = locks.show("a").await.unwrap();
    let record = view.holder.unwrap().record.unwrap();
    assert_eq!((record.label.as_deref(), record.metadata["k"].as_str()), (Some("why"), "v"));
    assert_eq!(record.pid, std::process::id());
}

#[tokio::test]
async fn invalid_input_is_rejected_before_any_io() {
    let (store, locks) = memory();
    for name in [String::new(), "leasehold:x".into(), "x".repeat(10 << 20)] {
        let error = locks.mutex(&name).lock().await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid);
        assert!(error.to_string().len() < 300);
        assert_eq!(locks.show(&name).await.unwrap_err().kind(), ErrorKind::Invalid);
    }
    for ttl in [Duration::ZERO, ms(1), Duration::MAX] {
        let error = locks.mutex("a").ttl(ttl).try_lock().await.none_if_busy().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid);
    }
    let error = locks.mutex("a").metadata("k", "v".repeat(5000)).lock().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Invalid);
    assert_eq!(store.calls(Verb::Acquire), 0);
    let year = locks.mutex("a").ttl(secs(365 * 24 * 3600)).lock().await.unwrap();
    assert!(year.remaining() > secs(300 * 24 * 3600));
    let bytes = locks.mutex(b"\xff\xfe\x00").lock().await.unwrap();
    assert_eq!(bytes.name().as_bytes(), b"\xff\xfe\x00");
    assert_eq!(bytes.extend(Duration::MAX).await.unwrap_err().kind(), ErrorKind::Invalid);
}

#[tokio::test]
async fn renewed_guard_stays_held_and_unrenewed_guard_expires() {
    let world = World::new();
    let (store, locks) = (world.store(), world.locks());
    let kept = locks.mutex("kept").ttl(ms(2_000)).lock().await.unwrap();
    let unrenewed = locks.mutex("alone").ttl(ms(2_000)).renew(false).lock().await.unwrap();
    let loss = world.until(unrenewed.lost()).await;
    assert_eq!(loss, Loss::Expired);
    assert_eq!(unrenewed.status(), Status::Lost);
    assert_eq!(unrenewed.remaining(), Duration::ZERO);
    world.advance(ms(100)).await;
    assert_eq!(holder_of(store, "alone").await, None);
    assert_eq!(kept.status(), Status::Held);
    assert_eq!(unrenewed.unlock().await.unwrap(), Released::NotHeld);
    assert_eq!(kept.unlock().await.unwrap(), Released::Released);
}

#[tokio::test]
async fn loss_is_reported_before_the_store_can_grant_again() {
    // Simulated time, because the store frees the lock only milliseconds after the loss is reported.
    let world = World::new();
    let (store, locks) = (world.store(), world.locks());
    for _ in 0..5 {
        let guard = locks.mutex("a").ttl(ms(300)).lock().await.unwrap();
        store.inject(Verb::Renew, std::iter::repeat_n(Fault::LoseRequest, 1000));
        world.until(guard.lost()).await;
        assert_eq!(holder_of(store, "a").await, Some(guard.claim_id()), "reported too late");
        drop(guard);
        world.settle().await;
        assert_eq!(holder_of(store, "a").await, None);
    }
}

#[tokio::test]
async fn guard_is_unsure_from_a_failed_renewal_until_the_next_succeeds() {
    let world = World::new();
    let guard = world.locks().mutex("a").ttl(ms(2_000)).lock().await.unwrap();
    world.store().inject(Verb::Renew, [Fault::LoseReply]);
    // Renewals are 200 ms apart; a failed one is retried after 25 ms.
    let mut seen = vec![guard.status()];
    for _ in 0..60 {
        world.advance(ms(10)).await;
        seen.push(guard.status());
    }
    seen.dedup();
    assert_eq!(seen, [Status::Held, Status::Unsure, Status::Held]);
    guard.unlock().await.unwrap();
}

#[tokio::test]
async fn removed_lock_is_reported_lost_at_the_next_renewal() {
    let world = World::new();
    let (store, locks) = (world.store(), world.locks());
    let guard = locks.mutex("a").ttl(ms(10_000)).lock().await.unwrap();
    let token = guard.fencing_token();
    store.forget_everything();
    assert_eq!(world.until(guard.lost()).await, Loss::Removed);
    assert!(world.now() < guard.valid_until(), "detected by renewal, not by expiry");
    let next = locks.mutex("a").lock().await.unwrap();
    assert!(next.fencing_token() > token);
    assert_eq!(guard.unlock().await.unwrap(), Released::HeldByOther);
    assert_eq!(next.unlock().await.unwrap(), Released::Released);
}

#[tokio::test]
async fn unrenewed_lock_gets_its_full_ttl_after_a_hand_off_despite_a_lost_request() {
    let world = World::new();
    let first = world.locks().mutex("a").lock().await.unwrap();
    let long = world.locks().mutex("a").ttl(ms(60_000)).renew(false);
    let waiting = tokio::spawn(async move { long.lock().await.unwrap() });
    world.settle().await;
    // The hand-off grants 30 s; the new holder immediately requests the rest.
    world.store().inject(Verb::Renew, [Fault::LoseRequest]);
    first.unlock().await.unwrap();
    let guard = world.until(waiting).await.unwrap();
    world.advance(ms(40_000)).await;
    assert_eq!(guard.status(), Status::Held, "{guard:?}");
    assert_eq!(holder_of(world.store(), "a").await, Some(guard.claim_id()));
    world.advance(ms(30_000)).await;
    assert_eq!((guard.status(), holder_of(world.store(), "a").await), (Status::Lost, None));
}

#[tokio::test]
async fn max_hold_ends_a_renewed_lock() {
    let world = World::new();
    let guard = world.locks().mutex("a").ttl(ms(200)).max_hold(ms(500)).lock().await.unwrap();
    let start = world.now();
    let loss = world.until(guard.lost()).await;
    let held = world.now().since(start);
    assert_eq!(loss, Loss::MaxHold, "after {held:?} {guard:?}");
    assert!(held >= ms(400) && held <= ms(500), "{held:?}");
    world.advance(ms(100)).await;
    assert_eq!(holder_of(world.store(), "a").await, None, "the store frees it");
}

#[tokio::test]
async fn extend_ttl_and_changed() {
    let world = World::new();
    let locks = world.locks();
    let guard = locks.mutex("a").ttl(ms(10_000)).renew(false).lock().await.unwrap();
    let changed = guard.changed();
    assert!(guard.ttl().await.unwrap() <= ms(10_000));
    let left = guard.extend(secs(60)).await.unwrap();
    changed.await;
    assert!(left > secs(58) && guard.remaining() > secs(58));
    assert!(guard.extend(ms(100)).await.unwrap() > secs(50), "never shortens");
    assert!(guard.ttl().await.unwrap() > secs(50));
}

#[tokio::test]
async fn leaked_lock_stays_until_its_ttl() {
    let world = World::new();
    let (store, locks) = (world.store(), world.locks());
    let guard = locks.mutex("a").ttl(ms(2_000)).lock().await.unwrap();
    let id = guard.claim_id();
    guard.leak().await.unwrap();
    drop(locks);
    assert_eq!(holder_of(store, "a").await, Some(id));
    let renewals = store.calls(Verb::Renew);
    world.advance(ms(2_100)).await;
    assert_eq!(holder_of(store, "a").await, None);
    assert_eq!(store.calls(Verb::Renew), renewals, "a leaked lock is not renewed");
}

/// Records whether the lock was still held when the work was dropped.
struct Work(Arc<AtomicBool>, World);

impl Drop for Work {
    fn drop(&mut self) {
        let held = pollster::block_on(holder_of(self.1.store(), "a")).is_some();
        self.0.store(held, Ordering::SeqCst);
    }
}

#[tokio::test]
async fn run_releases_after_the_work_and_stops_work_that_lost_its_lock() {
    // Simulated time, because the store frees the lock only milliseconds after the work is cancelled.
    let world = World::new();
    let mutex = world.locks().mutex("a").ttl(ms(300));
    assert!(mutex.run(async |held| held.fencing_token()).await.unwrap().get() > 0);
    assert_eq!(holder_of(world.store(), "a").await, None);

    let dropped_in_time = Arc::new(AtomicBool::new(false));
    world.store().inject(Verb::Renew, std::iter::repeat_n(Fault::LoseRequest, 1000));
    let work = Work(dropped_in_time.clone(), world.clone());
    let stopped = mutex.run(async move |_held| {
        let _work = work;
        std::future::pending::<()>().await;
    });
    let error = world.until(stopped).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Lost);
    assert!(dropped_in_time.load(Ordering::SeqCst));
}

#[tokio::test]
async fn result_computed_after_a_loss_is_an_error() {
    let (store, locks) = memory();
    let error = locks.mutex("a").run(async |_held| store.forget_everything()).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Lost);
}

#[tokio::test]
async fn dropping_any_future_at_any_await_leaves_nothing() {
    let store = Arc::new(MemoryStore::new());
    let locks = Locks::over(Yielding::over(&store)).unwrap();
    let mutex = locks.mutex("a").retry(Retry::constant(ms(1)));
    let call = async |method| match method {
        "lock" => drop(mutex.lock().await.unwrap()),
        "try_lock" => drop(mutex.try_lock().await.none_if_busy().unwrap()),
        "lock_for" => drop(mutex.lock_for(ms(60_000)).await.none_if_busy().unwrap()),
        "run" => mutex.run(async |_| tokio::task::yield_now().await).await.unwrap(),
        "unlock" => _ = mutex.lock().await.unwrap().unlock().await.unwrap(),
        "extend" => _ = mutex.lock().await.unwrap().extend(ms(90_000)).await.unwrap(),
        "ttl" => _ = mutex.lock().await.unwrap().ttl().await.unwrap(),
        "lost" => _ = mutex.lock().await.unwrap().lost().await,
        _ => unreachable!(),
    };
    for name in ["lock", "try_lock", "lock_for", "run", "unlock", "extend", "ttl", "lost"] {
        let mut completed = false;
        // Work on the keeper's thread takes an unpredictable number of polls.
        for polls in (0..60).chain((6..22).map(|doubled| 1_usize << doubled)) {
            if polls >= 60 && (completed || name == "lost") {
                break;
            }
            completed |= drop_after(polls, Box::pin(call(name))).await;
            until(&format!("{name} has cleaned up"), || async { holder_of(&*store, "a").await.is_none() })
                .await;
        }
        assert!(completed || name == "lost", "{name} never completed");
    }
    locks.close().await;
}

#[tokio::test]
async fn cancelled_hand_over_releases_the_lock() {
    let (store, locks) = Gated::open();
    let guard = locks.mutex("a").lock().await.unwrap();
    // Cancel while the final renewal is in flight.
    store.block_renewals().await;
    drop(started(guard.hand_over()));
    until_free(&store.memory, "a").await;
}

#[tokio::test]
async fn lost_reply_is_resolved_by_resending_the_claim() {
    let (store, locks) = memory();
    store.inject(Verb::Acquire, [Fault::LoseReply]);
    let guard = locks.mutex("a").try_lock().await.expect("granted despite the lost reply");
    assert_eq!(store.calls(Verb::Acquire), 2);
    assert_eq!(holder_of(&*store, "a").await, Some(guard.claim_id()));
    assert_eq!(guard.unlock().await.unwrap(), Released::Released);
}

#[tokio::test]
async fn unanswered_acquire_is_released_in_the_background() {
    let (store, locks) = memory();
    store.inject(Verb::Acquire, [Fault::LoseReply, Fault::LoseRequest, Fault::LoseRequest]);
    let error = locks.mutex("a").try_lock().await.none_if_busy().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unknown);
    until_free(&store, "a").await;
}

#[tokio::test]
async fn late_acquire_of_an_abandoned_claim_has_no_effect() {
    let (store, locks) = memory();
    store.inject(Verb::Acquire, [Fault::Late, Fault::LoseRequest, Fault::LoseRequest]);
    assert!(locks.mutex("a").try_lock().await.none_if_busy().is_err());
    locks.clone().close().await;
    store.deliver_late();
    assert_eq!(holder_of(&*store, "a").await, None);

    // The same holds if the claim was granted on the second attempt and then released.
    store.inject(Verb::Acquire, [Fault::Late]);
    let guard = locks.mutex("a").try_lock().await.unwrap();
    guard.unlock().await.unwrap();
    store.deliver_late();
    assert_eq!(holder_of(&*store, "a").await, None);
}

#[tokio::test]
async fn outage_fails_a_new_caller_at_once_but_not_a_waiter() {
    let (store, locks) = memory();
    store.inject(Verb::Acquire, [Fault::Refuse]);
    assert_eq!(locks.mutex("a").lock().await.unwrap_err().kind(), ErrorKind::Unavailable);
    let guard = locks.mutex("a").lock().await.unwrap();
    let waiter = spawn_lock(locks.mutex("a").retry(Retry::constant(ms(1))));
    let seen = store.calls(Verb::Acquire);
    until_true("the waiter polls", || store.calls(Verb::Acquire) > seen + 2).await;
    store.inject(Verb::Acquire, [Fault::Refuse, Fault::LoseReply, Fault::LoseRequest, Fault::LoseRequest]);
    guard.unlock().await.unwrap();
    assert_eq!(waiter.await.unwrap().unwrap().unlock().await.unwrap(), Released::Released);
}

#[tokio::test]
async fn unanswered_unlock_is_retried_and_continues_in_the_background() {
    let (store, locks) = memory();
    let guard = locks.mutex("a").lock().await.unwrap();
    store.inject(Verb::Release, [Fault::LoseRequest]);
    assert_eq!(guard.unlock().await.unwrap(), Released::Released);

    let guard = locks.mutex("a").lock().await.unwrap();
    store.inject(Verb::Release, [Fault::LoseReply]);
    assert_eq!(guard.unlock().await.unwrap_err().kind(), ErrorKind::Unknown);

    let guard = locks.mutex("a").lock().await.unwrap();
    store.inject(Verb::Release, [Fault::LoseRequest, Fault::LoseRequest, Fault::LoseRequest]);
    assert!(guard.unlock().await.is_err());
    until_free(&store, "a").await;
}

#[tokio::test]
async fn nothing_is_sent_after_a_confirmed_unlock() {
    let (store, locks) = memory();
    for _ in 0..20 {
        let guard = locks.mutex("a").ttl(ms(20)).lock().await.unwrap();
        clock::sleep(clock::jitter(ms(8))).await;
        guard.unlock().await.unwrap();
        let sent = (store.calls(Verb::Renew), store.calls(Verb::Release));
        clock::sleep(ms(10)).await;
        assert_eq!((store.calls(Verb::Renew), store.calls(Verb::Release)), sent);
    }
}

#[tokio::test]
async fn granted_ttl_overrides_the_requested_one() {
    let (store, locks) = memory();
    store.grant_at_most(ms(400));
    let guard = locks.mutex("a").renew(false).lock().await.unwrap();
    assert!(guard.remaining() <= ms(400));
    assert_eq!(guard.lost().await, Loss::Expired);
}

#[test]
fn guard_survives_a_dropped_runtime_and_a_blocked_thread() {
    let (store, locks) = memory();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let mutex = locks.mutex("a").ttl(ms(1_500));
    let guard = runtime.block_on(mutex.lock()).unwrap();
    drop(runtime);
    // Block the application's only thread for several TTLs.
    pollster::block_on(clock::sleep(ms(4_000)));
    assert_eq!(guard.status(), Status::Held);
    drop(guard);
    pollster::block_on(until_free(&store, "a"));
}

#[test]
fn dropping_the_last_handle_waits_for_the_release() {
    for guard_last in [false, true] {
        let (store, locks) = memory();
        store.inject(Verb::Release, [Fault::LoseRequest, Fault::LoseRequest]);
        let guard = pollster::block_on(locks.mutex("a").lock()).unwrap();
        if guard_last {
            drop(locks);
            drop(guard);
        } else {
            drop(guard);
            drop(locks);
        }
        assert_eq!(pollster::block_on(holder_of(&*store, "a")), None, "released when the drop returned");
    }
}

#[test]
fn dropping_the_last_handle_waits_for_a_bounded_time() {
    let (store, locks) = memory();
    store.inject(Verb::Release, std::iter::repeat_n(Fault::LoseRequest, 10_000));
    drop(pollster::block_on(locks.mutex("a").ttl(secs(3_600)).lock()).unwrap());
    let start = clock::now();
    let dropping = std::thread::spawn(move || drop(locks));
    leasehold_chaos::eventually("the drop gives up long before the lease ends", || dropping.is_finished());
    dropping.join().unwrap();
    let waited = clock::now().since(start);
    assert!(waited >= ms(450), "{waited:?}");
}

#[tokio::test]
async fn panic_under_the_lock_releases_it() {
    let (store, locks) = memory();
    let mutex = locks.mutex("a");
    let task = tokio::spawn(async move { mutex.run(async |_| panic!("on purpose")).await });
    assert!(task.await.unwrap_err().is_panic());
    until_free(&store, "a").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_tasks_never_overlap_and_every_token_is_larger() {
    let (_store, locks) = memory();
    let inside = Arc::new(AtomicUsize::new(0));
    let last = Arc::new(AtomicU64::new(0));
    let tasks: Vec<_> = (0..16)
        .map(|_| {
            let (mutex, inside, last) =
                (locks.mutex("a").retry(Retry::constant(ms(1)).with_jitter()), inside.clone(), last.clone());
            tokio::spawn(async move {
                for _ in 0..20 {
                    let guard = mutex.lock().await.unwrap();
                    assert_eq!(inside.fetch_add(1, Ordering::SeqCst), 0);
                    let before = last.swap(guard.fencing_token().get(), Ordering::SeqCst);
                    assert!(FencingToken::new(before) < guard.fencing_token());
                    tokio::task::yield_now().await;
                    inside.fetch_sub(1, Ordering::SeqCst);
                    guard.unlock().await.unwrap();
                }
            })
        })
        .collect();
    for task in tasks {
        task.await.unwrap();
    }
}

#[derive(Debug, Default)]
struct Counting {
    memory: MemoryStore,
    batches: AtomicU64,
    renewed: std::sync::Mutex<HashSet<leasehold::store::ClaimId>>,
}

#[async_trait::async_trait]
impl Hooks for Counting {
    fn inner(&self) -> &dyn Store {
        &self.memory
    }
    async fn renew(
        &self,
        held: &[leasehold::store::Held],
    ) -> Vec<leasehold::Result<leasehold::store::Renewal>> {
        self.batches.fetch_add(1, Ordering::SeqCst);
        self.renewed.lock().unwrap().extend(held.iter().map(|held| held.id));
        self.memory.renew(held).await
    }
}

#[tokio::test]
async fn locks_with_equal_ttl_are_renewed_in_batches() {
    let (store, locks) = locks_over(Hooked(Counting::default()));
    let start = clock::now();
    let mut guards = Vec::new();
    for n in 0..1000 {
        guards.push(locks.mutex(format!("n{n}")).ttl(secs(5)).lock().await.unwrap());
    }
    until_true("all are renewed", || store.renewed.lock().unwrap().len() == 1000).await;
    // Allow one batch per elapsed renewal interval.
    let (calls, took) = (store.batches.load(Ordering::SeqCst), clock::now().since(start));
    let intervals = took.as_millis() / 500;
    assert!(u128::from(calls) <= 3 + intervals, "{calls} batches for 1000 locks in {took:?}");
}

#[tokio::test]
async fn zero_retry_delay_neither_panics_nor_spins() {
    let (store, locks) = memory();
    let guard = locks.mutex("a").lock().await.unwrap();
    let zero = locks.mutex("a").retry(Retry::constant(Duration::ZERO));
    assert!(zero.lock_for(ms(1_000)).await.none_if_busy().unwrap().is_none());
    let attempts = store.calls(Verb::Acquire);
    assert!((3..=1_002).contains(&attempts), "{attempts} tries in a second");
    let _ = guard.unlock().await.unwrap();
}

#[tokio::test]
async fn on_wait_is_called_once_while_nothing_changes() {
    let (_store, locks) = memory();
    let _held = locks.mutex("a").lock().await.unwrap();
    let calls = Arc::new(AtomicU64::new(0));
    let count = calls.clone();
    let mutex = locks.mutex("a").on_wait(move |_| {
        count.fetch_add(1, Ordering::SeqCst);
    });
    assert!(mutex.lock_for(ms(500)).await.none_if_busy().unwrap().is_none());
    assert_eq!(calls.load(Ordering::SeqCst), 1, "polls and retries are not reported");
}

#[tokio::test]
async fn spurious_wake_ups_do_not_shorten_a_finite_retry_policy() {
    let (store, locks) = memory();
    let _held = locks.mutex("a").lock().await.unwrap();
    let mutex = locks.mutex("a").retry(Retry::constant(ms(50)).at_most(10));
    let start = clock::now();
    assert_eq!(mutex.lock().await.unwrap_err().kind(), ErrorKind::Busy);
    let waited = clock::now().since(start);
    assert!(waited >= ms(490), "ten waits of 50 ms were over after {waited:?}");
    assert!(store.calls(Verb::Acquire) > 12, "there were no spurious wake-ups");
}

#[tokio::test]
async fn holder_that_is_cut_off_is_notified_when_its_lease_ends() {
    let world = World::new();
    let locks = world.locks();
    let guard = locks.mutex("a").ttl(secs(6)).lock().await.unwrap();
    let (lost, time, end) = (guard.lost(), world.clone(), guard.valid_until());
    let watcher = tokio::spawn(async move { (lost.await, time.now()) });
    world.cut_off(&locks, true);
    assert_eq!(world.until(watcher).await.unwrap(), (Loss::Expired, end));
}
