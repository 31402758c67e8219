//! The blocking API called from async code, where it can block the thread that it is waiting for.

use std::thread;

use leasehold::blocking::{Locks, connect};
use tracing::Level;

use crate::common::{capture_log, isolate, ms};

/// Waits for a lock that another thread releases after `millis`.
fn wait_for(locks: &Locks, millis: u64) {
    let guard = locks.mutex("a").lock().unwrap();
    let release = thread::spawn(move || {
        pollster::block_on(leasehold::clock::sleep(ms(millis)));
        drop(guard);
    });
    locks.mutex("a").lock().unwrap().unlock().unwrap();
    release.join().unwrap();
}

#[test]
fn only_a_long_wait_on_an_executor_thread_logs_a_warning() {
    isolate!();
    let warnings = capture_log(|event| *event.level() <= Level::WARN);
    let locks = connect("memory:").unwrap();
    let multi_thread = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().unwrap();
    let current_thread = tokio::runtime::Builder::new_current_thread().build().unwrap();

    wait_for(&locks, 1_300);
    multi_thread.block_on(async {
        let (blocking, spawned) = (locks.clone(), locks.clone());
        tokio::task::spawn_blocking(move || wait_for(&blocking, 1_300)).await.unwrap();
        tokio::spawn(async move { tokio::task::block_in_place(|| wait_for(&spawned, 1_300)) }).await.unwrap();
    });
    current_thread.block_on(async { wait_for(&locks, 200) });
    assert_eq!(*warnings.lock().unwrap(), []);

    current_thread.block_on(async { wait_for(&locks, 1_300) });
    let spawned = locks.clone();
    multi_thread
        .block_on(async move { tokio::spawn(async move { wait_for(&spawned, 1_300) }).await.unwrap() });
    let logged = warnings.lock().unwrap().clone();
    assert_eq!(logged.len(), 2, "{logged:?}");
    assert!(
        logged.iter().all(|(_, text)| text.contains("within async code") && text.contains("spawn_blocking")),
        "{logged:?}"
    );
}
