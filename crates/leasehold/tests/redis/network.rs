//! Network faults between the library and a real server: lost or late requests and replies, cut connections.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

use leasehold::{ErrorKind, Loss, NoneIfBusy, Released, Retry, Status, clock};
use leasehold_chaos::proxy::{Command, Fault};
use leasehold_chaos::{eventually, servers::RedisServer};
use pollster::block_on;

use crate::support::faults::client_process::{ClientProcess, child_url, send_to_parent};
use crate::support::faults::{connect, lock, lock_soon, ms, proxied, proxied_to, unlock};
use crate::support::own_process::test_path;
use crate::support::redis::multi_thread;
use crate::support::requests::redis::{about, acquires, releases, renews};

#[test]
fn lock_and_unlock_take_two_commands_and_two_round_trips() {
    let (_server, proxy, locks) = proxied();
    // Renewals would add to the count.
    let mutex = locks.mutex("a").ttl(ms(10_000)).renew(false);
    for round in 1..=20 {
        let guard = lock(&mutex);
        unlock(guard);
        assert_eq!((proxy.commands().len(), proxy.round_trips()), (2 * round, 2 * round as u64));
    }
    assert_eq!(proxy.accepted(), 1, "all on one connection");
    // A failed `try_lock` and a dropped guard also cost one command each.
    proxy.forget();
    let guard = lock(&mutex);
    let busy = block_on(mutex.try_lock()).unwrap_err();
    assert_eq!(busy.kind(), ErrorKind::Busy);
    assert!(busy.to_string().contains(&format!("token {}", guard.fencing_token())), "{busy}");
    drop(guard);
    block_on(locks.close());
    assert_eq!((proxy.count(acquires("a")), proxy.count(releases("a")), proxy.commands().len()), (2, 1, 3));
}

#[test]
fn uncontended_lock_and_unlock_make_eight_calls_inside_scripts() {
    const ROUNDS: usize = 20;
    let (server, _proxy, locks) = proxied();
    let mutex = locks.mutex("a").ttl(ms(10_000)).renew(false);
    let cycle = || unlock(lock(&mutex));
    cycle();
    server.cli(&["CONFIG", "RESETSTAT"]);
    (0..ROUNDS).for_each(|_| cycle());
    let stats = server.cli(&["INFO", "commandstats"]);
    let calls = |line: &str| -> Option<usize> {
        let (command, rest) = line.strip_prefix("cmdstat_")?.split_once(":calls=")?;
        let is_ours = !["evalsha", "config|resetstat"].contains(&command);
        is_ours.then(|| rest.split(',').next().unwrap().parse().unwrap())
    };
    let calls: usize = stats.lines().filter_map(calls).sum();
    // One grant may start a new retention period, which extends the last token's expiry.
    assert!((8 * ROUNDS..8 * ROUNDS + 5).contains(&calls), "{calls} calls: {stats}");
}

#[test]
fn late_acquire_has_no_effect_after_a_lost_guard_is_dropped() {
    // By default, a guard that has been renewed would outlast the flush.
    let (server, proxy, locks) = proxied_to(RedisServer::start(), "?grace=off");
    let late = proxy.inject(Fault::HoldRequest, acquires("a"));
    let mutex = locks.mutex("a").ttl(ms(2_000));
    let waiter = thread::spawn(move || lock(&mutex));
    late.wait();
    late.cut_client();
    let guard = waiter.join().unwrap();
    server.cli(&["FLUSHALL"]);
    assert_eq!(block_on(guard.lost()), Loss::Removed);
    drop(guard);
    block_on(locks.close());
    late.release();
    assert_eq!(server.cli(&["EXISTS", "a"]), "0", "the late request left an orphaned lock");
}

#[test]
fn late_renewal_does_not_recreate_the_lock() {
    let (server, proxy, locks) = proxied();
    let guard = lock(&locks.mutex("a").ttl(ms(6_000)));
    let late = proxy.inject(Fault::HoldRequest, renews("a"));
    late.wait();
    late.cut_client();
    server.cli(&["DEL", "a"]);
    late.release();
    assert_eq!(server.cli(&["EXISTS", "a"]), "0");
    assert_eq!(block_on(guard.lost()), Loss::Removed);
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::NotHeld);
}

