//! Clauses about acquiring, renewing and releasing.

use std::time::Duration;

use futures_util::future::join;

use super::helpers::{
    TTL, claim, expect_busy, expect_grant, expect_settled, expect_short_grant, poll_interval, release, renew,
    short_claim, submit, unique_name, unlock, view, wait_for_expiry,
};
use super::{leases, races};
use crate::clock;
use crate::store::Store;
use crate::types::{Acquired, ErrorKind, Held, MAX_NAME_BYTES, Name, Released, Renewal};

/// Clause 1: no other claim is granted a lock before its lease expires.
pub async fn one_holder(store: &dyn Store) {
    let name = unique_name("one");
    let (first, second) = (claim(&name, TTL), claim(&name, TTL));
    let grant = expect_grant(store, &first).await;
    let holder = expect_busy(store, &second).await;
    if let Some(holder) = holder {
        assert_eq!((holder.id, holder.token), (Some(first.id), Some(grant.token)), "the holder is named");
        assert!(holder.remaining.is_some_and(|left| left <= TTL), "{:?}", holder.remaining);
    }
    unlock(store, &Held::new(&first, &grant)).await;
    expect_grant(store, &second).await;
    expect_busy(store, &first).await;

    // The same holds when the lease expires without a release.
    let unwatched = races::leave_to_expire(store, 150).await;
    let name = unique_name("one-expiring");
    let (grant, sent) = expect_short_grant(store, &mut short_claim(store, &name, 150)).await;
    let trusted = crate::store::lease::valid_until(sent, grant.ttl);
    let waiter = claim(&name, TTL);
    while !matches!(submit(store, &waiter).await.expect("acquire failed"), Acquired::Granted(_)) {
        clock::sleep(poll_interval(store, 2)).await;
    }
    assert!(clock::now() >= trusted, "granted again while the first lease was still valid");

    races::acquiring_is_atomic(store, &unwatched).await;
}

/// Clause 2: resending a claim yields the same grant and token.
pub async fn same_claim_same_grant(store: &dyn Store) {
    let name = unique_name("same");
    let mine = claim(&name, TTL);
    let first = expect_grant(store, &mine).await;
    for _ in 0..3 {
        let again = expect_grant(store, &mine).await;
        assert_eq!(again.token, first.token);
        assert!(again.ttl <= TTL, "resending must not extend the lease: {:?}", again.ttl);
    }
    expect_busy(store, &claim(&name, TTL)).await;
    unlock(store, &Held::new(&mine, &first)).await;
    expect_grant(store, &claim(&name, TTL)).await;
}

/// Clause 3: a release by a non-holder changes nothing, and reports whether the lock is held.
pub async fn release_by_a_stranger_changes_nothing(store: &dyn Store) {
    let name = unique_name("stranger");
    let (holder, stranger) = (claim(&name, TTL), claim(&name, TTL));
    assert_eq!(release(store, &Held::unanswered(&stranger)).await, Released::NotHeld);
    let grant = expect_grant(store, &holder).await;
    assert_eq!(release(store, &Held::unanswered(&claim(&name, TTL))).await, Released::HeldByOther);
    // Knowing the holder's token is not enough.
    assert_eq!(release(store, &Held::new(&claim(&name, TTL), &grant)).await, Released::HeldByOther);
    let still = Held { extend: None, ..Held::new(&holder, &grant) };
    assert!(matches!(renew(store, &still).await, Renewal::Renewed(_)));

    races::releasing_is_atomic(store).await;
}

/// Clause 4: releasing twice, or after expiry, is not an error.
pub async fn releasing_again_is_not_an_error(store: &dyn Store) {
    let name = unique_name("again");
    let mine = claim(&name, TTL);
    let held = Held::new(&mine, &expect_grant(store, &mine).await);
    unlock(store, &held).await;
    assert_eq!(release(store, &held).await, Released::NotHeld);
    let mut short = short_claim(store, &name, 50);
    let (grant, _) = expect_short_grant(store, &mut short).await;
    let held = Held::new(&short, &grant);
    wait_for_expiry(store, &name, short.ttl).await;
    assert_eq!(release(store, &held).await, Released::NotHeld);
    let next = claim(&name, TTL);
    let _ = expect_grant(store, &next).await;
    expect_settled(store, Released::HeldByOther, || release(store, &held)).await;
}

/// Clause 5: an unrenewed lock becomes free within its TTL plus the store's slack.
pub async fn an_unrenewed_claim_becomes_free(store: &dyn Store) {
    let name = unique_name("unrenewed");
    let mut short = short_claim(store, &name, 1000);
    expect_short_grant(store, &mut short).await;
    wait_for_expiry(store, &name, short.ttl).await;
}

