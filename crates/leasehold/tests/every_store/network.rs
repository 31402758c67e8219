//! Requests and replies that are lost or late, and partitions. No fault may orphan a lock, repeat a grant or
//! affect the next holder.
#![allow(clippy::unwrap_used, reason = "a test")]

use std::thread;
use std::time::Duration;

use leasehold::{ErrorKind, Guard, Locks, Loss, Mutex, Released, Status, clock};
use leasehold_chaos::proxy::Fault;
use leasehold_chaos::{WAIT_TIMEOUT, eventually, on_every_store};
use pollster::block_on;

use crate::proxied::{Injected, Proxied, Request};
use crate::support::faults::{Waiter, abandon, lock, ms, unlock};

/// So long that no scenario can pass because of an expiry.
const LONG_TTL: Duration = Duration::from_secs(600);

on_every_store! {
    [
        acquire_with_a_lost_reply_is_resent_and_granted_once
        unanswered_acquire_fails_as_unknown_and_is_released
        lost_acquire_request_is_resent
        acquire_cancelled_before_its_reply_leaves_nothing
        late_acquire_has_no_effect_after_cancellation
        late_acquire_has_no_effect_after_unlock
        release_with_a_lost_reply_passes_the_lock_on_once
        lost_release_request_is_resent
        unlock_cancelled_before_its_reply_still_releases
        late_release_leaves_the_next_holder_alone
        renewal_with_a_lost_reply_keeps_the_lock
        short_partition_does_not_lose_the_lock
        partitioned_holder_loses_the_lock_before_the_next_grant
    ];
    via behind_proxy;
    gate redis postgres etcd consul;
    except sqlite: "it has no network";
    except quorum changing_ring: "a call is several requests, whose faults the program `several` tests";
    except kubernetes: "each call rewrites the Lease, so a proxy cannot tell the calls apart";
    also etcd_3_4: Proxied::etcd_3_4();
}

fn behind_proxy(network: impl Into<Proxied>, scenario: fn(&Proxied)) {
    scenario(&network.into());
}

/// Two clients of one lock. Only the first goes through the proxy.
fn clients(network: &Proxied) -> (Locks, Mutex, Mutex) {
    let locks = network.client();
    let mutex = |locks: &Locks| locks.mutex(network.name()).ttl(LONG_TTL);
    let (proxied, direct) = (mutex(&locks), mutex(network.direct_client()));
    (locks, proxied, direct)
}

/// Locks, asserting that this takes far less time than any lease.
#[track_caller]
fn lock_soon(mutex: &Mutex) -> Guard {
    block_on(mutex.lock_for(WAIT_TIMEOUT)).expect("the lock is free in time")
}

#[track_caller]
fn wait_for_renewal(guard: &Guard) {
    let until = guard.valid_until();
    eventually("the lock is renewed", || guard.valid_until() > until && guard.status() == Status::Held);
}

/// Asserts that the server still renews and then releases the guard.
#[track_caller]
fn assert_still_held(guard: Guard) {
    block_on(guard.extend(LONG_TTL)).unwrap();
    assert_eq!(guard.status(), Status::Held);
    unlock(guard);
}

fn acquire_with_a_lost_reply_is_resent_and_granted_once(network: &Proxied) {
    let (_locks, mutex, _) = clients(network);
    let reply = network.inject(Fault::HoldReply, Request::Acquire);
    let locking = thread::spawn(move || lock(&mutex));
    eventually("the first request is granted", || network.holders_token().is_some());
    let first = network.holders_token();
    reply.cut_client();
    let guard = locking.join().unwrap();
    assert_eq!((Some(guard.fencing_token()), guard.status()), (first, Status::Held));
    assert_eq!(network.count(Request::Acquire), 2);
    unlock(guard);
    assert!(network.is_free());
}

fn unanswered_acquire_fails_as_unknown_and_is_released(network: &Proxied) {
    let (_locks, mutex, _) = clients(network);
    let cuts = [(); 3].map(|()| network.inject(Fault::CutBeforeReply, Request::Acquire));
    let error = block_on(mutex.lock()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unknown, "{error}");
    assert!(error.to_string().contains(network.name()), "the error names the lock: {error}");
    assert!(cuts.iter().all(Injected::happened));
    eventually("the lock is freed in the background", || network.is_free());
    unlock(lock_soon(&mutex));
}

fn lost_acquire_request_is_resent(network: &Proxied) {
    let (_locks, mutex, _) = clients(network);
    let cut = network.inject(Fault::CutBeforeRequest, Request::Acquire);
    unlock(lock_soon(&mutex));
    assert!(cut.happened() && network.is_free());
}

fn acquire_cancelled_before_its_reply_leaves_nothing(network: &Proxied) {
    let (locks, mutex, direct) = clients(network);
    let reply = network.inject(Fault::HoldReply, Request::Acquire);
    abandon(mutex.lock(), || reply.happened() && !network.is_free());
    reply.release();
    // Closing waits for the background release.
    block_on(locks.close());
    assert!(network.is_free());
    // On Consul, this also shows that no lock-delay applies.
    unlock(block_on(direct.try_lock()).expect("the lock is free"));
}

