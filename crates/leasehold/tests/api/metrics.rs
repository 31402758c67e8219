//! Metrics: every one is documented, has the documented labels, and counts each event once.
#![allow(clippy::float_cmp, reason = "the values are whole numbers")]

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use leasehold::observe::{self, METRICS, Metric};
use leasehold::stores::memory::{Fault, MemoryStore, Verb};
use leasehold::{ErrorKind, Fairness, Locks, Loss, NoneIfBusy, Owner, Retry};
use leasehold_chaos::servers::RedisServer;
use metrics::{
    Counter, CounterFn, Gauge, GaugeFn, Histogram, HistogramFn, Key, KeyName, Metadata, Recorder,
    SharedString, Unit,
};

use crate::abandoned::{hand_to, hand_to_dropped_waiter};
use crate::common::{in_time, isolate, ms, spawn_lock, started, until_true};
use crate::gated::Gated;
use crate::support::default_grace::await_refusal;
use crate::support::faults::{HOUR, connect, lock_soon, unlock};
use crate::support::log_bridge::log_to;

/// Everything recorded in this process.
#[derive(Debug, Default)]
struct Registry {
    values: Mutex<BTreeMap<String, f64>>,
    /// The minimum and maximum of each histogram.
    extremes: Mutex<BTreeMap<String, (f64, f64)>>,
    described: Mutex<BTreeMap<String, String>>,
    violations: Mutex<Vec<String>>,
}

/// Makes the recorder panic for the lock `boom`.
static PANICS: AtomicBool = AtomicBool::new(false);

struct TestRecorder(&'static Registry);

struct Series(&'static Registry, String);

impl Series {
    fn add(&self, difference: f64) {
        *self.0.values.lock().unwrap().entry(self.1.clone()).or_default() += difference;
    }
}

impl CounterFn for Series {
    fn increment(&self, value: u64) {
        self.add(f64::from(u32::try_from(value).unwrap()));
    }
    fn absolute(&self, _: u64) {
        self.0.violations.lock().unwrap().push(format!("{} was set", self.1));
    }
}

impl GaugeFn for Series {
    fn increment(&self, value: f64) {
        self.add(value);
    }
    fn decrement(&self, value: f64) {
        self.add(-value);
    }
    fn set(&self, value: f64) {
        if self.1.starts_with(observe::LAST_SUCCESS) {
            self.0.values.lock().unwrap().insert(self.1.clone(), value);
            return;
        }
        self.0.violations.lock().unwrap().push(format!("{} was set", self.1));
    }
}

impl HistogramFn for Series {
    fn record(&self, value: f64) {
        self.add(1.0);
        let mut extremes = self.0.extremes.lock().unwrap();
        let (min, max) = extremes.entry(self.1.clone()).or_insert((value, value));
        (*min, *max) = (min.min(value), max.max(value));
    }
}

impl TestRecorder {
    /// Returns the series for `key`, and records a violation if it is undocumented.
    fn series(&self, key: &Key, kind: observe::Kind) -> Arc<Series> {
        let labels: Vec<_> = key.labels().map(|label| (label.key(), label.value())).collect();
        assert!(!PANICS.load(Ordering::SeqCst) || !labels.contains(&("lock", "boom")), "broken on purpose");
        let is_documented = METRICS.iter().any(|metric| {
            metric.name == key.name()
                && metric.kind == kind
                && labels.iter().all(|label| is_documented_label(metric, label))
                && labels.len() > usize::from(metric.label.is_some())
        });
        if !is_documented {
            self.0.violations.lock().unwrap().push(format!("{key:?} is not documented"));
        }
        Arc::new(Series(self.0, series_name(key.name(), &labels)))
    }
}

fn is_documented_label(metric: &Metric, (key, value): &(&str, &str)) -> bool {
    match *key {
        observe::STORE_LABEL | observe::LOCK_LABEL => true,
        key => metric.label.is_some_and(|(label, values)| label == key && values.contains(value)),
    }
}

fn series_name(name: &str, labels: &[(&str, &str)]) -> String {
    let mut labels: Vec<_> = labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
    labels.sort();
    format!("{name} {}", labels.join(" "))
}

impl Recorder for TestRecorder {
    fn describe_counter(&self, name: KeyName, _: Option<Unit>, help: SharedString) {
        self.0.described.lock().unwrap().insert(name.as_str().into(), help.into_owned());
    }
    fn describe_gauge(&self, name: KeyName, unit: Option<Unit>, help: SharedString) {
        self.describe_counter(name, unit, help);
    }
    fn describe_histogram(&self, name: KeyName, unit: Option<Unit>, help: SharedString) {
        assert_eq!(unit, Some(Unit::Seconds));
        self.describe_counter(name, unit, help);
    }
    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        Counter::from_arc(self.series(key, observe::Kind::Counter))
    }
    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::from_arc(self.series(key, observe::Kind::Gauge))
    }
    fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::from_arc(self.series(key, observe::Kind::Histogram))
    }
}

