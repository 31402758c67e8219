//! Races between the calls of different claims, which expose a change that is not atomic.
//!
//! Either call may win a race, and a store may fail both. Only a success is held against it.

use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::join;

use super::helpers::{TTL, claim, clean_up, expect_grant, expect_short_grant, short_claim, unique_name};
use crate::clock;
use crate::store::Store;
use crate::store::lease::valid_until;
use crate::types::{Acquired, Binding, Claim, Held, Name, Renewal, Revoked};

const ROUNDS: u64 = 8;

/// Takes one lock for each round. Nobody looks at them, so the store may not notice their expiry before the race.
pub(super) async fn leave_to_expire(store: &dyn Store, millis: u64) -> Vec<Name> {
    let names: Vec<_> = (0..ROUNDS).map(|_| unique_name("expired")).collect();
    for name in &names {
        expect_short_grant(store, &mut short_claim(store, name, millis)).await;
    }
    names
}

/// Of two simultaneous claims, at most one is granted.
pub(super) async fn acquiring_is_atomic(store: &dyn Store, expired: &[Name]) {
    for (round, expired) in (0..).zip(expired) {
        let fresh = unique_name("race");
        // A store may use different statements for a new name, a released one and an expired one.
        for name in [&fresh, &fresh, expired] {
            let (one, other) = (claim(name, TTL), claim(name, TTL));
            let sent = clock::now();
            let replies = race(round, store.acquire(&one), store.acquire(&other)).await;
            if let (Ok(Acquired::Granted(one)), Ok(Acquired::Granted(other))) = replies {
                let has_expired = clock::now() >= valid_until(sent, one.ttl.min(other.ttl));
                assert!(has_expired, "acquire is not atomic: two simultaneous claims were granted {name}");
            }
            clean_up(store, [&one, &other]).await;
        }
    }
}

/// A release does not free the lock of a claim that has taken it meanwhile.
///
/// In production, that claim follows an expiry. A revocation has the same effect, and can be timed.
pub(super) async fn releasing_is_atomic(store: &dyn Store) {
    for round in 0..ROUNDS {
        let (holder, held, by) = hold_and_revoker(store).await;
        let rival = claim(&held.name, TTL);
        let sent = clock::now();
        let (_, revoked) = race(round, store.release(&held), store.revoke(&held, &by)).await;
        if let Ok(Revoked::Revoked(lease)) = revoked
            && let Ok(Acquired::Granted(_)) = store.acquire(&rival).await
        {
            let has_expired = clock::now() >= valid_until(sent, lease);
            assert!(has_expired, "release is not atomic: it freed {} under the next holder", held.name);
        }
        clean_up(store, [&holder, &by, &rival]).await;
    }
}

/// A renewal does not take the lock back from a claim that has taken it meanwhile.
pub(super) async fn renewing_is_atomic(store: &dyn Store) {
    for round in 0..ROUNDS {
        let (holder, held, by) = hold_and_revoker(store).await;
        let batch = std::slice::from_ref(&held);
        let (_, revoked) = race(round, store.renew(batch), store.revoke(&held, &by)).await;
        if let Ok(Revoked::Revoked(_)) = revoked {
            let is_restored = matches!(store.renew(batch).await[..], [Ok(Renewal::Renewed(_))]);
            assert!(!is_restored, "renew is not atomic: it took {} back from the next holder", held.name);
        }
        clean_up(store, [&holder, &by]).await;
    }
}

/// Of two simultaneous take-overs of one grant, at most one succeeds.
pub(super) async fn revoking_is_atomic(store: &dyn Store) {
    for round in 0..ROUNDS {
        let (holder, held, _) = hold_and_revoker(store).await;
        let [one, other] = [(); 2].map(|()| claim(&held.name, TTL).with_renewals(true));
        let replies = race(round, store.revoke(&held, &one), store.revoke(&held, &other)).await;
        let both_hold = matches!(replies, (Ok(Revoked::Revoked(_)), Ok(Revoked::Revoked(_))));
        assert!(!both_hold, "revoke is not atomic: two claims took {} from one grant", held.name);
        clean_up(store, [&holder, &one, &other]).await;
    }
}

async fn hold_and_revoker(store: &dyn Store) -> (Claim, Held, Claim) {
    let holder = claim(&unique_name("race"), TTL);
    let held = Held::new(&holder, &expect_grant(store, &holder).await);
    let by = claim(&holder.name, TTL).with_binding(Binding::Expiry);
    (holder, held, by)
}

/// Runs two calls concurrently. The round decides which starts first, and by how much.
async fn race<A, B>(round: u64, one: impl Future<Output = A>, other: impl Future<Output = B>) -> (A, B) {
    let head_start = async {
        if round >= ROUNDS / 2 {
            clock::sleep(Duration::from_millis(1)).await;
        }
    };
    if round.is_multiple_of(2) {
        join(one, head_start.then(|()| other)).await
    } else {
        let (other, one) = join(other, head_start.then(|()| one)).await;
        (one, other)
    }
}
