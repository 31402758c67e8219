//! Clauses about calls that overlap, are cancelled, or are not polled.

use futures_util::FutureExt as _;
use futures_util::future::join;

use super::helpers::{
    BRIEF_WAIT, GRACE, TTL, claim, expect_grant, release, renew, short_claim, submit_short, unique_name,
    unlock, view, wait_for_expiry, wait_for_hand_off,
};
use crate::clock;
use crate::store::{Store, Woken};
use crate::types::{Acquired, Claim, Held, Name, Renewal, Ticket};

/// Queues a claim behind a new holder, and returns that holder and the ticket, if the store has a queue.
async fn queued_behind(store: &dyn Store, waiter: &mut Claim) -> (Held, Option<Ticket>) {
    let holder = claim(&waiter.name, TTL);
    let held = Held::new(&holder, &expect_grant(store, &holder).await);
    match submit_short(store, waiter).await.0 {
        Acquired::Queued(ticket) => (held, Some(ticket)),
        Acquired::Busy(_) => (held, None),
        Acquired::Granted(_) => panic!("{} was granted twice", waiter.name),
    }
}

/// Gives requests and messages that are in flight the time to do harm.
async fn assert_stays_held(store: &dyn Store, held: &Held) {
    clock::sleep(BRIEF_WAIT).await;
    assert!(
        matches!(renew(store, held).await, Renewal::Renewed(_)),
        "{} was released under its holder",
        held.name
    );
    release(store, held).await;
}

async fn assert_becomes_free(store: &dyn Store, name: &Name) {
    let next = claim(name, TTL).with_queue(true);
    let grant = wait_for_hand_off(store, &next).await;
    release(store, &Held::new(&next, &grant)).await;
}

/// Clause 23: a release that may still arrive never undoes a later grant.
pub async fn a_late_release_undoes_no_grant(store: &dyn Store) {
    let mine = claim(&unique_name("late-release"), TTL);
    let held = Held::new(&mine, &expect_grant(store, &mine).await);
    let is_answered = matches!(store.release(&held).now_or_never(), Some(Ok(_)));
    match store.acquire(&mine).await {
        Ok(Acquired::Granted(grant)) => assert_stays_held(store, &Held::new(&mine, &grant)).await,
        refused => {
            assert!(!is_answered, "an id is usable after an answered release: {refused:?}");
            release(store, &held).await;
        }
    }
}

/// Clause 24: two acquires of one claim agree, and a release during an acquire leaves nothing.
pub async fn overlapping_calls_leave_nothing(store: &dyn Store) {
    let name = unique_name("overlap");
    let mine = claim(&name, TTL).with_renewals(true);
    let (one, other) = join(expect_grant(store, &mine), expect_grant(store, &mine)).await;
    assert_eq!(one.token, other.token, "one claim got two grants");
    unlock(store, &Held::new(&mine, &other)).await;
    let withdrawn = claim(&unique_name("overlap"), TTL).with_queue(true).with_renewals(true);
    drop(join(store.acquire(&withdrawn), release(store, &Held::unanswered(&withdrawn))).await);
    assert_becomes_free(store, &withdrawn.name).await;
}

/// Clause 25: the news of a hand-off, however late, neither lengthens the lease nor ends it.
pub async fn a_late_hand_off_changes_no_lease(store: &dyn Store) {
    let mut waiter = claim(&unique_name("late-hand-off"), TTL).with_queue(true);
    let (holder, ticket) = queued_behind(store, &mut waiter).await;
    unlock(store, &holder).await;
    clock::sleep(BRIEF_WAIT * 5).await;
    if let Some(ticket) = ticket
        && let Some(Woken::Granted { grant, sent }) =
            clock::timeout_at(clock::now().plus(GRACE), store.wait_for_grant(&ticket)).await
        && let Some(left) = view(store, &waiter.name).await.holder.and_then(|holder| holder.remaining)
    {
        // A store may round the time that is left down to its resolution.
        let end = clock::now().plus(left).plus(store.guarantees().slack).plus(BRIEF_WAIT);
        assert!(sent.boot.plus(grant.ttl) <= end, "the lease counts from after its grant");
    }
    let grant = wait_for_hand_off(store, &waiter).await;
    assert_stays_held(store, &Held::new(&waiter, &grant)).await;
}

/// Clause 26: a waiter that is no longer polled delays the others by at most one lease.
pub async fn an_unpolled_waiter_loses_its_place(store: &dyn Store) {
    let mut waiter = short_claim(store, &unique_name("unpolled"), 600).with_queue(true).with_renewals(true);
    let (holder, ticket) = queued_behind(store, &mut waiter).await;
    let mut hung = ticket.as_ref().map(|ticket| store.wait_for_grant(ticket));
    drop(hung.as_mut().map(futures_util::FutureExt::now_or_never));
    unlock(store, &holder).await;
    wait_for_expiry(store, &waiter.name, waiter.ttl * 2).await;
    drop(hung);
    release(store, &Held::unanswered(&waiter)).await;
}
