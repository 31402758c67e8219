//! Clauses about operations by others than the holder: revocation, handles and notes.

use super::helpers::{
    GRACE, TTL, claim, expect_busy, expect_grant, poll_interval, release, renew, unique_name, unlock,
};
use super::races;
use crate::clock;
use crate::store::{Store, note};
use crate::types::{
    Acquired, Binding, Claim, FencingToken, Grant, HISTORY_KIND, Held, Name, Query, Record, Released,
    Renewal, Revoked, note_prefix,
};

/// Clause 14: revocation affects only the specified grant, and transfers the lock to the revoker's claim.
pub async fn a_lock_is_revoked_from_one_grant_only(store: &dyn Store) {
    let name = unique_name("revoked");
    let ungranted = Held { token: Some(FencingToken::new(1)), ..Held::unanswered(&claim(&name, TTL)) };
    assert_eq!(revoke(store, &ungranted, &claim(&name, TTL)).await, Revoked::NotHeld);
    let mine = claim(&name, TTL);
    let grant = expect_grant(store, &mine).await;
    let held = Held::new(&mine, &grant);
    let old = Held { token: Some(FencingToken::new(grant.token.get() - 1)), ..held.clone() };
    let stranger = Held { id: clock::claim_id(), ..held.clone() };
    for other in [&old, &stranger] {
        assert_eq!(revoke(store, other, &claim(&name, TTL)).await, Revoked::HeldByOther);
    }
    assert!(matches!(renew(store, &held).await, Renewal::Renewed(_)), "a wrong token changed nothing");
    let waiter = claim(&name, TTL).with_queue(true);
    expect_busy(store, &waiter).await;
    // An operator knows only the claim and the token.
    let seen = Held { session: 0, ..held.clone() };
    let by = claim(&name, TTL).with_binding(Binding::Expiry);
    let Revoked::Revoked(span) = revoke(store, &seen, &by).await else { panic!("the lock was not revoked") };
    assert!(!span.is_zero() && span <= TTL, "{span:?}");
    // A retry, as after a lost reply, gets the same reply and has no further effect.
    let Revoked::Revoked(again) = revoke(store, &seen, &by).await else { panic!("the retry failed") };
    assert!(!again.is_zero() && again <= TTL, "{again:?}");
    assert_eq!(renew(store, &held).await, Renewal::Lost);
    assert_ne!(release(store, &held).await, Released::Released);
    assert_eq!(revoke(store, &seen, &claim(&name, TTL)).await, Revoked::HeldByOther, "by another claim");
    // Resending the revoked claim does not restore it.
    let late = store.acquire(&mine).await;
    assert!(!matches!(late, Ok(Acquired::Granted(_))), "{late:?}");
    expect_busy(store, &waiter).await;
    expect_busy(store, &claim(&name, TTL)).await;
    let by = Held { suspect: false, ..Held::unanswered(&by) };
    unlock(store, &by).await;
    let next = poll_for_grant(store, &waiter).await;
    assert!(next.token > grant.token, "{next:?} after {grant:?}");
    unlock(store, &Held::new(&waiter, &next)).await;
    assert_eq!(revoke(store, &held, &claim(&name, TTL)).await, Revoked::NotHeld);

    races::revoking_is_atomic(store).await;
}

/// Polls until `waiter` is granted the lock.
async fn poll_for_grant(store: &dyn Store, waiter: &Claim) -> Grant {
    let deadline = clock::now().plus(GRACE);
    loop {
        match store.acquire(waiter).await.expect("acquire failed") {
            Acquired::Granted(grant) => return grant,
            _ if clock::now() < deadline => clock::sleep(poll_interval(store, 5)).await,
            other => panic!("{} should have been handed off by now: {other:?}", waiter.name),
        }
    }
}

async fn revoke(store: &dyn Store, held: &Held, by: &Claim) -> Revoked {
    store.revoke(held, by).await.expect("revoke failed")
}

