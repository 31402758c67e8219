//! A test suite for implementations of [`Store`], with one check per clause of the [contract](crate::store).
//!
//! To run it against your own store:
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() {
//! use leasehold::{store::conformance, stores::memory::MemoryStore};
//! let store = MemoryStore::new();
//! for clause in conformance::CLAUSES {
//!     (clause.check)(&store).await; // panics on a violation
//! }
//! # }
//! ```

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use crate::clock;
use crate::store::{Store, Woken};
use crate::types::{
    Acquired, Claim, ErrorKind, FencingToken, Grant, Held, LockView, MAX_NAME_BYTES, Name, Query, Record,
    Released, Renewal, Waiter,
};

mod by_hand;
mod steps;

pub use by_hand::{a_hold_is_known_by_its_claim, a_lock_is_revoked_from_one_grant_only, notes_are_no_locks};
use steps::{
    BRIEF_WAIT, GRACE, TTL, claim, expect_grant, free_again, is_slow, poll_interval, rejected, release,
    renew, submit, unique_name, wait_for_expiry,
};

/// A running check.
pub type Check<'a> = Pin<Box<dyn Future<Output = ()> + Send + 'a>>;

/// A clause of the contract and its check.
#[derive(Clone, Copy, Debug)]
pub struct Clause {
    /// The number in the contract.
    pub number: u8,
    /// An identifier for the check that is stable across releases.
    pub name: &'static str,
    /// The check. Panics if the store violates the clause.
    pub check: for<'a> fn(&'a dyn Store) -> Check<'a>,
}

macro_rules! clauses {
    ($($number:literal $name:ident),* $(,)?) => {
        /// Every clause of the contract, in order.
        pub const CLAUSES: &[Clause] = &[$(Clause {
            number: $number,
            name: stringify!($name),
            check: |store| Box::pin($name(store)),
        }),*];
    };
}

clauses! {
    1 one_holder,
    2 same_claim_same_grant,
    3 release_by_a_stranger_changes_nothing,
    4 releasing_again_is_an_answer,
    5 an_unrenewed_claim_becomes_free,
    6 renewing_after_a_loss_says_lost,
    7 tokens_grow,
    8 the_line_is_served_in_order,
    9 a_cancelled_acquire_leaves_nothing,
    10 a_late_request_creates_nothing,
    11 names_never_collide,
    12 leases_are_bounded_and_counted_from_before,
    13 a_dead_waiter_delays_nobody_for_long,
    14 a_lock_is_revoked_from_one_grant_only,
    15 a_hold_is_known_by_its_claim,
    16 notes_are_no_locks,
}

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
    let short = store.guarantees().least_ttl.max(Duration::from_millis(150));
    let name = unique_name("one-expiring");
    let sent = clock::now();
    let holder = claim(&name, short);
    let grant = expect_grant(store, &holder).await;
    let trusted = crate::store::lease::valid_until(sent, grant.ttl);
    let waiter = claim(&name, TTL);
    while !matches!(submit(store, &waiter).await.expect("acquire failed"), Acquired::Granted(_)) {
        clock::sleep(poll_interval(store, 2)).await;
    }
    assert!(clock::now() >= trusted, "granted again while the first lease was still valid");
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
}

/// Clause 4: releasing twice, or after expiry, is not an error.
pub async fn releasing_again_is_an_answer(store: &dyn Store) {
    let name = unique_name("again");
    let mine = claim(&name, TTL);
    let held = Held::new(&mine, &expect_grant(store, &mine).await);
    unlock(store, &held).await;
    assert_eq!(release(store, &held).await, Released::NotHeld);
    let short = store.guarantees().least_ttl.max(Duration::from_millis(50));
    let brief = claim(&name, short);
    let held = Held::new(&brief, &expect_grant(store, &brief).await);
    wait_for_expiry(store, &name, short).await;
    assert_eq!(release(store, &held).await, Released::NotHeld);
    let next = claim(&name, TTL);
    let _ = expect_grant(store, &next).await;
    assert_eq!(release(store, &held).await, Released::HeldByOther);
}

/// Clause 5: an unrenewed lock becomes free within its TTL plus the store's slack.
pub async fn an_unrenewed_claim_becomes_free(store: &dyn Store) {
    let name = unique_name("unrenewed");
    let short = store.guarantees().least_ttl.max(Duration::from_millis(100));
    let _ = expect_grant(store, &claim(&name, short)).await;
    wait_for_expiry(store, &name, short).await;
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
}

