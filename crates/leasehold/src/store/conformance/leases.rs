//! Checks each lease that a store reports, with a rival that keeps asking for the lock.

use std::time::Duration;

use futures_util::future::join_all;

use super::helpers::{TTL, claim, clean_up, unique_name};
use crate::clock::{self, Instant};
use crate::store::Store;
use crate::store::lease::valid_until;
use crate::types::{Acquired, Binding, Claim, Held, Renewal, Revoked};

const FIRST_TTL: Duration = Duration::from_millis(400);
const LONGEST_REPEAT: Duration = Duration::from_secs(5);

/// The replies that report a lease.
#[derive(Clone, Copy, Debug)]
enum Reply {
    Grant,
    ResentClaim,
    Extension,
    Confirmation,
    Revocation,
}

/// No rival is granted a lock before the end of a lease that the store has reported.
pub(super) async fn reported_leases_are_kept(store: &dyn Store) {
    let replies =
        [Reply::Grant, Reply::ResentClaim, Reply::Extension, Reply::Confirmation, Reply::Revocation];
    join_all(replies.map(|reply| check(store, reply))).await;
}

/// A stall can hide a violation, but cannot cause one. So a trial that proves nothing is repeated with a longer lease.
async fn check(store: &dyn Store, reply: Reply) {
    let mut ttl = store.guarantees().least_ttl.max(FIRST_TTL);
    loop {
        let name = unique_name("lease");
        let (holder, rival) = (claim(&name, ttl), claim(&name, TTL));
        let mut is_proven = false;
        if let Some(end) = reported_end(store, &holder, reply).await {
            let refused = last_refusal(store, &rival, end, ttl / 20, reply).await;
            is_proven = refused.is_some_and(|sent| sent.plus(ttl / 4) >= end);
        }
        clean_up(store, [&holder, &rival]).await;
        ttl *= 3;
        if is_proven || ttl > LONGEST_REPEAT {
            return;
        }
    }
}

/// Takes the lock, and returns the end of its lease according to `reply`. `None` if a request came too late or failed.
async fn reported_end(store: &dyn Store, holder: &Claim, reply: Reply) -> Option<Instant> {
    let sent = clock::now();
    let Ok(Acquired::Granted(grant)) = store.acquire(holder).await else { return None };
    if let Reply::Grant = reply {
        return Some(valid_until(sent, grant.ttl));
    }
    clock::sleep(holder.ttl / 2).await;
    let sent = clock::now();
    if let Reply::ResentClaim = reply {
        let Ok(Acquired::Granted(again)) = store.acquire(holder).await else { return None };
        return (again.token == grant.token).then(|| valid_until(sent, again.ttl));
    }
    if let Reply::Revocation = reply {
        let by = claim(&holder.name, holder.ttl).with_binding(Binding::Expiry);
        let Ok(Revoked::Revoked(lease)) = store.revoke(&Held::new(holder, &grant), &by).await else {
            return None;
        };
        return Some(valid_until(sent, lease));
    }
    let extend = matches!(reply, Reply::Extension).then_some(holder.ttl);
    match store.renew(&[Held { extend, ..Held::new(holder, &grant) }]).await[..] {
        [Ok(Renewal::Renewed(left))] => Some(valid_until(sent, left)),
        _ => None,
    }
}

/// Submits `rival` until `end`, and returns when the last request that found the lock busy was sent.
async fn last_refusal(
    store: &dyn Store,
    rival: &Claim,
    end: Instant,
    interval: Duration,
    reply: Reply,
) -> Option<Instant> {
    let mut refused = None;
    while clock::now() < end {
        let sent = clock::now();
        match store.acquire(rival).await {
            Ok(Acquired::Granted(_)) => {
                let now = clock::now();
                assert!(now >= end, "the lease of a reply ({reply:?}) ended {:?} early", end.since(now));
            }
            Ok(_) => refused = Some(sent),
            Err(_) => {}
        }
        clock::sleep(interval).await;
    }
    refused
}