/// Clause 15: a claim id and a token are enough to renew and release a lock.
pub async fn a_hold_is_known_by_its_claim(store: &dyn Store) {
    for renewed_by_holder in [false, true] {
        let name = unique_name("known");
        let mine = claim(&name, TTL).with_renewals(renewed_by_holder);
        let grant = expect_grant(store, &mine).await;
        let detached = Held { binding: Binding::Expiry, ..Held::new(&mine, &grant) };
        assert!(matches!(renew(store, &detached).await, Renewal::Renewed(_)));
        let known = Held { session: 0, ..detached };
        assert!(matches!(renew(store, &known).await, Renewal::Renewed(left) if left <= TTL));
        let other = Held { token: Some(FencingToken::new(grant.token.get() - 1)), ..known.clone() };
        assert_eq!(renew(store, &other).await, Renewal::Lost, "another token");
        assert!(matches!(renew(store, &known).await, Renewal::Renewed(_)));
        unlock(store, &known).await;
        assert_eq!(renew(store, &known).await, Renewal::Lost);
        assert_eq!(release(store, &known).await, Released::NotHeld);
    }
}

/// Clause 16: notes are claims on reserved names, which listings of locks omit.
pub async fn notes_are_not_locks(store: &dyn Store) {
    let lock = unique_name("noted");
    let kind = "a kind: of\n\u{e9} {note}/%";
    assert_eq!(note::read(store, kind, &lock).await.expect("request failed"), None);
    let mut record = Record { label: Some("first".into()), ..Record::of_this_process() };
    record.metadata.insert("key".into(), "value".into());
    note::write(store, kind, &lock, &record, TTL).await.expect("write failed");
    let read = note::read(store, kind, &lock).await.expect("request failed").expect("the note is missing");
    assert_eq!(read.record, record);
    // The note does not occupy the lock.
    let mine = claim(&lock, TTL);
    let held = Held::new(&mine, &expect_grant(store, &mine).await);
    assert!(matches!(renew(store, &held).await, Renewal::Renewed(_)));
    for prefix in [&b""[..], b"leasehold:", lock.as_bytes()] {
        let names = listed(store, prefix).await;
        assert!(names.iter().all(|name| !name.is_note()), "{names:?}");
        assert_eq!(names.contains(&lock), lock.as_bytes().starts_with(prefix), "{names:?}");
    }
    unlock(store, &held).await;
    record.label = Some("second".into());
    note::write(store, kind, &lock, &record, TTL).await.expect("write failed");
    let read = note::read(store, kind, &lock).await.expect("request failed").expect("the note is missing");
    assert_eq!(read.record.label.as_deref(), Some("second"));
    assert_eq!(note::read(store, "another", &lock).await.expect("request failed"), None);
    for _ in 0..2 {
        note::erase(store, kind, &lock).await.expect("erase failed");
        assert_eq!(note::read(store, kind, &lock).await.expect("request failed"), None);
    }
}

/// Notes can be replaced atomically and listed, which jobs need. This check is optional, and not one of the
/// [`CLAUSES`](super::CLAUSES).
pub async fn jobs_can_be_kept(store: &dyn Store) {
    let job = unique_name("job");
    let name = Name::of_note(HISTORY_KIND, &job).expect("a valid kind");
    let mut last = None;
    for label in ["started", "ended"] {
        let record = Record { label: Some(label.into()), ..Record::of_this_process() };
        last = note::swap(store, HISTORY_KIND, &job, last, &record, TTL).await.expect("write failed");
        assert!(last.is_some(), "revoke must replace a note by its claim id, without a token");
        let notes = note::list(store).await.expect("request failed");
        let found = notes.iter().find(|(lock, ..)| *lock == job).map(|(.., note)| &note.record);
        assert_eq!(found, Some(&record), "the note is not listed: see Name::stored");
    }
    let stale = note::swap(store, HISTORY_KIND, &job, Some(clock::claim_id()), &Record::default(), TTL).await;
    assert!(!matches!(stale, Ok(Some(_))), "revoke replaced a note that has another claim id");
    let prefix = note_prefix(HISTORY_KIND, job.as_bytes());
    assert_eq!(listed(store, &prefix).await, [name], "see Name::is_listed_under");
    note::erase(store, HISTORY_KIND, &job).await.expect("erase failed");
    assert_eq!(listed(store, &prefix).await, [], "an erased note is listed");
}

/// The names of all held locks that start with `prefix`.
async fn listed(store: &dyn Store, prefix: &[u8]) -> Vec<Name> {
    let (mut names, mut after) = (Vec::new(), None);
    loop {
        let query = Query::Prefix { prefix: prefix.into(), after, limit: 500 };
        let page = store.inspect(&query).await.expect("request failed");
        names.extend(page.items.into_iter().map(|view| view.name));
        after = page.next;
        if after.is_none() {
            return names;
        }
    }
}