/// Clause 7: each grant of a name has a larger token than every earlier one.
pub async fn tokens_grow(store: &dyn Store) {
    let (name, other) = (unique_name("tokens"), unique_name("other-tokens"));
    // Long enough for a busy machine: a store may abandon an acquire that leaves little of the lease.
    let short = store.guarantees().least_ttl.max(Duration::from_millis(100));
    let mut last = FencingToken::new(0);
    for round in 0..if is_slow(store) { 5 } else { 12 } {
        // Mix releases and expiries, with grants of another name in between.
        let expires = round % 4 == 3;
        let mine = claim(&name, if expires { short } else { TTL });
        let grant = expect_grant(store, &mine).await;
        assert!(grant.token > last, "{} after {last}", grant.token);
        assert!(grant.token.get() <= FencingToken::MAX);
        last = grant.token;
        if expires {
            let grant = wait_for_expiry(store, &name, short).await;
            assert!(grant.token > last);
            last = grant.token;
        } else {
            unlock(store, &Held::new(&mine, &grant)).await;
        }
        let in_between = claim(&other, short);
        let grant = expect_grant(store, &in_between).await;
        if is_slow(store) {
            unlock(store, &Held::new(&in_between, &grant)).await;
        } else {
            wait_for_expiry(store, &other, short).await;
        }
    }
    if store.guarantees().takes_ballots {
        token_blocks_are_reserved(store).await;
        ballots_are_accepted(store).await;
    } else {
        ballots_are_ignored(store).await;
    }
}

/// A store whose tokens are its revision numbers ignores ballots and rejects token blocks.
async fn ballots_are_ignored(store: &dyn Store) {
    let name = unique_name("own-tokens");
    let first = claim(&name, TTL);
    let token = expect_grant(store, &first).await.token;
    let raised = expect_grant(store, &first.clone().with_ballot(FencingToken::new(token.get() + 7))).await;
    assert_eq!(raised.token, token, "a store without ballots raised a token");
    unlock(store, &Held::new(&first, &raised)).await;
    for proposed in [1, token.get() + 1_000_000, FencingToken::MAX] {
        let mine = claim(&name, TTL).with_ballot(FencingToken::new(proposed));
        let grant = expect_grant(store, &mine).await;
        assert!(grant.token > token && grant.token.get() != proposed, "{proposed}: {}", grant.token);
        unlock(store, &Held::new(&mine, &grant)).await;
    }
    let block = store.acquire(&claim(&name, TTL).with_tokens(10)).await;
    assert!(matches!(&block, Err(error) if error.kind() == ErrorKind::Unsupported), "{block:?}");
    let next = claim(&name, TTL);
    let grant = expect_grant(store, &next).await;
    unlock(store, &Held::new(&next, &grant)).await;
}

