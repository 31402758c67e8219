//! What the clauses have in common: names and claims, requests whose answer is known, and how long things take.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::clock::{self, Instant};
use crate::store::Store;
use crate::types::{
    Acquired, Claim, ErrorKind, Grant, Guarantees, Held, Holder, Name, Released, Renewal, Result,
};

pub(super) const TTL: Duration = Duration::from_secs(30);
/// How long one who gives up stands in line at most: far shorter than a lease.
pub(super) const MOMENT: Duration = Duration::from_millis(100);

/// A name that no other test and no other run has.
pub(super) fn fresh(what: &str) -> Name {
    static COUNT: AtomicU64 = AtomicU64::new(0);
    let count = COUNT.fetch_add(1, Ordering::Relaxed);
    Name::new(format!("conformance:{}:{count}:{what}", &clock::claim_id().to_string()[..12]))
        .expect("it is valid")
}

pub(super) fn claim(name: &Name, ttl: Duration) -> Claim {
    Claim::new(name.clone(), clock::claim_id(), ttl)
}

/// Presents a claim until it is answered: clause 10 says that an unknown outcome is resolved by presenting it again.
pub(super) async fn presented(store: &dyn Store, claim: &Claim) -> Result<Acquired> {
    let latest = clock::now().plus(GRACE);
    loop {
        match store.acquire(claim).await {
            Err(error) if error.kind() == ErrorKind::Unknown && clock::now() < latest => {}
            answer => return answer,
        }
    }
}

pub(super) async fn granted(store: &dyn Store, claim: &Claim) -> Grant {
    let latest = clock::now().plus(GRACE);
    let mut is_unknown = false;
    loop {
        match store.acquire(claim).await {
            Ok(Acquired::Granted(grant)) => return grant,
            Err(error) if error.kind() == ErrorKind::Unknown && clock::now() < latest => is_unknown = true,
            // What it was granted without an answer may still be on its way back.
            Ok(Acquired::Busy(_)) if is_unknown && clock::now() < latest => {}
            other => panic!("{} should have been granted: {other:?}", claim.name),
        }
        clock::sleep(grain(store, 2)).await;
    }
}

pub(super) async fn refused(store: &dyn Store, claim: &Claim) -> Option<Holder> {
    match presented(store, claim).await {
        Ok(Acquired::Busy(holder)) => Some(holder),
        Ok(Acquired::Queued(_)) => None,
        other => panic!("{} should have been busy: {other:?}", claim.name),
    }
}

pub(super) async fn released(store: &dyn Store, held: &Held) -> Released {
    store.release(held).await.expect("a release is answered")
}

pub(super) async fn renewed(store: &dyn Store, held: &Held) -> Renewal {
    let mut answers = store.renew(std::slice::from_ref(held)).await;
    assert_eq!(answers.len(), 1, "one answer for each item");
    answers.remove(0).expect("a renewal is answered")
}

/// The moment by which `name` is free, waited for as a waiter would: by trying.
pub(super) async fn free_by(store: &dyn Store, name: &Name, latest: Instant) -> Grant {
    let waiter = claim(name, TTL);
    loop {
        let looked_at = clock::now();
        match presented(store, &waiter).await.expect("an acquire is answered") {
            Acquired::Granted(grant) => {
                released(store, &Held::new(&waiter, &grant)).await;
                return grant;
            }
            _ if looked_at < latest => clock::sleep(grain(store, 5)).await,
            other => panic!("{name} should have been free by now: {other:?}"),
        }
    }
}

/// How long to wait between two looks: so many milliseconds, or more where leases are long and a look costs the servers a write.
pub(super) fn grain(store: &dyn Store, millis: u64) -> Duration {
    (store.guarantees().least_ttl / 100).max(Duration::from_millis(millis))
}

/// Whether the shortest lease is too long to be waited for again and again.
pub(super) fn is_slow(store: &dyn Store) -> bool {
    store.guarantees().least_ttl > Duration::from_secs(1)
}

/// Time that a busy test machine may take to come back to us; never a bound on the store itself.
pub(super) const GRACE: Duration = Duration::from_secs(2);

pub(super) fn free_again(guarantees: &Guarantees, ttl: Duration) -> Instant {
    clock::now().plus(guarantees.free_after(ttl)).plus(GRACE)
}
