//! Constant contention for one lock while the master is repeatedly killed, frozen or demoted.
//! `LEASEHOLD_TEST_FAILOVERS` sets the number of rounds (default 3).

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;

use leasehold::clock;
use leasehold_chaos::checker::{Hold, boot_nanos};
use leasehold_chaos::eventually;
use leasehold_chaos::sentinel::Deployment;
use pollster::block_on;

use crate::support::faults::{connect, in_time, ms};
use crate::support::redis::assert_all_keys_expire;

const WORKERS: usize = 4;
const NAME: &str = "churn";
/// How long after a promotion a holder may be unaware of its loss, in nanoseconds. Exclusion is not
/// guaranteed until then, because the lock may have been lost with the master.
const MAX_NOTIFY_DELAY: u64 = 2_000_000_000;
/// How many holds must follow each failover's window. A single one proves little, because the new master may
/// still have released claims in its queue.
const HOLDS_AFTER: usize = 50;
/// The timeout for one wait, in milliseconds. An orphaned lock outlasts it, even with the lease of a hand-off.
const MAX_WAIT: u64 = 20_000;

/// The time from a master's failure until all of its holders must have been notified.
#[derive(Debug)]
struct Window {
    kind: &'static str,
    started: u64,
    promoted: u64,
}

impl Window {
    fn ends(&self) -> u64 {
        self.promoted + MAX_NOTIFY_DELAY
    }

    fn holds(&self, at: u64) -> bool {
        (self.started..self.ends()).contains(&at)
    }
}

fn work(url: &str, holds: &Mutex<Vec<Hold>>, stop: &AtomicBool) {
    let locks = connect(url);
    let mutex = locks.mutex(NAME).ttl(ms(600_000));
    let mut turn = 0_u64;
    while !stop.load(Ordering::Relaxed) {
        let deadline = clock::now().plus(ms(MAX_WAIT));
        let reply = block_on(clock::timeout_at(deadline, mutex.lock()));
        let guard = match reply.expect("the wait finishes") {
            Ok(guard) => guard,
            Err(error) => {
                assert!(error.is_transient(), "{error}");
                block_on(clock::sleep(ms(10)));
                continue;
            }
        };
        let start = boot_nanos();
        block_on(clock::sleep(clock::jitter(ms(20))));
        // A hold only counts if its lease is still valid.
        if !guard.remaining().is_zero() {
            let hold = Hold { start, end: boot_nanos(), token: guard.fencing_token().get() };
            holds.lock().unwrap().push(hold);
        }
        turn += 1;
        if turn.is_multiple_of(3) {
            drop(guard);
        } else {
            let _ = block_on(guard.unlock());
        }
    }
    in_time("the last release is done", locks.close());
}

/// Causes one failover and then restores the old master as a replica.
fn fail_over(deployment: &mut Deployment, number: usize, holds: &Mutex<Vec<Hold>>) -> Window {
    deployment.settle();
    let old = deployment.master();
    let started = boot_nanos();
    let (kind, promoted) = match number % 3 {
        0 => {
            deployment.servers[old].kill9();
            deployment.promoted(old);
            ("killed", boot_nanos())
        }
        1 => {
            deployment.servers[old].pause();
            deployment.promoted(old);
            let promoted = boot_nanos();
            deployment.servers[old].resume();
            ("frozen", promoted)
        }
        _ => {
            deployment.fail_over();
            ("stepped down", boot_nanos())
        }
    };
    let window = Window { kind, started, promoted };
    eventually("the workers make progress on the new master", || {
        holds.lock().unwrap().iter().filter(|hold| hold.start >= window.ends()).count() >= HOLDS_AFTER
    });
    if kind == "killed" {
        deployment.revive(old);
    }
    window
}

/// Asserts that holds never overlap and tokens grow, except within failover windows.
fn check_history(holds: &mut [Hold], windows: &[Window]) {
    holds.sort_by_key(|hold| hold.start);
    let (mut last_end, mut last_token, mut unsure, mut overlaps) = (0, 0, 0, 0);
    for hold in holds.iter() {
        let in_window = windows.iter().any(|window| window.holds(hold.start));
        unsure += usize::from(in_window);
        overlaps += usize::from(hold.start < last_end);
        assert!(in_window || hold.start >= last_end, "{hold:?} begins before another ends: {windows:?}");
        assert!(in_window || hold.token > last_token, "{hold:?} comes after token {last_token}: {windows:?}");
        last_end = last_end.max(hold.end);
        last_token = last_token.max(hold.token);
    }
    println!("{} holds, {unsure} of them around a failover, {overlaps} overlaps there", holds.len());
    for window in windows {
        let first = holds.iter().map(|hold| hold.start).find(|start| *start >= window.promoted);
        let waited = first.expect("the lock was granted after the promotion") - window.promoted;
        println!(
            "master {}: promoted after {} ms, first grant {} us later",
            window.kind,
            (window.promoted - window.started) / 1_000_000,
            waited / 1_000
        );
    }
}

#[test]
fn repeated_failovers_keep_tokens_growing_and_waiters_progressing() {
    let rounds = std::env::var("LEASEHOLD_TEST_FAILOVERS").map_or(3, |text| text.parse().unwrap());
    let mut deployment = Deployment::start();
    let url = deployment.url();
    let (holds, stop) = (Arc::new(Mutex::new(Vec::new())), Arc::new(AtomicBool::new(false)));
    let workers: Vec<_> = (0..WORKERS)
        .map(|_| {
            let (url, holds, stop) = (url.clone(), holds.clone(), stop.clone());
            thread::spawn(move || work(&url, &holds, &stop))
        })
        .collect();
    eventually("the workers are running", || holds.lock().unwrap().len() > 100);
    let windows: Vec<_> = (0..rounds).map(|number| fail_over(&mut deployment, number, &holds)).collect();
    stop.store(true, Ordering::Relaxed);
    for worker in workers {
        worker.join().unwrap();
    }
    check_history(&mut holds.lock().unwrap(), &windows);
    // Keys whose removal the new master missed may remain, but they must expire.
    let master = &deployment.servers[deployment.master()];
    eventually("the lock is free", || master.cli(&["EXISTS", NAME]) == "0");
    assert_all_keys_expire(master);
}
