//! Clauses about readers and permits.

use std::time::Duration;

use super::helpers::{
    GRACE, TTL, claim, expect_busy, expect_grant, expect_short_grant, poll_interval, release, renew,
    short_claim, submit, unique_name, unlock, view,
};
use crate::clock;
use crate::store::{Store, Woken};
use crate::types::Mode::{Exclusive, Shared};
use crate::types::{
    Acquired, Binding, Claim, ErrorKind, FencingToken, Held, Mode, Name, Query, Released, Renewal, Revoked,
    Ticket,
};

/// Clause 17: readers hold a lock together and exclude the other modes. Tokens grow across modes.
pub async fn modes_let_readers_share(store: &dyn Store) {
    let Some(lock) = Lock::new(store, "readers") else { return };
    let writer = lock.hold(Exclusive).await;
    lock.expect_busy(Shared).await;
    unlock(store, &writer).await;
    let readers = [lock.hold(Shared).await, lock.hold(Shared).await, lock.hold(Shared).await];
    for at in [0, 2, 1] {
        lock.expect_busy(Exclusive).await;
        lock.expect_busy(permits(1, 9)).await;
        unlock(store, &readers[at]).await;
    }
    let next = lock.hold(Exclusive).await;
    let tokens = [&writer, &readers[0], &readers[1], &readers[2], &next].map(|held| held.token);
    assert!(tokens.is_sorted_by(|one, other| one < other), "{tokens:?}");
    assert_eq!(renew(store, &readers[1]).await, Renewal::Lost);
    assert_eq!(release(store, &readers[1]).await, Released::HeldByOther);
    unlock(store, &next).await;
}

/// Clause 18: permits are counted against each claim's own limit, and exclude the other modes.
pub async fn modes_count_permits(store: &dyn Store) {
    let Some(lock) = Lock::new(store, "permits") else { return };
    for mode in [permits(0, 4), permits(5, 4), permits(1, 0), permits(1, u32::MAX)] {
        let reply = submit(store, &lock.claim(mode)).await;
        assert!(matches!(&reply, Err(error) if error.kind() == ErrorKind::Invalid), "{mode}: {reply:?}");
    }
    let mutex = lock.hold(Exclusive).await;
    lock.expect_busy(permits(1, 4)).await;
    unlock(store, &mutex).await;
    let (two, one) = (lock.hold(permits(2, 4)).await, lock.hold(permits(1, 4)).await);
    for mode in [permits(2, 4), Shared, Exclusive] {
        lock.expect_busy(mode).await;
    }
    for (limit, fits) in [(3, false), (5, true)] {
        let other = lock.claim(permits(if fits { 2 } else { 1 }, limit));
        match submit(store, &other).await {
            Ok(Acquired::Granted(grant)) if fits => unlock(store, &Held::new(&other, &grant)).await,
            Ok(Acquired::Busy(holder)) if !fits => assert!(matches!(holder.mode, Mode::Permit { of: 4, .. })),
            Err(error) if error.kind() == ErrorKind::Rejected => {}
            reply => panic!("with a limit of {limit}: {reply:?}"),
        }
    }
    let last = lock.hold(permits(1, 4)).await;
    lock.expect_busy(permits(1, 4)).await;
    unlock(store, &two).await;
    // A retry after a lost reply must not free the permits twice.
    assert_eq!(release(store, &two).await, Released::HeldByOther);
    lock.expect_busy(permits(3, 4)).await;
    for held in [lock.hold(permits(2, 4)).await, one, last] {
        unlock(store, &held).await;
    }
    // The limit ends with its holders.
    unlock(store, &lock.hold(permits(7, 7)).await).await;
    unlock(store, &lock.hold(Exclusive).await).await;
}

