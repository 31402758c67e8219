//! Helpers shared by the checks.

use std::fmt::Debug;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::clock::{self, Instant};
use crate::store::{Store, Woken};
use crate::types::{
    Acquired, Claim, ErrorKind, Grant, Held, Holder, LockView, Name, Query, Released, Renewal, Result,
};

pub(super) const TTL: Duration = Duration::from_secs(30);
/// A TTL that leaves a working store enough time to answer.
const AMPLE_TTL: Duration = Duration::from_secs(3);
/// How long a claim with an unknown outcome is resent. It covers several timeouts of a store.
const RESEND_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a waiter stays queued before it is cancelled. Much shorter than a lease.
pub(super) const BRIEF_WAIT: Duration = Duration::from_millis(100);

/// A name that is unique across tests and runs.
pub(super) fn unique_name(what: &str) -> Name {
    static COUNT: AtomicU64 = AtomicU64::new(0);
    let count = COUNT.fetch_add(1, Ordering::Relaxed);
    Name::new(format!("conformance:{}:{count}:{what}", &clock::claim_id().to_string()[..12]))
        .expect("a valid name")
}

pub(super) fn claim(name: &Name, ttl: Duration) -> Claim {
    Claim::new(name.clone(), clock::claim_id(), ttl)
}

/// Sends a claim, resending it while the outcome is unknown (clause 10).
pub(super) async fn submit(store: &dyn Store, claim: &Claim) -> Result<Acquired> {
    let deadline = clock::now().plus(RESEND_TIMEOUT);
    loop {
        match store.acquire(claim).await {
            Err(error) if error.kind() == ErrorKind::Unknown && clock::now() < deadline => {}
            reply => return reply,
        }
    }
}

pub(super) async fn expect_grant(store: &dyn Store, claim: &Claim) -> Grant {
    let deadline = clock::now().plus(RESEND_TIMEOUT);
    let mut is_unknown = false;
    loop {
        match store.acquire(claim).await {
            Ok(Acquired::Granted(grant)) => return grant,
            Err(error) if error.kind() == ErrorKind::Unknown && clock::now() < deadline => is_unknown = true,
            // The store may still be undoing a grant whose reply was lost.
            Ok(Acquired::Busy(_)) if is_unknown && clock::now() < deadline => {}
            other => panic!("{} should have been granted: {other:?}", claim.name),
        }
        clock::sleep(poll_interval(store, 2)).await;
    }
}

/// A claim whose expiry a check can wait for. Send it with [`submit_short`] or [`expect_short_grant`].
pub(super) fn short_claim(store: &dyn Store, name: &Name, millis: u64) -> Claim {
    claim(name, store.guarantees().least_ttl.max(Duration::from_millis(millis)))
}

/// Like [`submit`], but replaces a claim that times out by one with a longer TTL. A store may wait for only a part of
/// the TTL, so on a busy machine, or with a distant server, the same claim would time out again.
/// Also returns when the last claim was sent.
pub(super) async fn submit_short(store: &dyn Store, claim: &mut Claim) -> (Acquired, Instant) {
    while claim.ttl < AMPLE_TTL {
        let sent = clock::now();
        match store.acquire(claim).await {
            Err(error) if error.is_transient() => clean_up(store, [claim]).await,
            reply => return (reply.expect("acquire failed"), sent),
        }
        (claim.id, claim.ttl) = (clock::claim_id(), claim.ttl * 2);
    }
    let sent = clock::now();
    (submit(store, claim).await.expect("acquire failed"), sent)
}

pub(super) async fn expect_short_grant(store: &dyn Store, claim: &mut Claim) -> (Grant, Instant) {
    let (first, began) = (claim.id, clock::now());
    if claim.ttl >= AMPLE_TTL {
        return (expect_grant(store, claim).await, began);
    }
    loop {
        match submit_short(store, claim).await {
            (Acquired::Granted(grant), sent) => return (grant, sent),
            // A claim that was replaced may have to expire first.
            (Acquired::Busy(_), sent) if claim.id != first && sent < began.plus(TTL) => {}
            (other, _) => panic!("{} should have been granted: {other:?}", claim.name),
        }
        clock::sleep(poll_interval(store, 5)).await;
    }
}

