//! A grant that seems abandoned is released as an orphan. No caller may then believe that it has the lock.

use std::pin::pin;

use futures_util::FutureExt;
use leasehold::store::{Acquired, Store};
use leasehold::{Guard, NoneIfBusy, Released};
use leasehold_chaos::eventually;
use leasehold_chaos::proxy::{Fault, Proxy};
use pollster::block_on;

use crate::support::faults::{Waiter, abandon, lock, ms, proxied, unlock};
use crate::support::redis::has_key;
use crate::support::redis_server::{claim, cmd, fresh, hold};
use crate::support::requests::redis::{acquires, releases};

/// Stalls a caller with an unread grant, resumes it after `meanwhile`, and checks that its guard has the lock.
fn resume_after<T>(meanwhile: impl FnOnce(&Proxy) -> T, afterwards: impl FnOnce(&Guard, T)) {
    let (server, proxy, locks) = proxied();
    // With a subscription, the first attempt is registered as a waiter.
    let busy = lock(&locks.mutex("busy"));
    let waiter = Waiter::start(&locks.mutex("busy"));
    let (mutex, reply) =
        (locks.mutex("a").wait_for_store(true), proxy.inject(Fault::HoldReply, acquires("a")));
    let mut locking = pin!(mutex.lock_for(ms(60_000)).map(NoneIfBusy::none_if_busy));
    abandon(locking.as_mut(), || reply.happened());
    reply.release();
    let state = meanwhile(&proxy);
    eventually("the grant is released", || proxy.count(releases("a")) > 0 && !has_key(&server, "a"));
    let guard = block_on(locking).unwrap().unwrap();
    afterwards(&guard, state);
    assert!(server.cli(&["GET", "a"]).contains(&guard.fencing_token().to_string()), "the guard has no lock");
    unlock(busy);
    unlock(waiter.guard());
}

#[test]
fn unread_grant_is_not_used_after_it_was_released() {
    resume_after(|_| (), |_, ()| ());
}

#[test]
fn late_release_of_an_orphan_cannot_match_the_next_grant() {
    let delay_release = |proxy: &Proxy| {
        let late = proxy.inject(Fault::HoldRequest, releases("a"));
        late.wait();
        late.cut_client();
        proxy.commands().into_iter().find(releases("a")).unwrap()
    };
    resume_after(delay_release, |guard, late| assert!(!late.contains(&guard.claim_id().to_string())));
}

#[test]
fn hand_off_that_is_collected_without_queueing_is_not_an_orphan() {
    let (server, store) = fresh();
    block_on(async {
        let (holder, mine) = (hold(&store, &claim("a")).await, claim("a").with_queue(true));
        assert!(matches!(store.acquire(&mine).await, Ok(Acquired::Queued(_))));
        store.release(&holder).await.unwrap();
        let held = hold(&store, &mine.with_queue(false)).await;
        // The store unsubscribes once it has neither waiters nor orphans.
        eventually("no waiter is left", || {
            cmd::<Vec<String>>(&mut server.raw(), &[b"PUBSUB", b"CHANNELS"]).is_empty()
        });
        assert_eq!(store.release(&held).await.unwrap(), Released::Released);
    });
}
