//! The release of a dropped guard: `drop` sends it, and the next claim follows it without waiting.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Waker};

use futures_util::FutureExt;
use futures_util::future::join_all;
use leasehold::{Locks, Mode, NoneIfBusy};
use leasehold_chaos::eventually;
use leasehold_chaos::proxy::{Command, Fault};
use leasehold_chaos::servers::RedisServer;

use crate::direct::{cycle, service, were_direct};
use crate::support::faults::{ms, proxied_to};
use crate::support::own_process::{is_isolated, test_path};
use crate::support::redis::{current_thread, has_key, multi_thread};
use crate::support::requests::redis::{acquires, releases, subscribes};

#[test]
fn claim_follows_the_release_on_its_socket_before_the_reply() {
    let (server, proxy, locks, runtime) = service("?timeout=10m");
    let _entered = runtime.enter();
    let first = runtime.block_on(locks.mutex("a").lock()).unwrap();
    let token = first.fencing_token();
    proxy.forget();
    server.pause();
    drop(first);
    // Under this load, the claim shares a command.
    let mut others = Box::pin(join_all(
        (0..20).map(|number| locks.mutex(format!("n{number}")).try_lock().map(NoneIfBusy::none_if_busy)),
    ));
    let mut second = Box::pin(locks.mutex("a").lock());
    let cx = &mut Context::from_waker(Waker::noop());
    assert!(others.as_mut().poll(cx).is_pending() && second.as_mut().poll(cx).is_pending());
    proxy.wait_for(1, acquires("a"));
    server.resume();
    assert!(runtime.block_on(second).unwrap().fencing_token() > token);
    let socket =
        |matches: &dyn Fn(&Command) -> bool| proxy.commands().into_iter().find(matches).unwrap().connection;
    assert_eq!(socket(&acquires("a")), socket(&releases("a")));
    assert_eq!(were_direct(&proxy, acquires("a")), [true]);
}

/// Each task locks a name of its own and drops the guard, again and again.
async fn drop_and_lock_again(locks: Locks, tasks: usize, mode: Mode) {
    // The server learns the script.
    cycle(&locks, "warm-up").await;
    let task = |number| {
        let mutex = locks.mutex(format!("n{number}"));
        tokio::spawn(async move {
            for _ in 0..600 / tasks {
                drop(mutex.clone().mode(mode).lock().await.unwrap());
                drop(mutex.lock().await.unwrap());
            }
        })
    };
    join_all((0..tasks).map(task)).await.into_iter().for_each(Result::unwrap);
    locks.close().await;
}

#[test]
fn task_that_is_alone_on_its_name_never_finds_it_busy() {
    let permits = Mode::Permit { count: 2, of: 3 };
    for (parameters, runtime, tasks, mode) in [
        ("?timeout=10m", multi_thread(2), 1, Mode::Exclusive),
        ("?timeout=10m", multi_thread(2), 6, Mode::Shared),
        ("?timeout=10m", multi_thread(2), 12, permits),
        ("?timeout=10m", multi_thread(2), 60, Mode::Exclusive),
        ("?timeout=10m", current_thread(), 3, Mode::Exclusive),
        ("?timeout=10m&direct=no", multi_thread(2), 3, Mode::Exclusive),
    ] {
        let (server, proxy, locks) = proxied_to(RedisServer::start(), parameters);
        runtime.block_on(drop_and_lock_again(locks, tasks, mode));
        // A process subscribes when it first finds a lock busy.
        assert_eq!(proxy.count(subscribes), 0, "{tasks} tasks, {mode}, {parameters}");
        assert_eq!(server.cli(&["KEYS", "n*"]), "");
    }
}

#[test]
fn release_arrives_although_the_only_worker_blocks_after_the_drop() {
    let (server, _proxy, locks, runtime) = service("?timeout=10m");
    let task = runtime.spawn(async move {
        drop(locks.mutex("a").lock().await.unwrap());
        eventually("the lock is released", || !has_key(&server, "a"));
        // The keeper reads the reply, although this runtime reports no events.
        pollster::block_on(locks.close());
    });
    pollster::block_on(task).unwrap();
}

#[test]
fn lost_release_is_sent_again() {
    for fault in [Fault::CutBeforeRequest, Fault::CutBeforeReply] {
        let (server, proxy, locks, runtime) = service("?timeout=10m");
        let cut = proxy.inject(fault, releases("a"));
        runtime.block_on(async { drop(locks.mutex("a").ttl(ms(600_000)).lock().await) });
        proxy.wait_for(2, releases("a"));
        runtime.block_on(locks.close());
        assert!(cut.happened() && !has_key(&server, "a"));
    }
}

#[test]
fn release_is_sent_again_if_the_server_has_lost_the_script() {
    let (server, _proxy, locks, runtime) = service("?timeout=10m");
    runtime.block_on(async {
        let guard = locks.mutex("a").lock().await.unwrap();
        server.cli(&["SCRIPT", "FLUSH"]);
        drop(guard);
        assert!(locks.mutex("a").try_lock().await.none_if_busy().unwrap().is_some());
    });
}

#[test]
fn guard_that_a_runtime_drops_as_it_shuts_down_is_released() {
    let (server, _proxy, locks, runtime) = service("?timeout=10m");
    let guard = runtime.block_on(locks.mutex("a").lock()).unwrap();
    runtime.spawn(async move {
        let _guard = guard;
        std::future::pending::<()>().await;
    });
    drop(runtime);
    pollster::block_on(locks.close());
    assert!(!has_key(&server, "a"));
}

#[test]
fn drop_on_a_runtime_without_io_runs_no_panic_hook() {
    static PANICS: AtomicUsize = AtomicUsize::new(0);
    if !is_isolated(test_path!("drop_on_a_runtime_without_io_runs_no_panic_hook")) {
        return;
    }
    let (server, _proxy, locks, runtime) = service("?timeout=10m");
    let pool = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().unwrap();
    std::panic::set_hook(Box::new(|_| _ = PANICS.fetch_add(1, Ordering::Relaxed)));
    for _ in 0..20 {
        let guard = runtime.block_on(locks.mutex("a").lock()).unwrap();
        pool.block_on(async { drop(guard) });
    }
    runtime.block_on(locks.close());
    drop(std::panic::take_hook());
    assert_eq!(PANICS.load(Ordering::Relaxed), 0);
    assert!(!has_key(&server, "a"));
}