fn install_recorder() -> &'static Registry {
    let registry: &'static Registry = Box::leak(Box::default());
    metrics::set_global_recorder(TestRecorder(registry))
        .unwrap_or_else(|_| panic!("a recorder is already installed"));
    registry
}

impl Registry {
    fn value(&self, name: &str, labels: &[(&str, &str)]) -> f64 {
        self.values.lock().unwrap().get(&series_name(name, labels)).copied().unwrap_or_default()
    }

    /// The value for one lock in the memory store.
    fn of(&self, name: &str, lock: &str, label: Option<(&str, &str)>) -> f64 {
        let mut labels = vec![("store", "memory"), ("lock", lock)];
        labels.extend(label);
        self.value(name, &labels)
    }

    fn assert_valid(&self) {
        assert_eq!(self.violations.lock().unwrap().clone(), [""; 0]);
    }

    fn result(&self, name: &str, lock: &str, result: &str) -> f64 {
        self.of(name, lock, Some(("result", result)))
    }
}

/// A memory store whose metrics are labelled by lock name.
fn setup() -> (&'static Registry, Arc<MemoryStore>, Locks) {
    let registry = install_recorder();
    let store = Arc::new(MemoryStore::new());
    let locks = Locks::over(store.clone()).unwrap().metric_labels(1000, |name| Some(name.to_string()));
    (registry, store, locks)
}

#[tokio::test]
async fn each_acquisition_outcome_is_counted_once_and_timed() {
    isolate!();
    let (registry, store, locks) = setup();
    let mutex = locks.mutex("outcomes");
    let guard = mutex.lock().await.unwrap();
    assert!(mutex.try_lock().await.none_if_busy().unwrap().is_none());
    mutex.clone().retry(Retry::never()).lock().await.unwrap_err();
    assert!(mutex.lock_for(ms(20)).await.none_if_busy().unwrap().is_none());
    mutex.clone().max_wait(ms(20)).lock().await.unwrap_err();
    let waiter = Box::pin(mutex.lock());
    let until = leasehold::clock::now().plus(ms(20));
    assert!(leasehold::clock::timeout_at(until, waiter).await.is_none(), "the lock is held");
    let rejected = mutex.clone().max_queue(0).lock().await.unwrap_err();
    assert_eq!(rejected.kind(), ErrorKind::QueueFull);
    store.inject(Verb::Acquire, [Fault::Refuse]);
    assert_eq!(mutex.try_lock().await.none_if_busy().unwrap_err().kind(), ErrorKind::Unavailable);
    mutex.clone().ttl(Duration::ZERO).lock().await.unwrap_err();
    drop(guard);
    let expected = [
        ("granted", 1.0),
        ("busy", 2.0),
        ("timeout", 2.0),
        ("cancelled", 1.0),
        ("queue_full", 1.0),
        ("unavailable", 1.0),
        ("invalid", 1.0),
        ("deadlock", 0.0),
    ];
    for (result, count) in expected {
        assert_eq!(registry.result(observe::ACQUISITIONS, "outcomes", result), count, "{result}");
        assert_eq!(registry.result(observe::WAIT, "outcomes", result), count, "{result}");
    }
    let waits = registry.extremes.lock().unwrap().clone();
    // The minimum can be lower: the timeout of `lock_for` starts just before the measurement.
    let (_, max) = waits
        [&series_name(observe::WAIT, &[("store", "memory"), ("lock", "outcomes"), ("result", "timeout")])];
    assert!(max >= 0.02, "{max}");
    assert_eq!(registry.of(observe::WAITERS, "outcomes", None), 0.0);
    until_true("the lock is released", || registry.result(observe::RELEASES, "outcomes", "released") == 1.0)
        .await;
    registry.assert_valid();
}

