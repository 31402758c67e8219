//! Set-up shared by the API tests.

use std::fmt::{Debug, Write as _};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Waker};
use std::time::Duration;

use leasehold::admin::{LockView, Query};
use leasehold::store::{ClaimId, Name, Store};
use leasehold::stores::memory::MemoryStore;
use leasehold::{Guard, Locks, Result, Status, clock};
use peak_alloc::PeakAlloc;
use tokio::task::JoinHandle;
use tracing::field::Field;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

/// Counts live allocations. Resident size would include the allocator's caches, which depend on timing.
#[global_allocator]
pub(crate) static MEMORY: PeakAlloc = PeakAlloc;

const TIMEOUT: Duration = secs(30);

/// The full path of the enclosing test.
macro_rules! this_test {
    () => {
        std::any::type_name_of_val(&|| ()).trim_end_matches("::{{closure}}")
    };
}

/// Runs the enclosing test in a separate process. For tests that change or measure process-wide state.
macro_rules! isolate {
    () => {
        if !crate::support::own_process::is_isolated(crate::common::this_test!()) {
            return;
        }
    };
}
pub(crate) use {isolate, this_test};

pub(crate) const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

pub(crate) const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

pub(crate) fn memory() -> (Arc<MemoryStore>, Locks) {
    locks_over(MemoryStore::new())
}

pub(crate) fn locks_over<S: Store>(store: S) -> (Arc<S>, Locks) {
    let store = Arc::new(store);
    (store.clone(), Locks::over(store).unwrap())
}

pub(crate) async fn view_of(store: &dyn Store, name: &str) -> LockView {
    store.inspect(&Query::One(Name::new(name).unwrap())).await.unwrap().items.remove(0)
}

pub(crate) async fn holder_of(store: &dyn Store, name: &str) -> Option<ClaimId> {
    view_of(store, name).await.holder.and_then(|holder| holder.id)
}

pub(crate) fn spawn_lock(mutex: leasehold::Mutex) -> JoinHandle<Result<Guard>> {
    tokio::spawn(async move { mutex.lock().await })
}

/// Polls a future once, with a waker that does nothing, and asserts that it is pending.
pub(crate) fn started<F: Future>(work: F) -> Pin<Box<F>> {
    let mut work = Box::pin(work);
    assert!(work.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
    work
}

pub(crate) async fn in_time<T>(what: &str, work: impl Future<Output = T>) -> T {
    let outcome = clock::timeout_at(clock::now().plus(TIMEOUT), work).await;
    outcome.unwrap_or_else(|| panic!("timed out waiting for {what}"))
}

/// Polls a condition. Times out well before the default TTL, so that an expiry cannot pass for a release.
pub(crate) async fn until<F: Future<Output = bool>>(what: &str, mut condition: impl FnMut() -> F) {
    let deadline = clock::now().plus(secs(20));
    while !condition().await {
        assert!(clock::now() < deadline, "timed out waiting until {what}");
        clock::sleep(ms(2)).await;
    }
}

/// [`until`] for a synchronous condition.
pub(crate) async fn until_true(what: &str, mut condition: impl FnMut() -> bool) {
    until(what, || std::future::ready(condition())).await;
}

/// Waits until renewals have extended the lease by `duration`.
pub(crate) async fn assert_renewed_for(guard: &Guard, duration: Duration) {
    let target = guard.valid_until().plus(duration);
    while guard.valid_until() < target && guard.status() != Status::Lost {
        guard.changed().await;
    }
    assert_eq!(guard.status(), Status::Held);
}

/// Installs a global subscriber that passes every event to `callback`.
pub(crate) fn on_event(callback: impl Fn(&Event<'_>) + Send + Sync + 'static) {
    struct Callback<F>(F);

    impl<F: Fn(&Event<'_>) + 'static> Subscriber for Callback<F> {
        fn enabled(&self, _: &Metadata<'_>) -> bool {
            true
        }
        fn new_span(&self, _: &Attributes<'_>) -> Id {
            Id::from_u64(1)
        }
        fn record(&self, _: &Id, _: &Record<'_>) {}
        fn record_follows_from(&self, _: &Id, _: &Id) {}
        fn event(&self, event: &Event<'_>) {
            self.0(event);
        }
        fn enter(&self, _: &Id) {}
        fn exit(&self, _: &Id) {}
    }
    tracing::subscriber::set_global_default(Callback(callback)).unwrap();
}

/// Records the level and text of every event that passes `filter`.
pub(crate) fn capture_log(filter: fn(&Metadata<'_>) -> bool) -> Arc<Mutex<Vec<(Level, String)>>> {
    let log = Arc::new(Mutex::new(Vec::new()));
    let sink = log.clone();
    on_event(move |event| {
        if filter(event.metadata()) {
            let mut text = String::new();
            event.record(&mut |field: &Field, value: &dyn Debug| write!(text, "{field}={value:?} ").unwrap());
            sink.lock().unwrap().push((*event.metadata().level(), text));
        }
    });
    log
}

/// Returns a function that takes the warnings since its last call.
pub(crate) fn warnings() -> impl Fn() -> Vec<String> {
    let log = capture_log(|event| *event.level() == Level::WARN);
    move || log.lock().unwrap().drain(..).map(|(_, text)| text).collect()
}

/// Asserts that there is one line, and that it has all these parts.
#[track_caller]
pub(crate) fn assert_one_line(lines: &[String], parts: &[&str]) {
    assert!(matches!(lines, [line] if parts.iter().all(|part| line.contains(part))), "{lines:#?}");
}

/// Panics without the hook. On a slow machine, printing a backtrace would stall the keeper for longer than a lease.
pub(crate) fn inject_panic() -> ! {
    std::panic::resume_unwind(Box::new("injected panic"));
}
