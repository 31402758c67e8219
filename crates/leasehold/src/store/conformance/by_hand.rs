//! The clauses about what is done to a lock by others than its holder.

use super::steps::{GRACE, TTL, claim, fresh, grain, granted, refused, released, renewed};
use crate::clock;
use crate::store::Store;
use crate::store::note;
use crate::types::{
    Acquired, Binding, Claim, FencingToken, Grant, Held, Name, Query, Record, Released, Renewal, Revoked,
};

/// Clause 14: a lock is revoked from the grant that has it, and from no other; then the revoker's claim has it.
pub async fn a_lock_is_revoked_from_one_grant_only(store: &dyn Store) {
    let name = fresh("revoked");
    let nobody = Held { token: Some(FencingToken::new(1)), ..Held::unanswered(&claim(&name, TTL)) };
    assert_eq!(revoked(store, &nobody, &claim(&name, TTL)).await, Revoked::NotHeld);
    let mine = claim(&name, TTL);
    let grant = granted(store, &mine).await;
    let held = Held::new(&mine, &grant);
    let old = Held { token: Some(FencingToken::new(grant.token.get() - 1)), ..held.clone() };
    let stranger = Held { id: clock::claim_id(), ..held.clone() };
    for other in [&old, &stranger] {
        assert_eq!(revoked(store, other, &claim(&name, TTL)).await, Revoked::HeldByOther);
    }
    assert!(matches!(renewed(store, &held).await, Renewal::Renewed(_)), "a wrong token changed nothing");
    let waiter = claim(&name, TTL).with_queue(true);
    refused(store, &waiter).await;
    // Known by claim and token alone, as an operator knows it.
    let seen = Held { session: 0, ..held.clone() };
    let by = claim(&name, TTL).with_binding(Binding::Expiry);
    let Revoked::Revoked(span) = revoked(store, &seen, &by).await else { panic!("it was held") };
    assert!(!span.is_zero() && span <= TTL, "{span:?}");
    // Asked again, as after a reply that got lost: the same answer, and nothing more is done.
    let Revoked::Revoked(again) = revoked(store, &seen, &by).await else { panic!("by the same claim") };
    assert!(!again.is_zero() && again <= TTL, "{again:?}");
    assert_eq!(renewed(store, &held).await, Renewal::Lost);
    assert_ne!(released(store, &held).await, Released::Released);
    assert_eq!(revoked(store, &seen, &claim(&name, TTL)).await, Revoked::HeldByOther, "by another claim");
    // A late or repeated presentation of the claim that lost it does not get it back.
    let late = store.acquire(&mine).await;
    assert!(!matches!(late, Ok(Acquired::Granted(_))), "{late:?}");
    refused(store, &waiter).await;
    refused(store, &claim(&name, TTL)).await;
    let by = Held { suspect: false, ..Held::unanswered(&by) };
    assert_eq!(released(store, &by).await, Released::Released);
    let next = free_or_handed(store, &waiter).await;
    assert!(next.token > grant.token, "{next:?} after {grant:?}");
    assert_eq!(released(store, &Held::new(&waiter, &next)).await, Released::Released);
    assert_eq!(revoked(store, &held, &claim(&name, TTL)).await, Revoked::NotHeld);
}

/// The grant of a claim that waited and whose turn it is.
async fn free_or_handed(store: &dyn Store, waiter: &Claim) -> Grant {
    let latest = clock::now().plus(GRACE);
    loop {
        match store.acquire(waiter).await.expect("an acquire is answered") {
            Acquired::Granted(grant) => return grant,
            _ if clock::now() < latest => clock::sleep(grain(store, 5)).await,
            other => panic!("{} should have passed on by now: {other:?}", waiter.name),
        }
    }
}

async fn revoked(store: &dyn Store, held: &Held, by: &Claim) -> Revoked {
    store.revoke(held, by).await.expect("a revocation is answered")
}

/// Clause 15: a hold is known by its claim and its token alone.
pub async fn a_hold_is_known_by_its_claim(store: &dyn Store) {
    for renewed_by_holder in [false, true] {
        let name = fresh("known");
        let mine = claim(&name, TTL).with_renewals(renewed_by_holder);
        let grant = granted(store, &mine).await;
        let handed = Held { binding: Binding::Expiry, ..Held::new(&mine, &grant) };
        assert!(matches!(renewed(store, &handed).await, Renewal::Renewed(_)));
        let known = Held { session: 0, ..handed };
        assert!(matches!(renewed(store, &known).await, Renewal::Renewed(left) if left <= TTL));
        let other = Held { token: Some(FencingToken::new(grant.token.get() - 1)), ..known.clone() };
        assert_eq!(renewed(store, &other).await, Renewal::Lost, "another token");
        assert!(matches!(renewed(store, &known).await, Renewal::Renewed(_)));
        assert_eq!(released(store, &known).await, Released::Released);
        assert_eq!(renewed(store, &known).await, Renewal::Lost);
        assert_eq!(released(store, &known).await, Released::NotHeld);
    }
}

/// Clause 16: notes are claims on names that no lock has, and no listing shows them.
pub async fn notes_are_no_locks(store: &dyn Store) {
    let lock = fresh("noted");
    let kind = "a kind: of\n\u{e9} {note}/%";
    assert_eq!(note::read(store, kind, &lock).await.expect("answered"), None);
    let mut record = Record { label: Some("first".into()), ..Record::of_this_process() };
    record.metadata.insert("key".into(), "value".into());
    note::write(store, kind, &lock, &record, TTL).await.expect("written");
    let read = note::read(store, kind, &lock).await.expect("answered").expect("it was written");
    assert_eq!(read.record, record);
    // The lock itself is another name, and free.
    let mine = claim(&lock, TTL);
    let held = Held::new(&mine, &granted(store, &mine).await);
    assert!(matches!(renewed(store, &held).await, Renewal::Renewed(_)));
    for prefix in [&b""[..], b"leasehold:", lock.as_bytes()] {
        let names = listed(store, prefix).await;
        assert!(names.iter().all(|name| !name.is_of_note()), "{names:?}");
        assert_eq!(names.contains(&lock), lock.as_bytes().starts_with(prefix), "{names:?}");
    }
    assert_eq!(released(store, &held).await, Released::Released);
    record.label = Some("second".into());
    note::write(store, kind, &lock, &record, TTL).await.expect("written over");
    let read = note::read(store, kind, &lock).await.expect("answered").expect("it was written");
    assert_eq!(read.record.label.as_deref(), Some("second"));
    assert_eq!(note::read(store, "another", &lock).await.expect("answered"), None);
    for _ in 0..2 {
        note::erase(store, kind, &lock).await.expect("erased");
        assert_eq!(note::read(store, kind, &lock).await.expect("answered"), None);
    }
}

/// The names of all locks held that begin so.
async fn listed(store: &dyn Store, prefix: &[u8]) -> Vec<Name> {
    let (mut names, mut after) = (Vec::new(), None);
    loop {
        let query = Query::Prefix { prefix: prefix.into(), after, limit: 500 };
        let page = store.inspect(&query).await.expect("answered");
        names.extend(page.items.into_iter().map(|view| view.name));
        after = page.next;
        if after.is_none() {
            return names;
        }
    }
}
