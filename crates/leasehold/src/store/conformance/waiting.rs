//! Clauses about queues and withdrawn claims.

use std::task::{Context, Poll, Waker};

use super::helpers::{
    BRIEF_WAIT, TTL, claim, expect_busy, expect_grant, expect_settled, release, renew, short_claim, submit,
    submit_short, unique_name, unlock, view, wait_for_expiry, wait_for_hand_off,
};
use crate::clock;
use crate::store::Store;
use crate::types::{
    Acquired, Claim, ErrorKind, Held, LockView, Name, Query, Record, Released, Renewal, Waiter,
};

/// Clause 8: only claims that ask to queue do so. A FIFO store grants in order of arrival, reports each
/// waiter's position, and enforces the queue limit.
pub async fn the_queue_is_served_in_order(store: &dyn Store) {
    queueing_is_opt_in(store).await;
    if !store.guarantees().fifo {
        return;
    }
    let name = unique_name("queue");
    let holder = claim(&name, TTL);
    let held = Held::new(&holder, &expect_grant(store, &holder).await);
    let waiters: Vec<Claim> = (0..5).map(|_| claim(&name, TTL).with_queue(true)).collect();
    for (position, waiter) in waiters.iter().enumerate() {
        // Resending a claim keeps its position.
        for _ in 0..2 {
            match submit(store, waiter).await {
                Ok(Acquired::Queued(ticket)) => {
                    assert_eq!(ticket.ahead(), Some(position as u64));
                    assert_eq!(ticket.holder().and_then(|holder| holder.id), Some(holder.id));
                }
                other => panic!("expected Queued: {other:?}"),
            }
        }
    }
    let view = view(store, &name).await;
    assert_eq!((view.waiters, view.queue.len()), (5, 5));
    assert!(view.queue.iter().map(|waiter| waiter.id).eq(waiters.iter().map(|waiter| waiter.id)));
    let full = store.acquire(&claim(&name, TTL).with_queue(true).with_queue_limit(5)).await;
    assert!(matches!(&full, Err(error) if error.kind() == ErrorKind::QueueFull), "{full:?}");
    // A waiter in the middle leaves; the others keep their order.
    release(store, &Held::queued(&waiters[2], 0)).await;
    unlock(store, &held).await;
    let mut last = held.token;
    for waiter in [0, 1, 3, 4].map(|number| &waiters[number]) {
        expect_busy(store, &claim(&name, TTL)).await;
        let grant = wait_for_hand_off(store, waiter).await;
        assert!(Some(grant.token) > last, "a hand-off did not increase the token");
        last = Some(grant.token);
        unlock(store, &Held::new(waiter, &grant)).await;
    }
    let next = claim(&name, TTL);
    let _ = expect_grant(store, &next).await;
    waits_are_listed_by_owner(store).await;
}

async fn queueing_is_opt_in(store: &dyn Store) {
    let name = unique_name("no-queue");
    let holder = claim(&name, TTL);
    let grant = expect_grant(store, &holder).await;
    for _ in 0..3 {
        match submit(store, &claim(&name, TTL)).await {
            Ok(Acquired::Busy(_)) => {}
            other => panic!("expected Busy: {other:?}"),
        }
    }
    assert_eq!(view(store, &name).await.waiters, 0);
    unlock(store, &Held::new(&holder, &grant)).await;
    let view = view(store, &name).await;
    assert!(view.holder.is_none(), "granted to a claim that did not queue: {view:?}");
}

/// Deadlock detection needs to know where an owner waits, since when, and for which holder.
async fn waits_are_listed_by_owner(store: &dyn Store) {
    let owned = |name: &Name, owner: &str| {
        let record = Record { owner: Some(owner.into()), ..Record::default() };
        claim(name, TTL).with_queue(true).with_record(record.encode().into())
    };
    let own = |view: &LockView, owner: &str| -> Vec<Waiter> {
        let of = |waiter: &Waiter| waiter.record.as_ref().and_then(|record| record.owner.clone());
        view.queue.iter().filter(|waiter| of(waiter).as_deref() == Some(owner)).cloned().collect()
    };
    let names = [unique_name("waits"), unique_name("waits")];
    let [holder, other, owner] = ["holder", "other", "owner"].map(|who| format!("{who} {}", names[0]));
    let mut waiters = Vec::new();
    for name in &names {
        let held = owned(name, &holder);
        let token = expect_grant(store, &held).await.token;
        let queue = [owned(name, &other), owned(name, &owner)];
        for (claim, owner) in queue.iter().zip([&other, &owner]) {
            let reply = submit(store, claim).await.expect("request failed");
            let Acquired::Queued(ticket) = reply else { panic!("expected Queued: {reply:?}") };
            store.announce(&ticket, owner).await.expect("announce failed");
        }
        waiters.push((held.id, token, queue));
    }
    for _ in 0..2 {
        let views =
            store.inspect(&Query::Waits { owner: owner.clone() }).await.expect("request failed").items;
        assert_eq!(views.len(), 2, "{views:?}");
        for view in views {
            let at = names.iter().position(|name| *name == view.name).expect("one of ours");
            let (id, token, [_, waiter]) = &waiters[at];
            let found = own(&view, &owner);
            let [found] = &found[..] else { panic!("{view:?}") };
            assert_eq!(found.id, waiter.id);
            assert!(found.since_unix_micros.is_some(), "the time of joining is missing");
            // The full queue agrees with the owner's view of it.
            let queue = self::view(store, &view.name).await.queue;
            assert_eq!(queue[1], *found);
            assert!(queue[0].since_unix_micros <= found.since_unix_micros);
            let current = view.holder.expect("held");
            assert_eq!((current.id, current.token), (Some(*id), Some(*token)));
            assert_eq!(current.record.and_then(|record| record.owner).as_ref(), Some(&holder));
        }
    }
    release(store, &Held::queued(&waiters[0].2[1], 0)).await;
    let views = store.inspect(&Query::Waits { owner: owner.clone() }).await.expect("request failed").items;
    let waits: Vec<_> = views.iter().filter(|view| !own(view, &owner).is_empty()).collect();
    assert!(matches!(waits[..], [view] if view.name == names[1]), "only one wait should remain: {views:?}");
    let none = store.inspect(&Query::Waits { owner: holder }).await.expect("request failed").items;
    assert!(none.is_empty(), "holding is not waiting");
}