#[tokio::test]
async fn deadlock_is_counted_for_the_victim() {
    isolate!();
    let (registry, _store, locks) = setup();
    let (one, two) = (Owner::new("one"), Owner::new("two"));
    let _a = locks.mutex("da").owner(&one).lock().await.unwrap();
    let _b = locks.mutex("db").owner(&two).lock().await.unwrap();
    let first = locks.mutex("db").owner(&one).deadlock_after(ms(50));
    let waiting = spawn_lock(first);
    until_true("the first owner waits", || registry.of(observe::WAITERS, "db", None) == 1.0).await;
    let error = locks.mutex("da").owner(&two).deadlock_after(ms(50)).lock().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Deadlock);
    assert_eq!(registry.result(observe::ACQUISITIONS, "da", "deadlock"), 1.0);
    waiting.abort();
    waiting.await.unwrap_err();
    assert_eq!(registry.result(observe::ACQUISITIONS, "db", "cancelled"), 1.0);
    assert_eq!(registry.of(observe::WAITERS, "db", None), 0.0);
    registry.assert_valid();
}

#[tokio::test]
async fn gauges_track_holders_and_waiters_and_hand_offs_are_counted_by_kind() {
    isolate!();
    let (registry, _store, locks) = setup();
    let held = || registry.of(observe::HELD, "queue", None);
    let waiters = || registry.of(observe::WAITERS, "queue", None);
    let hand_offs = |by| registry.of(observe::HAND_OFFS, "queue", Some(("by", by)));
    let mutex = locks.mutex("queue").fairness(Fairness::LocalFirst { max: 10 });
    let plain = locks.mutex("queue");
    let guard = mutex.lock().await.unwrap();
    assert_eq!((held(), waiters()), (1.0, 0.0));
    let here = spawn_lock(mutex);
    until_true("one task waits locally", || waiters() == 1.0).await;
    let there = spawn_lock(plain);
    until_true("one task waits at the store", || waiters() == 2.0).await;
    guard.unlock().await.unwrap();
    let guard = here.await.unwrap().unwrap();
    assert_eq!((hand_offs("process"), hand_offs("store"), held(), waiters()), (1.0, 0.0, 1.0, 1.0));
    guard.unlock().await.unwrap();
    let guard = there.await.unwrap().unwrap();
    assert_eq!((hand_offs("process"), hand_offs("store"), held(), waiters()), (1.0, 1.0, 1.0, 0.0));
    guard.leak().await.unwrap();
    assert_eq!((held(), registry.of(observe::HOLD, "queue", None)), (0.0, 3.0));
    assert_eq!(registry.result(observe::ACQUISITIONS, "queue", "granted"), 3.0);
    // Neither a local hand-off nor a leak counts as a release.
    assert_eq!(registry.result(observe::RELEASES, "queue", "released"), 1.0);
    registry.assert_valid();
}