#[test]
fn unanswered_renewal_makes_the_guard_unsure_until_the_next_reply() {
    let (_server, proxy, locks) = proxied();
    let guard = lock(&locks.mutex("a").ttl(ms(3_000)));
    let cut = proxy.inject(Fault::CutBeforeReply, renews("a"));
    // Hold back the following renewal to observe the status in between.
    let next = proxy.inject_nth(1, Fault::HoldReply, move |command| renews("a")(command));
    cut.wait();
    next.wait();
    assert_eq!(guard.status(), Status::Unsure);
    let until = guard.valid_until();
    let changed = guard.changed();
    next.release();
    block_on(changed);
    eventually("the lock is confirmed", || guard.status() == Status::Held);
    assert!(guard.valid_until() > until, "the lease was extended");
}

#[test]
fn refused_connection_fails_new_claims_but_not_waiters() {
    let (server, proxy, locks) = proxied();
    let holder = lock(&connect(&server.url()).mutex("a"));
    let mutex = locks.mutex("a").ttl(ms(10_000)).retry(Retry::constant(ms(20)));
    let waiter = thread::spawn({
        let mutex = mutex.clone();
        move || lock_soon(&mutex)
    });
    proxy.wait_for(2, acquires("a"));
    proxy.refuse(true);
    proxy.cut_all();
    eventually("the connection is cut", || proxy.open_connections() == 0);
    // A request sent just as the connection was cut fails as `Unknown` instead.
    eventually("the store notices the disconnect", || {
        block_on(mutex.try_lock()).none_if_busy().unwrap_err().kind() == ErrorKind::Unavailable
    });
    block_on(holder.unlock()).unwrap();
    proxy.refuse(false);
    unlock(waiter.join().unwrap());
}

#[test]
fn nothing_is_sent_for_a_lock_after_its_release() {
    let (_server, proxy, locks) = proxied();
    for forget in [false, true] {
        // The hard case is a renewal still in flight at the unlock.
        let guard = lock(&locks.mutex("a").ttl(ms(3_000)));
        proxy.wait_for(1, renews("a"));
        if forget {
            drop(guard);
            eventually("released", || proxy.count(releases("a")) == 1);
        } else {
            unlock(guard);
        }
        proxy.forget();
        // Three renewals of another lock show that several intervals have passed.
        let other = lock(&locks.mutex("b").ttl(ms(3_000)));
        proxy.wait_for(3, renews("b"));
        block_on(other.unlock()).unwrap();
        assert_eq!(proxy.count(|command| command.mentions("a")), 0);
        proxy.forget();
    }
    assert_eq!(proxy.count(about("a")), 0);
}

#[test]
fn repeated_connection_faults_keep_exclusion_and_leave_nothing() {
    const NAMES: usize = 4;
    const TASKS: usize = 64;
    const FAULTS: usize = 60;
    let (server, proxy, locks) = proxied_to(RedisServer::start(), "?timeout=400ms");
    let stop = Arc::new(AtomicBool::new(false));
    let inside: Arc<[AtomicU64; NAMES]> = Arc::default();
    let runtime = multi_thread(2);
    let tasks: Vec<_> = (0..TASKS)
        .map(|task| {
            let (stop, inside) = (stop.clone(), inside.clone());
            let mutex = locks.mutex(format!("storm-{}", task % NAMES)).ttl(ms(120_000));
            runtime.spawn(async move {
                let (mut granted, mut last) = (0, None);
                while !stop.load(Ordering::Relaxed) {
                    match mutex.lock().await {
                        Ok(guard) => {
                            assert_eq!(inside[task % NAMES].fetch_add(1, Ordering::SeqCst), 0, "two holders");
                            tokio::task::yield_now().await;
                            inside[task % NAMES].fetch_sub(1, Ordering::SeqCst);
                            assert!(Some(guard.fencing_token()) > last, "the token grew");
                            (granted, last) = (granted + 1, Some(guard.fencing_token()));
                            // Every fourth guard is dropped instead of unlocked.
                            if granted % 4 == 0 {
                                drop(guard);
                            } else if let Err(error) = guard.unlock().await {
                                assert!(error.is_transient(), "{error}");
                            }
                        }
                        Err(error) => assert!(error.is_transient(), "{error}"),
                    }
                }
                granted
            })
        })
        .collect();
    for number in 0..FAULTS {
        let fault = [Fault::CutBeforeReply, Fault::HoldRequest, Fault::CutBeforeRequest][number % 3];
        let hit = proxy.inject_nth(1 + number % 7, fault, Command::is_script);
        hit.wait();
        if fault == Fault::HoldRequest {
            // Deliver the request only after the client has moved on to a new connection.
            hit.cut_client();
            proxy.forget();
            proxy.wait_for(3, Command::is_script);
            hit.release();
        }
    }
    stop.store(true, Ordering::Relaxed);
    // Far less than the TTL, so an orphaned lock causes a timeout.
    let deadline = clock::now().plus(leasehold_chaos::WAIT_TIMEOUT);
    let mut granted = 0;
    for task in tasks {
        let ended = runtime.block_on(clock::timeout_at(deadline, task));
        granted += ended.expect("no lock is orphaned").unwrap();
    }
    assert!(granted > FAULTS as u64, "{granted} grants");
    block_on(locks.close());
    for name in 0..NAMES {
        assert_eq!(server.cli(&["EXISTS", &format!("storm-{name}")]), "0", "storm-{name} was left behind");
    }
}