/// Clause 9: an acquire that is cancelled at any await and then released as suspect leaves neither a hold nor
/// a queue entry. The same holds for a queued claim that is released normally.
pub async fn a_cancelled_acquire_leaves_nothing(store: &dyn Store) {
    for polls in 1..=24 {
        let name = unique_name("cancelled");
        let mine = claim(&name, TTL);
        let finished = drop_after(store.acquire(&mine), polls).await;
        release(store, &Held::unanswered(&mine)).await;
        let next = claim(&name, TTL).with_queue(true);
        let held = Held::new(&next, &expect_grant(store, &next).await);

        let waiting = claim(&name, TTL).with_queue(true);
        let queued = async {
            if let Ok(Acquired::Queued(ticket)) = store.acquire(&waiting).await {
                let _ = store.wait_for_grant(&ticket).await;
            }
        };
        // A queued waiter may not be woken for a long time, so cancel it while the lock is still held.
        let queued = clock::timeout_at(clock::now().plus(BRIEF_WAIT), queued);
        drop_after(queued, polls).await;
        assert_eq!(release(store, &Held::unanswered(&waiting)).await, Released::HeldByOther);
        let patient = claim(&name, TTL).with_queue(true);
        if let Ok(Acquired::Queued(ticket)) = store.acquire(&patient).await {
            // On a quorum, a claim can briefly queue behind an attempt that is being released, even its own.
            let is_first = ticket.ahead().unwrap_or(0) == 0;
            assert!(is_first || store.guarantees().is_quorum, "a cancelled claim is still queued");
            let gone = Held::queued(&patient, ticket.session);
            assert_eq!(release(store, &gone).await, Released::HeldByOther);
        }
        expect_settled(store, 0, || async { view(store, &name).await.waiters }).await;

        unlock(store, &held).await;
        assert!(view(store, &name).await.holder.is_none(), "handed off to a cancelled claim");
        let next = claim(&name, TTL);
        let grant = expect_grant(store, &next).await;
        unlock(store, &Held::new(&next, &grant)).await;
        if finished {
            return;
        }
    }
}

/// Polls `work` up to `polls` times, each after a wake-up, then drops it. Returns whether it completed.
async fn drop_after<T>(work: impl Future<Output = T>, polls: usize) -> bool {
    let mut work = Box::pin(work);
    let mut left = polls;
    std::future::poll_fn(|cx: &mut Context<'_>| {
        left -= 1;
        match work.as_mut().poll(cx) {
            Poll::Ready(_) => Poll::Ready(true),
            Poll::Pending if left == 0 => Poll::Ready(false),
            Poll::Pending => Poll::Pending,
        }
    })
    .await
}

/// Clause 10: a request that arrives after its claim was released as suspect creates neither a hold nor a
/// queue entry.
pub async fn a_late_request_creates_nothing(store: &dyn Store) {
    for queue in [false, true] {
        let name = unique_name("late");
        let mine = claim(&name, TTL).with_queue(queue);
        assert_eq!(release(store, &Held::unanswered(&mine)).await, Released::NotHeld);
        let other = claim(&name, TTL);
        let held = Held::new(&other, &expect_grant(store, &other).await);
        match store.acquire(&mine).await {
            Ok(Acquired::Busy(_)) | Err(_) => {}
            queued => panic!("a withdrawn claim was queued: {queued:?}"),
        }
        unlock(store, &held).await;
        for _ in 0..2 {
            let late = store.acquire(&mine).await;
            let rejected = matches!(&late, Err(error) if error.kind() == ErrorKind::Rejected);
            assert!(rejected, "a withdrawn claim must fail with Rejected: {late:?}");
        }
        let next = claim(&name, TTL);
        let grant = expect_grant(store, &next).await;
        assert_eq!(renew(store, &Held::unanswered(&mine)).await, Renewal::Lost);
        unlock(store, &Held::new(&next, &grant)).await;
    }
}

/// Clause 13: dead waiters, even a hundred of them, delay the others by at most one lease.
pub async fn a_dead_waiter_delays_nobody_for_long(store: &dyn Store) {
    for count in [1, 100] {
        let name = unique_name("dead-waiter");
        let mut dead = short_claim(store, &name, 100).with_queue(true);
        // It must outlast a hundred calls to a slow store.
        let holder = claim(&name, (TTL * 10).min(store.guarantees().most_ttl));
        let grant = expect_grant(store, &holder).await;
        for number in 0..count {
            // Each claim is sent and never refreshed.
            dead.id = clock::claim_id();
            let (reply, _) = submit_short(store, &mut dead).await;
            assert!(!matches!(reply, Acquired::Granted(_)), "{name} was granted twice");
            if number == 0 {
                let mut forgotten = Box::pin(store.acquire(&dead));
                let _ = forgotten.as_mut().poll(&mut Context::from_waker(Waker::noop()));
            }
        }
        release(store, &Held::new(&holder, &grant)).await;
        wait_for_expiry(store, &name, dead.ttl * 2).await;
    }
}