#[tokio::test]
async fn renewals_and_losses_are_counted_by_outcome() {
    isolate!();
    let (registry, store, locks) = setup();
    let lost = |lock, reason| registry.of(observe::LOST, lock, Some(("reason", reason)));
    let guard = locks.mutex("renewed").ttl(ms(3_000)).lock().await.unwrap();
    until_true("renewed", || registry.result(observe::RENEWALS, "renewed", "renewed") >= 2.0).await;
    store.inject(Verb::Renew, [Fault::Refuse]);
    until_true("a renewal fails", || registry.result(observe::RENEWALS, "renewed", "failed") == 1.0).await;
    let margins = registry.extremes.lock().unwrap()
        [&series_name(observe::RENEWAL_MARGIN, &[("store", "memory"), ("lock", "renewed")])];
    assert!(margins.0 > 0.0 && margins.1 < 3.0, "{margins:?}");
    store.forget_everything();
    assert_eq!(guard.lost().await, Loss::Removed);
    until_true("the loss is counted", || lost("renewed", "removed") == 1.0).await;
    assert_eq!(registry.result(observe::RENEWALS, "renewed", "lost"), 1.0);
    guard.unlock().await.unwrap();
    assert_eq!(registry.result(observe::RELEASES, "renewed", "not_held"), 1.0);

    let guard = locks.mutex("short").ttl(ms(300)).max_hold(ms(100)).lock().await.unwrap();
    assert_eq!(guard.lost().await, Loss::MaxHold);
    // The loss counts even if the guard is dropped before the keeper notices it.
    drop(guard);
    until_true("the loss is counted", || lost("short", "max_hold") == 1.0).await;
    let guard = locks.mutex("late").ttl(ms(100)).renew(false).lock().await.unwrap();
    assert_eq!(guard.lost().await, Loss::Expired);
    drop(guard);
    for (lock, reason) in [("renewed", "removed"), ("short", "max_hold"), ("late", "expired")] {
        assert_eq!(lost(lock, reason), 1.0, "{lock}");
    }
    registry.assert_valid();
}

#[tokio::test]
async fn panicking_labeller_or_recorder_loses_no_lock() {
    isolate!();
    let registry = install_recorder();
    let threads = Arc::new(Mutex::new(Vec::new()));
    let seen = threads.clone();
    let locks = Locks::over(Arc::new(MemoryStore::new())).unwrap().metric_labels(1000, move |name| {
        let thread = std::thread::current().name().map(str::to_owned);
        seen.lock().unwrap_or_else(PoisonError::into_inner).push(thread);
        assert_ne!(name.to_string(), "bad", "broken on purpose");
        Some(name.to_string())
    });
    // These locks are renewed in one batch.
    let mut guards = Vec::new();
    for name in ["bad", "good1", "boom", "good2", "good3"] {
        guards.push(locks.mutex(name).ttl(ms(2000)).lock().await.unwrap());
    }
    PANICS.store(true, Ordering::SeqCst);
    let renewals = |lock| registry.result(observe::RENEWALS, lock, "renewed");
    let before = ["good1", "good2", "good3", "other"].map(renewals);
    until_true("all are renewed for longer than a lease", || {
        let now = ["good1", "good2", "good3", "other"].map(renewals);
        before.iter().zip(now).all(|(before, now)| now >= before + 15.0)
    })
    .await;
    for guard in &guards {
        assert_ne!(guard.status(), leasehold::Status::Lost, "{guard:?}");
    }
    PANICS.store(false, Ordering::SeqCst);
    for guard in guards {
        guard.unlock().await.unwrap();
    }
    // Also panic while the keeper reports a loss and releases a dropped guard.
    let lost = locks.mutex("boom").ttl(ms(11_000)).max_hold(ms(1500)).lock().await.unwrap();
    PANICS.store(true, Ordering::SeqCst);
    assert_eq!(lost.lost().await, Loss::MaxHold);
    drop(lost);
    let after = locks.mutex("good1").ttl(ms(2000)).lock().await.unwrap();
    let (before, limit) = (renewals("good1"), 3.0);
    until_true("renewals continue", || renewals("good1") >= before + limit).await;
    drop(after);
    until_true("the lock is released", || registry.result(observe::RELEASES, "good1", "released") == 2.0)
        .await;
    PANICS.store(false, Ordering::SeqCst);
    assert_eq!(registry.result(observe::ACQUISITIONS, "other", "granted"), 1.0);
    let threads = threads.lock().unwrap_or_else(PoisonError::into_inner).clone();
    assert_eq!(threads.len(), 7, "once for each acquisition: {threads:?}");
    assert!(!threads.contains(&Some("leasehold-keeper".into())), "{threads:?}");
    registry.assert_valid();
}