/// Clause 6: a renewal never restores a lost lock and never shortens a lease.
pub async fn renewing_after_a_loss_says_lost(store: &dyn Store) {
    let name = unique_name("renew");
    let mine = claim(&name, TTL);
    let grant = expect_grant(store, &mine).await;
    let held = Held::new(&mine, &grant);
    let shorter = Held { extend: Some(TTL / 3), ..held.clone() };
    let Renewal::Renewed(left) = renew(store, &shorter).await else { panic!("the lock was lost") };
    assert!(left > TTL / 2 && left <= TTL, "renewing shortened the lease to {left:?}");
    let longer = Held { extend: Some(TTL * 2), ..held.clone() };
    let Renewal::Renewed(left) = renew(store, &longer).await else { panic!("the lock was lost") };
    assert!(left > TTL && left <= TTL * 2, "renewing did not lengthen the lease: {left:?}");
    let confirm = Held { extend: None, ..held.clone() };
    let Renewal::Renewed(same) = renew(store, &confirm).await else { panic!("the lock was lost") };
    assert!(same <= left, "confirming adds no time");

    // The items of a batch are independent.
    let stranger = Held::unanswered(&claim(&name, TTL));
    let free = Held::unanswered(&claim(&unique_name("free"), TTL));
    let replies = store.renew(&[stranger, held.clone(), free.clone()]).await;
    let replies: Vec<_> = replies.into_iter().map(|reply| reply.expect("request failed")).collect();
    assert!(matches!(replies[..], [Renewal::Lost, Renewal::Renewed(_), Renewal::Lost]), "{replies:?}");
    assert!(store.renew(&[]).await.is_empty());

    unlock(store, &held).await;
    assert_eq!(renew(store, &held).await, Renewal::Lost);
    assert_eq!(renew(store, &free).await, Renewal::Lost);
    // A new grant to the same claim does not revive the old one.
    let regranted = Held::new(&mine, &expect_grant(store, &mine).await);
    assert_eq!(renew(store, &held).await, Renewal::Lost, "a lost grant was revived");
    assert!(matches!(renew(store, &regranted).await, Renewal::Renewed(_)));
    unlock(store, &regranted).await;
    let next = claim(&name, TTL);
    let grant = expect_grant(store, &next).await;
    assert_eq!(renew(store, &held).await, Renewal::Lost, "a renewal took over another's lock");
    unlock(store, &Held::new(&next, &grant)).await;

    races::renewing_is_atomic(store).await;
}

/// Clause 11: names never collide.
pub async fn names_never_collide(store: &dyn Store) {
    let run = unique_name("names").to_string();
    let long = "x".repeat(MAX_NAME_BYTES - run.len() - 3);
    let mut names: Vec<Vec<u8>> = [
        "a", "A", "а", "a ", " a", "a/b", "a/", "a//b", "a:b", "a.b", "a\\b", "á", "a\u{301}", "{a}", "{a}b",
        "b{a}", "{}a", "a{}", "a{", "a}", "}{", "{{a}}", "a\n", "a\0", "a\0b", "*", "a*", "a?", "a%", "a_b",
        "'", "\"", "--",
    ]
    .iter()
    .map(|end| format!("{run}:{end}").into_bytes())
    .collect();
    names.extend([format!("{run}:{long}a"), format!("{run}:{long}b")].map(String::into_bytes));
    names.push([run.as_bytes(), &[b':', 0xff, 0xfe]].concat());
    names.push([run.as_bytes(), &[b':', 0xff, 0xff]].concat());
    let mut held = Vec::new();
    for name in &names {
        let name = Name::new(name).expect("a valid name");
        let mine = claim(&name, TTL);
        let grant = expect_grant(store, &mine).await;
        expect_busy(store, &claim(&name, TTL)).await;
        held.push(Held::new(&mine, &grant));
    }
    for reply in store.renew(&held).await {
        assert!(matches!(reply, Ok(Renewal::Renewed(_))), "{reply:?}");
    }
    for held in &held {
        let view = view(store, &held.name).await;
        assert_eq!(view.name, held.name);
        assert_eq!(view.holder.and_then(|holder| holder.id), Some(store.shown_id(held)));
        unlock(store, held).await;
    }
}

/// Clause 12: every reported lease is kept, and counts from before the request.
/// A TTL out of range is rejected before any I/O.
pub async fn leases_are_bounded_and_counted_from_before(store: &dyn Store) {
    let guarantees = store.guarantees();
    let name = unique_name("bounds");
    let outside = [
        Duration::ZERO,
        guarantees.least_ttl.saturating_sub(Duration::from_millis(1)),
        guarantees.most_ttl + Duration::from_secs(1),
        Duration::MAX,
    ];
    for ttl in outside {
        let reply = store.acquire(&claim(&name, ttl)).await;
        let rejected = matches!(&reply, Err(error) if error.kind() == ErrorKind::Invalid);
        assert!(rejected, "a TTL of {ttl:?}: {reply:?}");
    }
    for ttl in [guarantees.most_ttl, Duration::from_secs(365 * 24 * 3600).min(guarantees.most_ttl), TTL] {
        let mine = claim(&name, ttl);
        let grant = expect_grant(store, &mine).await;
        assert!(!grant.ttl.is_zero() && grant.ttl <= ttl, "{:?} granted of {ttl:?}", grant.ttl);
        unlock(store, &Held::new(&mine, &grant)).await;
    }
    join(lease_counts_from_before(store, &name), leases::reported_leases_are_kept(store)).await;
}

/// The lock stays held for the granted TTL, counted from before the request.
async fn lease_counts_from_before(store: &dyn Store, name: &Name) {
    let mut short = short_claim(store, name, 120);
    let (grant, sent) = expect_short_grant(store, &mut short).await;
    wait_for_expiry(store, name, short.ttl).await;
    let held_for = clock::now().since(sent);
    assert!(
        held_for.saturating_add(crate::store::lease::drift(grant.ttl)) >= grant.ttl,
        "the lease ended early, after {held_for:?}"
    );
}
