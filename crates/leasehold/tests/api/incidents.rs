//! What the log and the errors say about losses and outages.

use std::future::pending;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use futures_util::FutureExt as _;
use leasehold::admin::{Broken, LockView, Page, Query};
use leasehold::store::{Acquired, Claim, Held, Name, Renewal, Store};
use leasehold::stores::memory::{Fault, MemoryStore, Verb};
use leasehold::testing::World;
use leasehold::{Error, ErrorKind, Locks, NoneIfBusy, Result, blocking};
use tokio::sync::Notify;

use crate::common::{assert_one_line, in_time, isolate, locks_over, memory, ms, secs, started, until_true};
use crate::support::hooked::{Hooked, Hooks};
use crate::support::log_bridge::log_to;

/// Returns a function that finds the lines so far with a given text.
fn log() -> impl Fn(&str) -> Vec<String> {
    let lines = Arc::new(Mutex::new(Vec::new()));
    let sink = lines.clone();
    log_to(move |line| sink.lock().unwrap().push(line));
    move |text| lines.lock().unwrap().iter().filter(|line| line.contains(text)).cloned().collect()
}

/// A store with one server for each first letter of a name.
#[derive(Debug, Default)]
struct Shards {
    inner: MemoryStore,
    /// The reply to claims on the server `a`.
    error: Mutex<Option<Error>>,
    /// Delays the reply to a claim of `a:slow`.
    slow_reply: Notify,
    ignores_renewals: AtomicBool,
    renewals: AtomicUsize,
    ignores_reads: AtomicBool,
    reads: AtomicUsize,
}

#[async_trait::async_trait]
impl Hooks for Shards {
    fn inner(&self) -> &dyn Store {
        &self.inner
    }
    fn renewal_group(&self, name: &Name) -> u64 {
        name.as_bytes()[0].into()
    }
    async fn acquire(&self, claim: &Claim) -> Result<Acquired> {
        let error = self.error.lock().unwrap().clone();
        match (claim.name.as_bytes(), error) {
            (b"a:slow", _) => self.slow_reply.notified().await,
            ([b'a', ..], Some(error)) => return Err(error),
            _ => {}
        }
        self.inner.acquire(claim).await
    }
    async fn renew(&self, held: &[Held]) -> Vec<Result<Renewal>> {
        self.renewals.fetch_add(1, Ordering::SeqCst);
        if self.ignores_renewals.load(Ordering::SeqCst) {
            pending::<()>().await;
        }
        self.inner.renew(held).await
    }
    async fn inspect(&self, query: &Query) -> Result<Page<LockView>> {
        self.reads.fetch_add(1, Ordering::SeqCst);
        if self.ignores_reads.load(Ordering::SeqCst) {
            pending::<()>().await;
        }
        self.inner.inspect(query).await
    }
}

fn shards() -> (Arc<Hooked<Shards>>, Locks) {
    locks_over(Hooked(Shards::default()))
}

async fn cycle(locks: &Locks, name: &str) {
    if let Ok(Some(guard)) = locks.mutex(name).try_lock().await.none_if_busy() {
        guard.unlock().await.unwrap();
    }
}

/// Makes two claims fail on the server `a`.
async fn fail_twice(store: &Shards, locks: &Locks, error: Error) {
    *store.error.lock().unwrap() = Some(error);
    cycle(locks, "a").await;
    cycle(locks, "a").await;
    *store.error.lock().unwrap() = None;
}