fn late_acquire_has_no_effect_after_cancellation(network: &Proxied) {
    let (locks, mutex, _) = clients(network);
    for is_waiting in [true, false] {
        let late = network.inject(Fault::HoldRequest, Request::Acquire);
        if is_waiting {
            abandon(mutex.lock(), || late.happened());
        } else {
            abandon(mutex.try_lock(), || late.happened());
        }
        // The connection breaks with the request in flight, so the claim is released on a new one.
        late.cut_client();
        block_on(locks.clone().close());
        late.deliver_late();
        assert!(network.is_free(), "the late request left an orphaned lock");
        unlock(lock_soon(&mutex));
    }
}

fn late_acquire_has_no_effect_after_unlock(network: &Proxied) {
    let (_locks, mutex, direct) = clients(network);
    let late = network.inject(Fault::HoldRequest, Request::Acquire);
    let locking = thread::spawn(move || lock(&mutex));
    late.cut_client();
    let guard = locking.join().unwrap();
    assert_eq!(network.count(Request::Acquire), 2, "the claim is resent on a new connection");
    assert_eq!(network.holders_token(), Some(guard.fencing_token()));
    unlock(guard);
    late.deliver_late();
    assert!(network.is_free(), "the late request left an orphaned lock");
    unlock(lock_soon(&direct));
}

fn release_with_a_lost_reply_passes_the_lock_on_once(network: &Proxied) {
    let (locks, mutex, direct) = clients(network);
    let guard = lock(&mutex);
    let (token, waiter) = (guard.fencing_token(), Waiter::start(&direct));
    let cut = network.inject(Fault::CutBeforeReply, Request::Release);
    // A retry cannot tell whether the first request released the lock, or the lock had been lost.
    let error = block_on(guard.unlock()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unknown, "{error}");
    assert!(cut.happened());
    let next = waiter.guard();
    assert!(next.fencing_token() > token);
    // Closing waits for all retries of the release.
    block_on(locks.close());
    assert_still_held(next);
}

fn lost_release_request_is_resent(network: &Proxied) {
    let (_locks, mutex, _) = clients(network);
    let guard = lock(&mutex);
    let cut = network.inject(Fault::CutBeforeRequest, Request::Release);
    unlock(guard);
    assert!(cut.happened() && network.is_free());
}

fn unlock_cancelled_before_its_reply_still_releases(network: &Proxied) {
    let (locks, mutex, _) = clients(network);
    let guard = lock(&mutex);
    let request = network.inject(Fault::HoldRequest, Request::Release);
    abandon(guard.unlock(), || request.happened());
    // That request never arrives.
    request.cut_client();
    block_on(locks.close());
    assert!(network.is_free());
}

fn late_release_leaves_the_next_holder_alone(network: &Proxied) {
    let (_locks, mutex, direct) = clients(network);
    let guard = lock(&mutex);
    let late = network.inject(Fault::HoldRequest, Request::Release);
    drop(guard);
    late.cut_client();
    let next = lock_soon(&direct);
    late.deliver_late();
    assert_still_held(next);
}

fn renewal_with_a_lost_reply_keeps_the_lock(network: &Proxied) {
    let guard = lock(&network.client().mutex(network.name()).ttl(ms(20_000)));
    let cut = network.inject(Fault::CutBeforeReply, Request::Renew);
    eventually("a reply is lost", || cut.happened());
    wait_for_renewal(&guard);
    unlock(guard);
}

fn short_partition_does_not_lose_the_lock(network: &Proxied) {
    let guard = lock(&network.impatient_client().mutex(network.name()).ttl(ms(30_000)));
    network.black_hole(true);
    eventually("a renewal times out", || guard.status() == Status::Unsure);
    let accepted = network.accepted();
    eventually("the silent connection is replaced", || network.accepted() > accepted);
    network.black_hole(false);
    wait_for_renewal(&guard);
    unlock(guard);
}

fn partitioned_holder_loses_the_lock_before_the_next_grant(network: &Proxied) {
    let locks = network.impatient_client();
    let ttl = locks.guarantees().least_ttl.max(ms(6_000));
    let guard = lock(&locks.mutex(network.name()).ttl(ttl).wait_for_store(true));
    let lost = guard.lost();
    let watcher = thread::spawn(move || block_on(lost));
    let waiter = Waiter::start(&network.direct_client().mutex(network.name()).ttl(LONG_TTL));
    network.black_hole(true);
    let next = waiter.guard_within(locks.guarantees().free_after(ttl) + WAIT_TIMEOUT);
    let granted = clock::now();
    assert_eq!((guard.status(), guard.remaining()), (Status::Lost, ms(0)));
    assert!(guard.valid_until() < granted, "the first lease expires before the second grant");
    assert!(next.fencing_token() > guard.fencing_token());
    assert_eq!(futures_util::FutureExt::now_or_never(guard.lost()), Some(Loss::Expired));
    eventually("the loss is reported", || watcher.is_finished());
    assert_eq!(watcher.join().unwrap(), Loss::Expired);
    // The delayed renewals arrive now and must not affect the new holder.
    network.black_hole(false);
    eventually("the holder reconnects", || block_on(locks.show(network.name())).is_ok());
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::HeldByOther);
    assert_still_held(next);
}