/// Clause 19: each holder is granted, renewed, listed, revoked and released on its own.
pub async fn modes_keep_holders_apart(store: &dyn Store) {
    for mode in [Shared, permits(1, 2)] {
        let Some(lock) = Lock::new(store, "apart") else { return };
        let (first, mine) = (lock.hold(mode).await, lock.claim(mode));
        let second = Held::new(&mine, &expect_grant(store, &mine).await);
        assert_eq!(Some(expect_grant(store, &mine).await.token), second.token, "after resending");
        let wrong = Held { token: first.token, ..second.clone() };
        assert_eq!(renew(store, &wrong).await, Renewal::Lost, "another holder's token");
        lock.expect_holders(&[&first, &second]).await;
        let query = Query::Prefix { prefix: lock.name.as_bytes().into(), after: None, limit: 10 };
        let listed = store.inspect(&query).await.expect("request failed").items;
        assert!(matches!(&listed[..], [view] if view.holders().count() == 2), "{listed:?}");

        let by = lock.claim(mode).with_binding(Binding::Expiry);
        assert_eq!(
            store.revoke(&wrong, &lock.claim(mode)).await.expect("revoke failed"),
            Revoked::HeldByOther
        );
        for _ in 0..2 {
            let reply = store.revoke(&Held { session: 0, ..second.clone() }, &by).await;
            assert!(matches!(reply, Ok(Revoked::Revoked(_))), "{reply:?}");
        }
        assert_eq!(renew(store, &second).await, Renewal::Lost);
        assert_ne!(release(store, &second).await, Released::Released);
        lock.expect_busy(permits(1, 2)).await;
        let detached = Held { binding: Binding::Expiry, ..first };
        assert!(matches!(renew(store, &detached).await, Renewal::Renewed(_)));
        unlock(store, &Held { session: 0, ..detached }).await;
        lock.expect_busy(Exclusive).await;
        unlock(store, &Held { suspect: false, ..Held::unanswered(&by) }).await;

        // A claim whose reply was lost is released without its token, and cannot return.
        let (stays, unanswered) = (lock.hold(mode).await, lock.claim(mode));
        let _ = expect_grant(store, &unanswered).await;
        unlock(store, &Held::unanswered(&unanswered)).await;
        let late = store.acquire(&unanswered).await;
        assert!(!matches!(late, Ok(Acquired::Granted(_))), "{late:?}");
        lock.expect_holders(&[&stays]).await;
        unlock(store, &stays).await;
    }
}

/// Clause 20: a holder's expiry frees only its own share, and a released lease does not outlast the others.
pub async fn modes_expire_holders_separately(store: &dyn Store) {
    let check = async |mode: Mode, next: Mode| {
        let Some(lock) = Lock::new(store, "expiry") else { return };
        let long = claim(&lock.name, 4 * TTL).with_mode(mode);
        let long = Held::new(&long, &expect_grant(store, &long).await);
        let mut short = short_claim(store, &lock.name, 500).with_mode(mode);
        let (grant, sent) = expect_short_grant(store, &mut short).await;
        if next != mode {
            unlock(store, &long).await;
        }
        let waiter = Waiter { claim: lock.claim(next).with_queue(true), ticket: None };
        let admitted = waiter.admitted(store, store.guarantees().free_after(short.ttl) + GRACE).await;
        assert!(clock::now().since(sent) >= grant.ttl * 9 / 10, "admitted before the expiry");
        // A request may time out after a third of the TTL that it asks for.
        let expired = Held { extend: Some(short.ttl.max(TTL / 5)), ..Held::new(&short, &grant) };
        assert_eq!(renew(store, &expired).await, Renewal::Lost);
        if next == mode {
            lock.expect_busy(mode).await;
            lock.expect_holders(&[&long, &admitted]).await;
            unlock(store, &long).await;
        }
        unlock(store, &admitted).await;
    };
    futures_util::future::join(check(permits(1, 2), permits(1, 2)), check(Shared, Exclusive)).await;
}

/// Clause 21: all modes wait in one queue, and compatible neighbours enter together.
pub async fn modes_share_one_queue(store: &dyn Store) {
    let Some(lock) = Lock::new(store, "one-queue").filter(|_| store.guarantees().fifo) else { return };
    let groups: [&[Mode]; 5] =
        [&[Shared; 3], &[Exclusive], &[Shared], &[permits(1, 3), permits(2, 3)], &[permits(3, 3)]];
    let (mut holders, mut waiters) = (vec![lock.hold(Exclusive).await], Vec::new());
    for mode in groups.concat() {
        waiters.push(lock.queue(mode).await);
    }
    let queue = view(store, &lock.name).await.queue;
    assert_eq!(queue.iter().map(|waiter| waiter.mode).collect::<Vec<_>>(), groups.concat());
    let mut last: Option<FencingToken> = None;
    for group in groups {
        while let Some(held) = holders.last() {
            lock.expect_holders(&holders.iter().collect::<Vec<_>>()).await;
            unlock(store, held).await;
            holders.pop();
        }
        for waiter in waiters.drain(..group.len()) {
            let held = waiter.admitted(store, GRACE).await;
            assert!(std::mem::replace(&mut last, held.token) < held.token, "tokens must grow");
            holders.push(held);
        }
    }
    unlock(store, &holders[0]).await;

    // A free permit is kept for an earlier, larger claim until that gives up.
    let first = lock.hold(permits(1, 2)).await;
    let (large, small) = (lock.queue(permits(2, 2)).await, lock.queue(permits(1, 2)).await);
    let behind = lock.queue(permits(1, 2)).await;
    lock.expect_busy(permits(1, 2)).await;
    large.give_up(store).await;
    let small = small.admitted(store, GRACE).await;
    lock.expect_holders(&[&first, &small]).await;
    // Any holder may leave first.
    unlock(store, &first).await;
    for held in [behind.admitted(store, GRACE).await, small] {
        unlock(store, &held).await;
    }
}