#[tokio::test]
async fn errors_end_with_the_evidence_of_the_log() {
    isolate!();
    let (log, world) = (log(), World::new());
    let locks = world.locks();
    let guard = locks.mutex("a").lock().await.unwrap();
    let running = started(locks.mutex("b").run(async |_| pending::<()>().await));
    let running_set = started(locks.all(["c"]).run(async |_| pending::<()>().await));
    let blocked = blocking::Locks::from(locks.clone()).mutex("d").run(|_| {
        world.unavailable(true);
        world.blocking_advance(secs(60));
    });
    let extended = guard.extend(secs(9)).await.map(drop);
    for result in [guard.check(), extended, running.await, running_set.await, blocked] {
        let error = result.unwrap_err();
        let lines = log(&format!("lock lost lock={}", error.name().unwrap()));
        assert_one_line(&lines, &["evidence=renewals failed for ", "last: the store is unreachable"]);
        assert!(error.to_string().ends_with(lines[0].split_once("evidence=").unwrap().1), "{error}");
    }
}

#[tokio::test]
async fn evidence_tells_a_freeze_from_a_fixed_lease_and_from_lost_data() {
    let world = World::new();
    let (frozen, running) = (world.locks(), world.locks());
    let late = frozen.mutex("a").lock().await.unwrap();
    let fixed = running.mutex("b").renew(false).lock().await.unwrap();
    let forgotten = running.mutex("c").lock().await.unwrap();
    world.pause(&frozen);
    world.advance(secs(40)).await;
    world.resume(&frozen);
    world.unavailable(true);
    world.advance(secs(8)).await;
    world.forget_everything();
    world.unavailable(false);
    world.advance(secs(2)).await;
    for (guard, expected) in [
        (late, "; no renewal failed, but the renewing thread ran 39."),
        (fixed, "; renewal was turned off"),
        (forgotten, "of failed renewals (did the store restart"),
    ] {
        assert_one_line(&[guard.check().unwrap_err().to_string()], &[expected]);
    }
}

#[tokio::test]
async fn unanswered_renewal_is_not_blamed_on_the_process() {
    let (store, locks) = shards();
    store.ignores_renewals.store(true, Ordering::SeqCst);
    let guard = locks.mutex("b").ttl(secs(6)).lock().await.unwrap();
    in_time("the loss", guard.lost()).await;
    assert_one_line(&[guard.check().unwrap_err().to_string()], &["; a renewal has had no reply for "]);
}

#[tokio::test]
async fn failed_extension_is_not_blamed_on_the_fixed_lease() {
    let world = World::new();
    let locks = world.locks();
    let fixed = |name| locks.mutex(name).renew(false).lock();
    let (failed, recovered) = (fixed("a").await.unwrap(), fixed("b").await.unwrap());
    world.unavailable(true);
    failed.extend(secs(40)).await.unwrap_err();
    recovered.extend(secs(40)).await.unwrap_err();
    world.unavailable(false);
    recovered.extend(secs(40)).await.unwrap();
    world.advance(secs(60)).await;
    assert_one_line(&[failed.check().unwrap_err().to_string()], &["; renewals failed for ", "unreachable"]);
    assert_one_line(&[recovered.check().unwrap_err().to_string()], &["; renewal was turned off"]);
}

#[tokio::test]
async fn unanswered_extension_is_not_blamed_on_the_fixed_lease() {
    let (store, locks) = shards();
    store.ignores_renewals.store(true, Ordering::SeqCst);
    let fixed = |name| locks.mutex(name).ttl(secs(6)).renew(false).lock();
    let (waiting, cancelled) = (fixed("a").await.unwrap(), fixed("b").await.unwrap());
    let _extension = started(waiting.extend(secs(6)));
    let abandoned = started(cancelled.extend(secs(6)));
    until_true("both are sent", || store.renewals.load(Ordering::SeqCst) >= 2).await;
    drop(abandoned);
    for guard in [&waiting, &cancelled] {
        in_time("the loss", guard.lost()).await;
        assert_one_line(&[guard.check().unwrap_err().to_string()], &["; a renewal has had no reply for "]);
    }
}