#[test]
fn ten_thousand_locks_are_renewed_in_batches_of_a_hundred() {
    const LOCKS: usize = 10_000;
    let (_server, proxy, locks) = proxied_to(RedisServer::start(), "?timeout=6s");
    let guards: Vec<_> =
        (0..LOCKS).map(|n| lock(&locks.mutex(format!("lock-{n}")).ttl(ms(20_000)))).collect();
    let is_renewal = |command: &Command| {
        command.is_script() && command.args.iter().any(|arg| arg.starts_with(b"leasehold:index:"))
    };
    // The first renewals align the schedules. After that, one full interval is measured at the proxy.
    let renewed = |commands: &[Command]| -> usize {
        let keys = |command: &Command| -> usize {
            String::from_utf8_lossy(&command.args[2]).parse::<usize>().unwrap() - 1
        };
        commands.iter().filter(|command| is_renewal(command)).map(keys).sum()
    };
    // Ignore renewals made during set-up: on a slow machine they reach the count before the last lock is
    // renewed.
    proxy.forget();
    eventually("all were renewed twice", || renewed(&proxy.commands()) >= 2 * LOCKS);
    proxy.forget();
    eventually("all were renewed once more", || renewed(&proxy.commands()) >= LOCKS);
    let commands = proxy.commands();
    let (count, keys) = (commands.iter().filter(|command| is_renewal(command)).count(), renewed(&commands));
    assert!(count * 100 <= keys + 100 * 2, "{count} commands for {keys} renewals");
    // On a busy machine, some replies take longer than an interval.
    eventually("all are held", || guards.iter().all(|guard| guard.status() == Status::Held));
    drop(guards);
    block_on(locks.close());
}

#[test]
fn lease_counts_from_before_the_request_was_sent() {
    let (_server, proxy, locks) = proxied_to(RedisServer::start(), "?timeout=30s");
    // Longer than the margin for clock drift, which is a hundredth of the lease.
    let late = ms(1_000);
    proxy.delay_replies(late);
    let mutex = locks.mutex("a").ttl(ms(30_000));
    let guard = lock(&mutex.clone().renew(false));
    // The reply's delay is deducted from the lease.
    assert!(guard.remaining() + late < ms(30_000), "{:?}", guard.remaining());
    let left = block_on(guard.extend(ms(60_000))).unwrap();
    assert!(left.max(guard.remaining()) + late < ms(60_000), "{left:?}");
    proxy.delay_replies(ms(0));
    unlock(guard);

    // The same applies to background renewals.
    proxy.delay_replies(late);
    let guard = lock(&locks.mutex("b").ttl(ms(30_000)));
    let first = guard.valid_until();
    eventually("a delayed renewal completes", || guard.valid_until() > first);
    assert!(guard.remaining() + late < ms(30_000), "{:?}", guard.remaining());
}

#[test]
fn password_from_the_environment_may_end_with_a_newline() {
    if let Some(url) = child_url() {
        send_to_parent(&format!("{:?}", block_on(lock(&connect(&url).mutex("a")).unlock())));
        return;
    }
    let server = RedisServer::builder().requirepass("s3cret").start();
    let test = test_path!("password_from_the_environment_may_end_with_a_newline");
    let url = format!("redis://127.0.0.1:{}", server.port());
    let mut other = ClientProcess::start(test, &url, |command| {
        command.env("LEASEHOLD_REDIS_PASSWORD", "s3cret\r\n");
    });
    assert_eq!(other.receive(), "Ok(Released)");
}
