//! Many waiters in one process, on a high-latency connection.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use leasehold::{Mutex, clock};
use leasehold_chaos::eventually;
use leasehold_chaos::servers::RedisServer;
use pollster::block_on;
use tokio::runtime::Runtime;

use crate::support::faults::{Waiter, lock, ms, proxied_to, queue_len};
use crate::support::redis::current_thread;
use crate::support::requests::redis::{about, acquires, refreshes};

/// Spawns a waiter that increments `asked` when it starts.
fn wait_for(runtime: &Runtime, mutex: &Mutex, asked: &Arc<AtomicUsize>) {
    let (mutex, asked) = (mutex.clone(), asked.clone());
    runtime.spawn(async move {
        asked.fetch_add(1, Ordering::Relaxed);
        mutex.lock().await.map(drop)
    });
}

#[test]
fn refresh_may_span_several_commands_that_together_exceed_the_timeout() {
    let (server, proxy, locks) = proxied_to(RedisServer::start(), "?timeout=600ms");
    let _holder = lock(&locks.mutex("a"));
    let _waiter = Waiter::start(&locks.mutex("a"));
    // The first refresh loads the script.
    proxy.wait_for(2, refreshes("a"));
    let runtime = current_thread();
    for count in (101..=501).step_by(100) {
        // A busy machine can exceed the short timeout while they join.
        let mutex = locks.mutex("a").wait_for_store(true);
        (0..100).for_each(|_| wait_for(&runtime, &mutex, &Arc::default()));
        eventually("the waiters are queued", || {
            runtime.block_on(clock::sleep(ms(10)));
            queue_len(&server, "a") >= count
        });
    }
    proxy.delay_replies(ms(130));
    proxy.forget();
    proxy.wait_for(1, refreshes("a"));
    let started = clock::now();
    // Six commands for 501 claims, and then nothing until the next refresh.
    proxy.wait_for(7, refreshes("a"));
    let passed = clock::now().since(started);
    assert!(passed > ms(1_500), "refreshed again after {passed:?}");
    assert_eq!(proxy.count(acquires("a")), 0, "no waiter had to rejoin");
}

#[test]
fn burst_of_waiters_does_not_delay_other_locks() {
    let (server, proxy, locks) = proxied_to(RedisServer::start(), "?timeout=10s");
    let _holder = lock(&locks.mutex("a"));
    let _waiters: Vec<_> = (0..20).map(|_| Waiter::start(&locks.mutex("a"))).collect();
    let runtime = current_thread();
    proxy.delay_replies(ms(10));
    proxy.forget();
    let asked = Arc::default();
    (0..1_000).for_each(|_| wait_for(&runtime, &locks.mutex("a"), &asked));
    let mut before = 0;
    let guard = runtime.block_on(async {
        while asked.load(Ordering::Relaxed) < 1_000 {
            tokio::task::yield_now().await;
        }
        before = proxy.count(about("a"));
        locks.mutex("b").lock().await.unwrap()
    });
    let waited = proxy.commands().iter().position(acquires("b")).unwrap() - before;
    assert!(waited < 40, "the lock waited behind {waited} commands");
    eventually("all waiters are queued", || {
        runtime.block_on(clock::sleep(ms(10)));
        queue_len(&server, "a") == 1_020
    });
    assert!(proxy.count(about("a")) >= 100);
    block_on(guard.unlock()).unwrap();
}
