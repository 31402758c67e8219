//! User code that panics when the library calls it (wakers and log subscribers) affects no lock and no other
//! caller.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use leasehold::keyed::KeyedLocks;
use leasehold::stores::memory::{Fault, Verb};
use leasehold::stores::sqlite::{Options, SqliteStore};
use leasehold::{Locks, NoneIfBusy, Released, clock};
use leasehold_chaos::eventually;
use pollster::block_on;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Metadata, Subscriber};

use crate::common::{assert_renewed_for, inject_panic, isolate, memory, ms, secs};

const TTL: Duration = secs(2);

/// Runs `work` with a timeout that does not depend on the library's timer thread, which may have died.
fn within<T: Send + 'static>(what: &str, work: impl Future<Output = T> + Send + 'static) -> T {
    let (sender, outcome) = std::sync::mpsc::channel();
    std::thread::spawn(move || sender.send(block_on(work)));
    outcome.recv_timeout(ms(20_000)).unwrap_or_else(|_| panic!("timed out waiting for {what}"))
}

/// Panics like the waker of a simple executor whose queue is full.
struct PanickingWaker;

impl Wake for PanickingWaker {
    fn wake(self: Arc<Self>) {
        inject_panic();
    }
}

/// Polls `work` once with a panicking waker. Returns `None` if it completed.
fn try_start<F: Future>(work: F) -> Option<Pin<Box<F>>> {
    let mut work = Box::pin(work);
    let waker = Waker::from(Arc::new(PanickingWaker));
    let is_pending = matches!(work.as_mut().poll(&mut Context::from_waker(&waker)), Poll::Pending);
    is_pending.then_some(work)
}

fn start<F: Future>(work: F) -> Pin<Box<F>> {
    try_start(work).expect("the future is pending")
}

/// Renewal needs both the timer thread and the keeper.
fn assert_renewed(guard: leasehold::Guard) {
    within("renewals", async move { assert_renewed_for(&guard, 2 * TTL).await });
}

#[test]
fn timer_thread_survives_a_panicking_waker() {
    let (_store, locks) = memory();
    let guard = block_on(locks.mutex("a").ttl(TTL).lock()).unwrap();
    let panicking = start(clock::sleep(ms(100)));
    within("a sleep", clock::sleep(ms(200)));
    assert_renewed(guard);
    drop(panicking);
}

#[test]
fn keeper_survives_a_panicking_waker_and_notifies_the_others() {
    let (_store, locks) = memory();
    // The leases outlast the wait, so only a renewal can bring the notification.
    let [one, other] = ["a", "b"].map(|name| block_on(locks.mutex(name).ttl(secs(30)).lock()).unwrap());
    let panicking = [start(one.lost()), start(one.lost())];
    let changed = one.changed();
    within("the notification", changed);
    assert_renewed(other);
    assert_renewed(one);
    drop(panicking);
}

#[test]
fn sqlite_worker_survives_a_panicking_waker() {
    let dir = tempfile::tempdir().unwrap();
    let url = format!("sqlite:{}", dir.path().join("locks.db").display());
    let locks = within("the connection", async move { leasehold::connect(&url).await }).unwrap();
    let mutexes: Vec<_> = (0..100).map(|number| locks.mutex(format!("a:{number}"))).collect();
    // Some replies arrive before the first poll returns.
    let panicking: Vec<_> = mutexes.iter().filter_map(|mutex| try_start(mutex.lock())).collect();
    assert!(!panicking.is_empty());
    let next = locks.mutex("b").ttl(TTL);
    let guard = within("the next reply", async move { next.lock().await }).unwrap();
    assert_renewed(guard);
    drop(panicking);
}

/// Panics on every event, and whenever a span is updated, exited or closed.
struct PanickingSubscriber;

impl Subscriber for PanickingSubscriber {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        true
    }
    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }
    fn record(&self, _: &Id, _: &Record<'_>) {
        inject_panic();
    }
    fn record_follows_from(&self, _: &Id, _: &Id) {
        inject_panic();
    }
    fn event(&self, _: &Event<'_>) {
        inject_panic();
    }
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {
        inject_panic();
    }
    fn try_close(&self, _: Id) -> bool {
        inject_panic();
    }
}

fn install_subscriber() {
    tracing::subscriber::set_global_default(PanickingSubscriber).unwrap();
}

#[test]
fn panicking_subscriber_orphans_no_lock() {
    isolate!();
    install_subscriber();
    let (store, locks) = memory();
    let guard = block_on(locks.mutex("a").ttl(TTL).lock()).unwrap();
    assert!(block_on(locks.mutex("a").try_lock()).none_if_busy().unwrap().is_none());
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::Released);
    drop(block_on(locks.mutex("a").lock()).unwrap());
    // A loss is still reported.
    let guard = block_on(locks.mutex("b").ttl(TTL).renew(false).lock()).unwrap();
    within("the loss", guard.lost());
    drop(guard);
    within("all releases", locks.close());
    assert_eq!(store.calls(Verb::Release), 3);
}

#[test]
fn panicking_subscriber_does_not_stop_release_retries() {
    isolate!();
    install_subscriber();
    let (store, locks) = memory();
    let guard = block_on(locks.mutex("a").lock()).unwrap();
    store.inject(Verb::Release, [Fault::Refuse; 3]);
    drop(guard);
    within("all releases", locks.clone().close());
    assert_eq!(store.calls(Verb::Release), 4);
    assert!(block_on(locks.mutex("a").try_lock()).none_if_busy().unwrap().is_some());
}

#[test]
fn sqlite_worker_survives_a_panicking_subscriber() {
    isolate!();
    install_subscriber();
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("locks.db");
    let [here, there] = [(); 2].map(|()| {
        let store = SqliteStore::open(&path, &Options::default()).unwrap();
        Locks::over(Arc::new(store)).unwrap()
    });
    let guard = block_on(here.mutex("a").lock()).unwrap();
    let next = there.mutex("a");
    let next = std::thread::spawn(move || block_on(next.lock()));
    // Without its wake pipe the waiter cannot be notified, which the worker logs.
    let wake_pipe = || {
        let mut files = std::fs::read_dir(dir.path().join("locks.db-live")).unwrap().map(Result::unwrap);
        files.find(|file| file.path().extension().is_some_and(|end| end == "bell"))
    };
    eventually("the waiter has a wake pipe", || wake_pipe().is_some());
    std::fs::remove_file(wake_pipe().unwrap().path()).unwrap();
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::Released);
    let next = within("the wait", async move { next.join().unwrap() }).unwrap();
    assert_eq!(block_on(next.unlock()).unwrap(), Released::Released);
    assert!(block_on(here.mutex("a").try_lock()).none_if_busy().unwrap().is_some());
}

#[test]
fn key_table_and_sweeper_survive_a_panicking_subscriber() {
    isolate!();
    install_subscriber();
    let (store, locks) = memory();
    let keys = KeyedLocks::new(&locks).ttl(ms(1_500));
    // This key keeps the sweeper thread running.
    block_on(keys.clone().ttl(ms(600_000)).acquire(format_args!("stays"))).unwrap();
    // The second round shows that the sweeper survived the first.
    for count in 1..=2 {
        let token = block_on(keys.acquire(format_args!("a"))).unwrap();
        let left = block_on(keys.extend(format_args!("a"), ms(2_000))).unwrap();
        assert!(token.get() > 0 && left < ms(2_000));
        eventually("the expired key is swept", || store.calls(Verb::Release) >= count);
    }
    block_on(keys.acquire(format_args!("a"))).unwrap();
    assert_eq!(block_on(keys.release(format_args!("a"))).unwrap(), Released::Released);
}
