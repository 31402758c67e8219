//! The default grace period in a planned failover, whose old master keeps running, and after a flush.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use leasehold::{NoneIfBusy, clock};
use leasehold_chaos::sentinel::{Deployment, Layout};
use pollster::block_on;

use crate::support::contest::Contest;
use crate::support::default_grace::{
    EVERY_MODE, assert_flush_is_outlasted, assert_kept, await_reclaims, hold_all,
};
use crate::support::faults::{HOUR, connect, lock_soon, ms, unlock};

/// The old master grants locks until its clients hear of the promotion. The new one has none of those.
#[test]
fn planned_failover_under_load_keeps_every_holder() {
    let deployment = Deployment::start().without_failover();
    let (url, is_over) = (deployment.url(), AtomicBool::new(false));
    let (locks, old) = (connect(&url), deployment.master());
    let mut guards = hold_all(&locks, &EVERY_MODE);
    let contest = Contest::start(&[url.clone(), url.clone(), url.clone()], "contended", ms(30_000));
    contest.wait_for_grants(10);

    let new = thread::scope(|scope| {
        let collector = scope.spawn(|| {
            let mut taken = Vec::new();
            // The bound ends this thread if the failover panics.
            for number in (0..10_000).take_while(|_| !is_over.load(Ordering::Relaxed)) {
                taken.extend(
                    block_on(locks.mutex(format!("n{number}")).ttl(HOUR).try_lock())
                        .none_if_busy()
                        .ok()
                        .flatten(),
                );
                block_on(clock::sleep(ms(20)));
            }
            taken
        });
        let new = deployment.fail_over();
        is_over.store(true, Ordering::Relaxed);
        guards.extend(collector.join().unwrap());
        new
    });
    assert_ne!(new, old);
    await_reclaims(&connect(&(deployment.servers[new].url() + "?grace=off")), &guards);
    assert_kept(&deployment.servers[new].url(), guards);
    contest.wait_for_grants(10);
    contest.stop_and_check();
}

#[test]
fn holders_outlast_a_flush_before_and_after_a_failover() {
    let deployment = Layout::default().own_clocks().start().without_failover();
    let url = deployment.url();
    let guards = hold_all(&connect(&url), &EVERY_MODE);
    assert_flush_is_outlasted(&deployment.servers[deployment.master()], "FLUSHALL", 0, &url, &guards);

    let new = &deployment.servers[deployment.fail_over()];
    // This outlasts the period of the promotion.
    unlock(lock_soon(&connect(&url).mutex("other")));
    assert_flush_is_outlasted(new, "FLUSHDB", 0, &url, &guards);
    assert_kept(&url, guards);
}