/// Clause 22: a waiting writer keeps later readers out, until it has had its turn or gives up.
pub async fn modes_do_not_starve_writers(store: &dyn Store) {
    for gives_up in [false, true] {
        let Some(lock) = Lock::new(store, "starve") else { return };
        let (reader, writer) = (lock.hold(Shared).await, lock.queue(Exclusive).await);
        lock.expect_busy(Shared).await;
        let behind = lock.queue(Shared).await;
        if gives_up {
            writer.give_up(store).await;
        } else {
            unlock(store, &reader).await;
            lock.expect_busy(Shared).await;
            unlock(store, &writer.admitted(store, GRACE).await).await;
        }
        unlock(store, &behind.admitted(store, GRACE).await).await;
        release(store, &reader).await;
    }
}

fn permits(count: u32, of: u32) -> Mode {
    Mode::Permit { count, of }
}

/// An unused name on the store under test.
struct Lock<'a> {
    store: &'a dyn Store,
    name: Name,
}

impl<'a> Lock<'a> {
    /// `None` if the store has only exclusive locks.
    fn new(store: &'a dyn Store, what: &str) -> Option<Self> {
        store.guarantees().all_modes.then(|| Self { store, name: unique_name(what) })
    }

    fn claim(&self, mode: Mode) -> Claim {
        claim(&self.name, TTL).with_mode(mode)
    }

    async fn hold(&self, mode: Mode) -> Held {
        let claim = self.claim(mode);
        Held::new(&claim, &expect_grant(self.store, &claim).await)
    }

    async fn expect_busy(&self, mode: Mode) {
        expect_busy(self.store, &self.claim(mode)).await;
    }

    async fn queue(&self, mode: Mode) -> Waiter {
        let claim = self.claim(mode).with_queue(true);
        match submit(self.store, &claim).await.expect("acquire failed") {
            Acquired::Granted(_) => panic!("a claim for {} ({mode}) should have waited", self.name),
            Acquired::Queued(ticket) => Waiter { claim, ticket: Some(ticket) },
            Acquired::Busy(_) => Waiter { claim, ticket: None },
        }
    }

    /// Checks that exactly these claims hold the lock, and that each can renew it.
    async fn expect_holders(&self, expected: &[&Held]) {
        let view = view(self.store, &self.name).await;
        let shown = view.holders().map(|holder| (holder.id, holder.token, holder.mode));
        let known = expected.iter().map(|held| (Some(self.store.shown_id(held)), held.token, held.mode));
        assert_eq!(shown.collect::<Vec<_>>(), known.collect::<Vec<_>>());
        for held in expected {
            assert!(matches!(renew(self.store, held).await, Renewal::Renewed(_)), "{held:?}");
        }
    }
}

struct Waiter {
    claim: Claim,
    ticket: Option<Ticket>,
}

impl Waiter {
    /// Resends a queued claim only when the store says so, so that a lost wake-up fails the check.
    async fn admitted(self, store: &dyn Store, limit: Duration) -> Held {
        let Self { claim, mut ticket } = self;
        let waiting = async {
            loop {
                while let Some(current) = ticket.take() {
                    match store.wait_for_grant(&current).await {
                        Woken::Granted { grant, .. } => return grant,
                        Woken::Waiting(next) => ticket = Some(next),
                        Woken::Look => {}
                    }
                }
                match submit(store, &claim).await.expect("acquire failed") {
                    Acquired::Granted(grant) => return grant,
                    Acquired::Queued(next) => ticket = Some(next),
                    Acquired::Busy(_) => clock::sleep(poll_interval(store, 5)).await,
                }
            }
        };
        let grant = clock::timeout_at(clock::now().plus(limit), waiting).await;
        Held::new(&claim, &grant.unwrap_or_else(|| panic!("not admitted within {limit:?}: {claim:?}")))
    }

    async fn give_up(self, store: &dyn Store) {
        let held = Held::queued(&self.claim, self.ticket.map_or(0, |ticket| ticket.session));
        assert_eq!(release(store, &held).await, Released::HeldByOther);
    }
}