#[tokio::test]
async fn loss_that_nobody_has_noticed_reaches_the_crate_log() {
    isolate!();
    let (log, world) = (log(), World::new());
    let locks = world.locks();
    // The keeper does not look at a fixed lease, so only its release can notice the loss.
    let fixed = |name| locks.mutex(name).ttl(secs(1)).renew(false).lock();
    let (dropped, unlocked) = (fixed("a").await.unwrap(), fixed("b").await.unwrap());
    world.advance(secs(2)).await;
    drop(dropped);
    unlocked.unlock().await.unwrap();
    assert_eq!(log("lock lost").len(), 2);
}

#[tokio::test]
async fn outage_ends_only_with_a_later_request_to_its_server() {
    isolate!();
    let (log, (store, locks)) = (log(), shards());
    let refused = Error::new(ErrorKind::Unavailable, "refused");
    fail_twice(&store, &locks, refused.clone()).await;
    let earlier = started(locks.mutex("a:slow").ttl(secs(600)).try_lock().map(NoneIfBusy::none_if_busy));
    fail_twice(&store, &locks, refused).await;
    cycle(&locks, "b").await;
    // A read-only server would answer this too.
    locks.show("a").await.unwrap();
    store.ignores_renewals.store(true, Ordering::SeqCst);
    store.slow_reply.notify_one();
    let _held = earlier.await.unwrap();
    assert_one_line(&log(""), &["INFO store unavailable store=memory: error=refused"]);
    cycle(&locks, "a").await;
    assert_one_line(&log("INFO store available again"), &["outage_ms=", "failures=4"]);
}

#[tokio::test]
async fn many_causes_do_not_hide_a_rejected_login() {
    isolate!();
    let (log, (store, locks)) = (log(), shards());
    for number in 0..100 {
        fail_twice(&store, &locks, Error::new(ErrorKind::Unavailable, format!("cause {number}"))).await;
    }
    fail_twice(&store, &locks, Error::new(ErrorKind::Rejected, "WRONGPASS").with_passing_cause()).await;
    assert_one_line(&log("WRONGPASS"), &["INFO store still unavailable"]);
    assert_eq!(log("").len(), 4);
}

#[tokio::test]
async fn full_store_is_not_back_until_it_accepts_a_claim() {
    isolate!();
    let (log, (store, locks)) = (log(), shards());
    let guard = locks.mutex("a:held").lock().await.unwrap();
    fail_twice(&store, &locks, Error::new(ErrorKind::Rejected, "full").with_passing_cause()).await;
    guard.unlock().await.unwrap();
    assert_one_line(&log(""), &["store unavailable"]);
    cycle(&locks, "a").await;
    assert_eq!(log("available again").len(), 1);
}

#[tokio::test]
async fn short_deadline_and_rejected_request_are_no_outage() {
    isolate!();
    let (log, (store, locks)) = (log(), shards());
    fail_twice(&store, &locks, Error::new(ErrorKind::Rejected, "wrong type")).await;
    for _ in 0..3 {
        assert!(locks.mutex("a:slow").lock_for(ms(1)).await.none_if_busy().unwrap_err().is_cut_short());
    }
    assert_eq!(log("available"), [""; 0]);
}

#[tokio::test]
async fn flapping_store_logs_a_few_outages_each_with_its_end() {
    isolate!();
    let (log, world) = (log(), World::new());
    let locks = world.locks();
    let _busy = locks.mutex("a").lock().await.unwrap();
    for (in_a_row, outages) in [(1, 0), (2, 3)] {
        for _ in 0..500 {
            world.store().inject(Verb::Acquire, vec![Fault::Refuse; in_a_row]);
            for _ in 0..=in_a_row {
                cycle(&locks, "a").await;
            }
        }
        let counts = ["store unavailable", "available again", ""].map(|text| log(text).len());
        assert_eq!(counts, [outages, outages, 2 * outages]);
    }
}