/// A ballot is accepted if it exceeds the last token and is not far ahead of the clock. A holder can raise
/// its token this way, but never lower it.
async fn ballots_are_accepted(store: &dyn Store) {
    let name = unique_name("proposed");
    let mut last = expect_grant(store, &claim(&name, TTL)).await.token;
    let name = unique_name("proposed-again");
    let minute = 60_000_000;
    // First without a previous token, then with one.
    for _ in 0..2 {
        let mine = claim(&name, TTL).with_ballot(FencingToken::new(last.get() + minute));
        let grant = expect_grant(store, &mine).await;
        assert_eq!(Some(grant.token), mine.ballot, "a valid ballot was ignored");
        let again = expect_grant(store, &mine).await;
        assert_eq!(again.token, grant.token, "the same proposal again changes nothing");
        let raised = mine.clone().with_ballot(FencingToken::new(grant.token.get() + 7));
        let raised = expect_grant(store, &raised).await;
        assert_eq!(raised.token.get(), grant.token.get() + 7, "the holder's token was not raised");
        assert!(raised.ttl <= TTL, "raising must not add time");
        let held = Held::new(&mine, &raised);
        assert_eq!(renew(store, &Held::new(&mine, &grant)).await, Renewal::Lost, "the old token");
        assert!(matches!(renew(store, &held).await, Renewal::Renewed(_)));
        for rejected in [grant.token.get(), raised.token.get() + 7200 * 1_000_000] {
            let stays = expect_grant(store, &mine.clone().with_ballot(FencingToken::new(rejected))).await;
            assert_eq!(stays.token, raised.token, "{rejected} was proposed");
        }
        let holder = expect_busy(store, &claim(&name, TTL)).await;
        assert!(holder.is_none_or(|holder| holder.token == Some(raised.token)));
        unlock(store, &held).await;
        last = raised.token;
    }
    // If the last token is unknown, an old ballot might repeat an earlier token.
    let unknown = claim(&unique_name("proposed-old"), TTL)
        .with_ballot(FencingToken::new(last.get() - 7200 * 1_000_000));
    let grant = expect_grant(store, &unknown).await;
    assert!(grant.token.get() > last.get() - 3600 * 1_000_000, "an old ballot was accepted: {}", grant.token);
    unlock(store, &Held::new(&unknown, &grant)).await;
    // Ballots that are too small or too far ahead are ignored.
    for proposed in [1, last.get(), last.get() + 7200 * 1_000_000, FencingToken::MAX] {
        let mine = claim(&name, TTL).with_ballot(FencingToken::new(proposed));
        let grant = expect_grant(store, &mine).await;
        assert!(grant.token > last && grant.token.get() < last.get() + minute, "{proposed}: {}", grant.token);
        unlock(store, &Held::new(&mine, &grant)).await;
        last = grant.token;
    }
    let block = claim(&name, TTL).with_tokens(10).with_ballot(FencingToken::new(last.get() + 100));
    let first = expect_grant(store, &block).await;
    assert_eq!(Some(first.token), block.ballot);
    let raised =
        expect_grant(store, &block.clone().with_ballot(FencingToken::new(first.token.get() + 100))).await;
    // A ballot within the claim's own block is already used.
    let inside =
        expect_grant(store, &block.clone().with_ballot(FencingToken::new(raised.token.get() + 5))).await;
    assert_eq!(inside.token, raised.token);
    unlock(store, &Held::new(&block, &raised)).await;
    let next = expect_grant(store, &claim(&name, TTL)).await;
    assert!(next.token.get() >= first.token.get() + 110, "{} within a raised block", next.token);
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

/// Clause 8: only claims that ask to queue do so. A FIFO store grants in order of arrival, reports each
/// waiter's position, and enforces the queue limit.
pub async fn the_line_is_served_in_order(store: &dyn Store) {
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

/// No other grant gets a token from a reserved block.
async fn token_blocks_are_reserved(store: &dyn Store) {
    let name = unique_name("block");
    let mine = claim(&name, TTL).with_tokens(10);
    let grant = expect_grant(store, &mine).await;
    let next = claim(&name, TTL).with_queue(true).with_tokens(3);
    expect_busy(store, &next).await;
    release(store, &Held::new(&mine, &grant)).await;
    let second = wait_for_hand_off(store, &next).await;
    assert!(second.token.get() >= grant.token.get() + 10, "{} after ten from {}", second.token, grant.token);
    release(store, &Held::new(&next, &second)).await;
    let last = expect_grant(store, &claim(&name, TTL)).await;
    assert!(last.token.get() >= second.token.get() + 3, "{} after three from {}", last.token, second.token);
}

/// Waits for a hand-off to `claim`, as a real waiter would.
async fn wait_for_hand_off(store: &dyn Store, claim: &Claim) -> Grant {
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
            assert_eq!(ticket.ahead().unwrap_or(0), 0, "a cancelled claim is still queued");
            let gone = Held::queued(&patient, ticket.session);
            assert_eq!(release(store, &gone).await, Released::HeldByOther);
        }
        assert_eq!(view(store, &name).await.waiters, 0);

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

async fn view(store: &dyn Store, name: &Name) -> LockView {
    store.inspect(&Query::One(name.clone())).await.expect("request failed").items.remove(0)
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
            assert!(rejected, "a withdrawn claim was granted: {late:?}");
        }
        let next = claim(&name, TTL);
        let grant = expect_grant(store, &next).await;
        assert_eq!(renew(store, &Held::unanswered(&mine)).await, Renewal::Lost);
        unlock(store, &Held::new(&next, &grant)).await;
    }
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

/// Clause 12: a lease counts from before the request. A TTL out of range is rejected before any I/O.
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
    // The lock stays held for the granted TTL, counted from before the request.
    let short = guarantees.least_ttl.max(Duration::from_millis(120));
    let sent = clock::now();
    let grant = expect_grant(store, &claim(&name, short)).await;
    wait_for_expiry(store, &name, short).await;
    let held_for = clock::now().since(sent);
    assert!(
        held_for.saturating_add(crate::store::lease::drift(grant.ttl)) >= grant.ttl,
        "free after {held_for:?}"
    );
}

/// Clause 13: dead waiters, even a hundred of them, delay the others by at most one lease.
pub async fn a_dead_waiter_delays_nobody_for_long(store: &dyn Store) {
    for dead in [1, 100] {
        let name = unique_name("dead-waiter");
        let short = store.guarantees().least_ttl.max(Duration::from_millis(100));
        let holder = claim(&name, TTL);
        let grant = expect_grant(store, &holder).await;
        for number in 0..dead {
            // Each claim is sent and never refreshed.
            let dead = claim(&name, short).with_queue(true);
            expect_busy(store, &dead).await;
            if number == 0 {
                let mut forgotten = Box::pin(store.acquire(&dead));
                let _ = forgotten.as_mut().poll(&mut Context::from_waker(Waker::noop()));
            }
        }
        release(store, &Held::new(&holder, &grant)).await;
        wait_for_expiry(store, &name, short * 2).await;
    }
}