#[tokio::test]
async fn unobserved_loss_is_counted_and_lowers_the_held_gauge() {
    isolate!();
    let (registry, store, locks) = setup();
    let lost = |lock, reason| registry.of(observe::LOST, lock, Some(("reason", reason)));
    let held = |lock| registry.of(observe::HELD, lock, None);
    let guard = locks.mutex("unseen").ttl(ms(100)).renew(false).lock().await.unwrap();
    leasehold::clock::sleep_until(guard.valid_until()).await;
    drop(guard);
    assert_eq!((lost("unseen", "expired"), held("unseen")), (1.0, 0.0));
    let guard = locks.mutex("taken").ttl(ms(3000)).lock().await.unwrap();
    assert_eq!(held("taken"), 1.0);
    store.forget_everything();
    until_true("the loss is counted", || lost("taken", "removed") == 1.0).await;
    assert_eq!(held("taken"), 0.0);
    drop(guard);
    assert_eq!((held("taken"), registry.of(observe::HOLD, "taken", None)), (0.0, 1.0));
    let guard = locks.mutex("brief").lock().await.unwrap();
    store.forget_everything();
    guard.unlock().await.unwrap();
    assert_eq!((lost("brief", "removed"), held("brief")), (1.0, 0.0));
    registry.assert_valid();
}

#[tokio::test]
async fn lease_capped_by_max_hold_records_no_margin() {
    isolate!();
    let (registry, _store, locks) = setup();
    let guard = locks.mutex("capped").ttl(ms(2000)).max_hold(ms(1500)).lock().await.unwrap();
    until_true("renewed", || registry.result(observe::RENEWALS, "capped", "renewed") >= 2.0).await;
    drop(guard);
    assert_eq!(registry.of(observe::RENEWAL_MARGIN, "capped", None), 0.0);
    registry.assert_valid();
}

#[tokio::test]
async fn loss_during_an_unanswered_renewal_is_counted_once() {
    isolate!();
    let registry = install_recorder();
    let (store, locks) = Gated::open();
    let lost = || registry.value(observe::LOST, &[("store", "memory"), ("reason", "expired")]);
    let permit = store.renewals.acquire().await.unwrap();
    let guard = locks.mutex("a").ttl(ms(300)).lock().await.unwrap();
    store.wait_for_renewal().await;
    assert_eq!(guard.lost().await, Loss::Expired);
    drop(permit);
    until_true("the loss is counted", || lost() == 1.0).await;
    drop(guard);
    until_true("released", || {
        let replies = ["released", "not_held"];
        let count = |result| registry.value(observe::RELEASES, &[("store", "memory"), ("result", result)]);
        replies.into_iter().map(count).sum::<f64>() == 1.0
    })
    .await;
    assert_eq!(lost(), 1.0);
    registry.assert_valid();
}

#[tokio::test]
async fn exactly_the_documented_metrics_are_described() {
    isolate!();
    let (registry, _store, locks) = setup();
    locks.mutex("plain").lock().await.unwrap().unlock().await.unwrap();
    let described = registry.described.lock().unwrap().clone();
    let documented: BTreeMap<_, _> =
        METRICS.iter().map(|metric| (metric.name.to_owned(), metric.help.to_owned())).collect();
    assert_eq!(described, documented);
    // By default, lock names are not used as labels.
    let plain = Locks::over(Arc::new(MemoryStore::new())).unwrap();
    let granted = || registry.value(observe::ACQUISITIONS, &[("store", "memory"), ("result", "granted")]);
    let before = granted();
    plain.mutex("tenant:7").lock().await.unwrap().unlock().await.unwrap();
    assert!(granted() > before);
    assert!(!registry.values.lock().unwrap().keys().any(|key| key.contains("tenant:7")));
    registry.assert_valid();
}

#[tokio::test]
async fn only_a_success_sets_the_time_of_the_last_one() {
    isolate!();
    let (registry, store, _) = setup();
    let job = Locks::over(store).unwrap().mutex("job");
    let daily = leasehold::once::Schedule::every(leasehold::once::DAY).unwrap().retry_failed(true);
    for result in [Err(()), Ok(())] {
        let _ = job.run_once(&daily, async |_| result).await.unwrap();
        assert_eq!(registry.value(observe::LAST_SUCCESS, &[("store", "memory")]) > 1e9, result.is_ok());
    }
}