#[tokio::test]
async fn outage_under_ten_thousand_locks_adds_two_lines() {
    isolate!();
    let (log, world) = (log(), World::new());
    let _held = world.locks().all((0..10_000).map(|n| n.to_string())).lock().await.unwrap();
    world.unavailable(true);
    world.advance(ms(1500)).await;
    world.forget_everything();
    world.unavailable(false);
    world.advance(secs(2)).await;
    let counts = ["lock lost", "renewal failed,", "INFO store ", ""].map(|text| log(text).len());
    assert_eq!(counts, [10_000, 3, 2, 10_005]);
}

#[tokio::test]
async fn look_ups_are_few_and_only_follow_a_removal() {
    isolate!();
    let (_log, (store, locks)) = (log(), shards());
    let reads = || store.reads.load(Ordering::SeqCst);
    let guard = locks.mutex("a").lock().await.unwrap();
    guard.extend(secs(60)).await.unwrap();
    guard.unlock().await.unwrap();
    let held = locks.all((0..10_000).map(|n| n.to_string())).lock().await.unwrap();
    assert_eq!(reads(), 0);
    let began = locks.clock().now();
    store.inner.forget_everything();
    for guard in held.into_guards() {
        guard.unlock().await.unwrap();
    }
    until_true("the store is asked", || reads() > 0).await;
    let windows = 1 + usize::try_from(locks.clock().now().since(began).as_secs() / 30).unwrap();
    assert!(reads() <= windows * 3 * 2, "{}", reads());
}

#[tokio::test]
async fn look_up_delays_neither_the_report_nor_close() {
    isolate!();
    let (log, (store, locks)) = (log(), shards());
    store.ignores_reads.store(true, Ordering::SeqCst);
    let guard = locks.mutex("a").lock().await.unwrap();
    store.ignores_renewals.store(true, Ordering::SeqCst);
    store.inner.forget_everything();
    // This store releases at once, so either call is ready at its first poll unless it waits for the look-up.
    assert!(guard.unlock().now_or_never().is_some());
    assert_one_line(&log(""), &["lock lost"]);
    until_true("the store is asked", || store.reads.load(Ordering::SeqCst) > 0).await;
    assert!(locks.close().now_or_never().is_some());
}

#[tokio::test]
async fn reason_of_a_break_stays_text() {
    isolate!();
    let (log, locks) = (log(), memory().1);
    // The look-up finds the breaker's hold for one lock, and only its note for the other.
    for (name, delay) in [("a", secs(60)), ("b", secs(0))] {
        let guard = locks.mutex(name).ttl(secs(9)).renew(false).lock().await.unwrap();
        let broken = locks.break_lock(name, guard.fencing_token(), "x\nWARN \u{1b}[2J\" y=%s", delay).await;
        let Ok(Broken::Broken(broken)) = broken else { panic!("{broken:?}") };
        if delay.is_zero() {
            broken.pass_on().await.unwrap();
        }
        drop(guard);
        let found = || log(&format!("WARN after a loss lock={name}"));
        until_true("the break is logged", || !found().is_empty()).await;
        assert_one_line(&found(), &["found=\"it was broken by ", r#": x\\u{a}WARN \\u{1b}[2J\" y=%s""#]);
    }
}

#[tokio::test]
async fn replaced_record_of_a_break_is_not_taken_for_lost_data() {
    isolate!();
    let (log, locks) = (log(), memory().1);
    let permit = || locks.semaphore("pool", 2).ttl(secs(600)).renew(false).acquire();
    let (first, second) = (permit().await.unwrap(), permit().await.unwrap());
    for guard in [&first, &second] {
        let broken = locks.break_lock("pool", guard.fencing_token(), "hangs", secs(0)).await;
        let Ok(Broken::Broken(broken)) = broken else { panic!("{broken:?}") };
        broken.pass_on().await.unwrap();
    }
    drop(first);
    until_true("the look-up ends", || !log("after a loss").is_empty()).await;
    assert_one_line(&log("after a loss"), &["did a later break replace the record"]);
}
