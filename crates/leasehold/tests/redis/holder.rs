//! Faults in the holder's process: an abrupt exit, a wrong clock, a runtime that is blocked or shut down.

use leasehold::{Released, Status};
use leasehold_chaos::proxy::Fault;
use leasehold_chaos::servers::RedisServer;
use leasehold_chaos::{eventually, wall_clock::WallClock};
use pollster::block_on;

use crate::support::faults::client_process::{ClientProcess, child_url, send_to_parent, wait_for_parent};
use crate::support::faults::{connect, lock, ms, proxied, unlock};
use crate::support::own_process::test_path;
use crate::support::redis::current_thread;
use crate::support::requests::redis::{releases, renews};

#[test]
fn guard_dropped_just_before_exit_is_released() {
    if let Some(url) = child_url() {
        // Long enough for a slow server.
        let connector = leasehold::Connector::new(url).close_timeout(ms(20_000));
        let guard = lock(&block_on(connector.connect()).unwrap().mutex("a"));
        send_to_parent("locked");
        wait_for_parent();
        drop(guard);
        std::process::exit(0);
    }
    let server = RedisServer::start();
    let test = test_path!("guard_dropped_just_before_exit_is_released");
    let mut other = ClientProcess::start(test, &server.url(), |_| {});
    assert_eq!((other.receive(), server.cli(&["EXISTS", "a"])), ("locked".to_owned(), "1".to_owned()));
    other.send_line();
    assert!(other.process.wait().unwrap().success());
    assert_eq!(server.cli(&["EXISTS", "a"]), "0");
}

#[test]
fn wrong_client_wall_clock_does_not_affect_locking() {
    if let Some(url) = child_url() {
        let guard = lock(&connect(&url).mutex("a").ttl(ms(20_000)));
        let is_plausible = |remaining| (ms(10_000)..ms(20_000)).contains(&remaining);
        send_to_parent(&format!("{:?} {}", guard.status(), is_plausible(guard.remaining())));
        wait_for_parent();
        send_to_parent(&format!("{:?} {}", guard.status(), is_plausible(guard.remaining())));
        eventually("confirmed", || guard.status() == Status::Held);
        send_to_parent(&format!("{} {:?}", is_plausible(guard.remaining()), block_on(guard.unlock())));
        return;
    }
    let (_server, proxy, _locks) = proxied();
    let url = format!("{}?timeout=20s", proxy.url());
    let folder = tempfile::tempdir().unwrap();
    let clock = WallClock::new(folder.path());
    for (initial_offset, then, seen) in [
        // A forward step looks like a suspended machine and needs revalidation. A backward step does not.
        (-3_600_000_000, 0, "Unsure true"),
        (3_600_000_000, 0, "Held true"),
    ] {
        clock.set_offset(initial_offset);
        // A renewal between the clock step and the status check would confirm the lock.
        let renewal = proxy.inject(Fault::HoldRequest, renews("a"));
        let test = test_path!("wrong_client_wall_clock_does_not_affect_locking");
        let mut other = ClientProcess::start(test, &url, |command| clock.apply_to(command));
        assert_eq!(other.receive(), "Held true");
        renewal.wait();
        clock.set_offset(then);
        other.send_line();
        assert_eq!(other.receive(), seen);
        renewal.release();
        assert_eq!(other.receive(), "true Ok(Released)");
    }
}

#[test]
fn guards_outlive_the_runtime_that_created_them() {
    let (server, proxy, locks) = proxied();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let guards = ["a", "b"].map(|name| {
        let mutex = locks.mutex(name).ttl(ms(5_000));
        runtime.block_on(runtime.spawn(async move { mutex.lock().await })).unwrap().unwrap()
    });
    runtime.shutdown_background();
    proxy.forget();
    proxy.wait_for(5, renews("a"));
    let [a, b] = guards;
    assert_eq!((a.status(), b.status()), (Status::Held, Status::Held));
    unlock(a);
    drop(b);
    block_on(locks.close());
    assert_eq!((proxy.count(releases("b")), server.cli(&["EXISTS", "a", "b"])), (1, "0".to_owned()));
}

/// The resident set size of this process, in bytes.
fn resident() -> usize {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
    line.trim().trim_end_matches(" kB").parse::<usize>().unwrap() * 1024
}

#[test]
fn ten_thousand_held_locks_take_less_than_two_kib_each() {
    const LOCKS: usize = 10_000;
    // Progress is reported in parts, or the parent would time out on a busy machine.
    const PARTS: usize = 5;
    if let Some(url) = child_url() {
        let locks = connect(&url);
        let take = |from, to| -> Vec<_> {
            (from..to).map(|n| lock(&locks.mutex(format!("lock-{n}")).ttl(ms(20_000)))).collect()
        };
        let few = take(0, 100);
        // Wait for a round of renewals before each measurement, to include their buffers.
        let renewed = |guard: &leasehold::Guard| block_on(guard.changed());
        renewed(few.last().unwrap());
        let before = resident();
        let mut many = Vec::with_capacity(LOCKS);
        for part in 0..PARTS {
            many.extend(take(100 + part * LOCKS / PARTS, 100 + (part + 1) * LOCKS / PARTS));
            send_to_parent("a part is locked");
        }
        (0..3).for_each(|_| renewed(many.last().unwrap()));
        send_to_parent(&(resident().saturating_sub(before) / LOCKS).to_string());
        std::process::exit(0);
    }
    let server = RedisServer::start();
    let mut other = ClientProcess::start(
        test_path!("ten_thousand_held_locks_take_less_than_two_kib_each"),
        &format!("{}?timeout=6s", server.url()),
        |_| {},
    );
    (0..PARTS).for_each(|_| assert_eq!(other.receive(), "a part is locked"));
    let bytes: usize = other.receive().parse().unwrap();
    assert!((100..2_048).contains(&bytes), "{bytes} bytes for each lock");
    println!("{bytes} bytes for each lock");
}

#[test]
fn blocked_executor_does_not_lose_the_lock() {
    let (_server, proxy, locks) = proxied();
    let runtime = current_thread();
    runtime.block_on(async {
        let guard = locks.mutex("a").ttl(ms(3_000)).lock().await.unwrap();
        // Blocks the only thread of this runtime for at least twenty renewals, nearly twice the TTL.
        proxy.wait_for(20, renews("a"));
        assert_eq!(guard.status(), Status::Held);
        assert_eq!(guard.unlock().await.unwrap(), Released::Released);
    });
}

#[test]
fn release_by_handle_leaves_no_tombstone() {
    let server = RedisServer::start();
    let handle = block_on(lock(&connect(&server.url()).mutex("a")).hand_over()).unwrap();
    assert_eq!(block_on(connect(&server.url()).release(&handle)).unwrap(), Released::Released);
    assert_eq!(server.cli(&["KEYS", "*:gone:*"]), "");
}