#[tokio::test]
async fn only_wasted_hand_offs_count_as_abandoned() {
    isolate!();
    let (registry, _, locks) = setup();
    let mutex = locks.mutex("hot");
    let abandoned = || registry.of(observe::ABANDONED_GRANTS, "hot", None);
    let endless = async |_: &leasehold::Guard| std::future::pending::<()>().await;

    drop(started(mutex.run(endless)));
    let guard = in_time("the lock", mutex.lock()).await.unwrap();
    drop(started(mutex.lock()));
    in_time("the withdrawal", locks.clone().close()).await;
    guard.unlock().await.unwrap();
    assert!(hand_to(&locks, &mutex, mutex.lock()).await);
    assert!(hand_to(&locks, &mutex, mutex.run(async |_| ())).await);
    hand_to(&locks, &mutex, locks.election("hot").run(endless)).await;
    assert_eq!(abandoned(), 0.0);

    hand_to(&locks, &mutex, mutex.run(endless)).await;
    assert_eq!(abandoned(), 1.0);
    hand_to_dropped_waiter(&locks, &mutex).await;
    assert_eq!(abandoned(), 2.0);
    registry.assert_valid();
}

#[test]
#[ignore = "needs redis"]
fn each_default_grace_period_is_counted_and_logged_once() {
    isolate!();
    let (registry, lines) = (install_recorder(), Arc::new(Mutex::new(Vec::new())));
    let sink = lines.clone();
    log_to(move |line| sink.lock().unwrap().push(line));
    let server = RedisServer::fresh();
    let locks = connect(&server.url());
    let assert_reported = |periods: u8| {
        let values = registry.values.lock().unwrap();
        let counts = values.iter().filter(|(series, _)| series.starts_with(observe::GRACE_PERIODS));
        assert_eq!(counts.map(|(_, count)| count).sum::<f64>(), f64::from(periods));
        let lines = lines.lock().unwrap();
        let warnings: Vec<_> = lines.iter().filter(|line| line.contains("grace period")).collect();
        assert_eq!(warnings.len(), usize::from(periods), "{lines:#?}");
        assert!(warnings.iter().all(|it| it.starts_with("WARN") && it.contains("grace=off")), "{lines:#?}");
    };
    std::thread::scope(|scope| {
        for mutex in ["a", "b", "c"].map(|name| locks.mutex(name)) {
            scope.spawn(move || unlock(lock_soon(&mutex)));
        }
    });
    assert_reported(1);

    // A refusal within a second of a period's end counts as part of that period.
    pollster::block_on(leasehold::clock::sleep(ms(2_000)));
    server.begin_default_grace(HOUR);
    server.cli(&["CLIENT", "KILL", "TYPE", "normal"]);
    for name in ["a", "b", "c"] {
        await_refusal(&locks, name);
    }
    assert_reported(2);
    registry.assert_valid();
}

#[test]
#[ignore = "needs redis"]
fn period_of_a_flush_is_counted_and_logged_once() {
    isolate!();
    let (registry, lines) = (install_recorder(), Arc::new(Mutex::new(Vec::new())));
    let sink = lines.clone();
    log_to(move |line| sink.lock().unwrap().push(line));
    let server = RedisServer::start();
    let rival = connect(&server.url());
    // With this in place of a holder, the test does not depend on a reclaim within the period.
    let mut listener = server.connect();
    listener.call(&["SUBSCRIBE", "leasehold:held:0"]).unwrap();
    server.cli(&["FLUSHDB"]);
    for name in ["a", "b"] {
        unlock(lock_soon(&rival.mutex(name)));
    }

    let values = registry.values.lock().unwrap();
    let counts = values.iter().filter(|(series, _)| series.starts_with(observe::GRACE_PERIODS));
    assert_eq!(counts.map(|(_, count)| count).sum::<f64>(), 1.0);
    let lines = lines.lock().unwrap();
    let warnings: Vec<_> = lines.iter().filter(|line| line.contains("grace period")).collect();
    let is_warning = |line: &str| line.starts_with("WARN") && line.contains("has been flushed");
    assert!(matches!(warnings[..], [line] if is_warning(line)), "{lines:#?}");
}