pub(super) async fn expect_busy(store: &dyn Store, claim: &Claim) -> Option<Holder> {
    match submit(store, claim).await {
        Ok(Acquired::Busy(holder)) => Some(holder),
        Ok(Acquired::Queued(_)) => None,
        other => panic!("{} should have been busy: {other:?}", claim.name),
    }
}

pub(super) async fn release(store: &dyn Store, held: &Held) -> Released {
    store.release(held).await.expect("release failed")
}

/// Releases a lock that must still be held.
pub(super) async fn unlock(store: &dyn Store, held: &Held) {
    assert_eq!(release(store, held).await, Released::Released, "{}", held.name);
}

pub(super) async fn renew(store: &dyn Store, held: &Held) -> Renewal {
    let mut replies = store.renew(std::slice::from_ref(held)).await;
    assert_eq!(replies.len(), 1, "expected one reply per item");
    replies.remove(0).expect("renew failed")
}

/// Polls until a lock with this TTL has expired. Acquires and releases it, and returns that grant.
pub(super) async fn wait_for_expiry(store: &dyn Store, name: &Name, ttl: Duration) -> Grant {
    let deadline = clock::now().plus(store.guarantees().free_after(ttl)).plus(GRACE);
    let waiter = claim(name, TTL);
    loop {
        let polled_at = clock::now();
        match submit(store, &waiter).await.expect("acquire failed") {
            Acquired::Granted(grant) => {
                release(store, &Held::new(&waiter, &grant)).await;
                return grant;
            }
            _ if polled_at < deadline => clock::sleep(poll_interval(store, 5)).await,
            other => panic!("{name} should have been free by now: {other:?}"),
        }
    }
}

/// `millis`, or longer for stores with long leases, where each poll costs a write.
pub(super) fn poll_interval(store: &dyn Store, millis: u64) -> Duration {
    (store.guarantees().least_ttl / 100).max(Duration::from_millis(millis))
}

/// Whether the minimum TTL is too long to wait for repeatedly.
pub(super) fn is_slow(store: &dyn Store) -> bool {
    store.guarantees().least_ttl > Duration::from_secs(1)
}

/// An allowance for scheduling delays on a busy machine. Not part of the contract.
pub(super) const GRACE: Duration = Duration::from_secs(2);

/// Waits for a hand-off to `claim`, as a real waiter would.
pub(super) async fn wait_for_hand_off(store: &dyn Store, claim: &Claim) -> Grant {
    let deadline = clock::now().plus(GRACE);
    loop {
        match submit(store, claim).await.expect("acquire failed") {
            Acquired::Granted(grant) => return grant,
            Acquired::Queued(ticket) => {
                match clock::timeout_at(deadline, store.wait_for_grant(&ticket)).await {
                    Some(Woken::Granted { grant, .. }) => return grant,
                    Some(_) => {}
                    None => panic!("{} was not handed off", claim.name),
                }
            }
            Acquired::Busy(_) if clock::now() < deadline => clock::sleep(Duration::from_millis(2)).await,
            Acquired::Busy(holder) => panic!("{} is held by {holder}", claim.name),
        }
    }
}

pub(super) async fn view(store: &dyn Store, name: &Name) -> LockView {
    store.inspect(&Query::One(name.clone())).await.expect("request failed").items.remove(0)
}

/// Asserts an answer. A quorum is asked again for a moment, because its calls return before the slower nodes have answered.
pub(super) async fn expect_settled<T, F>(store: &dyn Store, expected: T, ask: impl Fn() -> F)
where
    T: Debug + PartialEq,
    F: Future<Output = T>,
{
    let deadline = clock::now().plus(GRACE);
    while store.guarantees().is_quorum && clock::now() < deadline {
        if ask().await == expected {
            return;
        }
        clock::sleep(poll_interval(store, 5)).await;
    }
    assert_eq!(ask().await, expected);
}

/// Releases claims whatever their outcome. If that fails, they expire.
pub(super) async fn clean_up<const N: usize>(store: &dyn Store, claims: [&Claim; N]) {
    for claim in claims {
        drop(store.release(&Held::unanswered(claim)).await);
    }
}
