//! This store's queued claims, shared between the monitor and the tasks that wait.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tokio::sync::Notify;

use super::liveness::LivenessId;
use crate::clock::collections::HashMap;
use crate::clock::task::locked;
use crate::clock::{self, Instant, Now};
use crate::store::{Woken, alive_for};
use crate::types::{Claim, ClaimId, Grant, Name, Ticket};

/// All waiters of this store, by lock.
#[derive(Debug, Default)]
pub(super) struct Waiters {
    by_lock: Mutex<HashMap<Name, LockWaiters>>,
}

/// This store's waiters for one lock.
#[derive(Debug)]
pub(super) struct LockWaiters {
    pub(super) waiting: HashMap<ClaimId, Arc<LocalWaiter>>,
    pub(super) poll_at: Instant,
    /// The holders and the waiters ahead of us, whose death can free the lock.
    pub(super) watched: Vec<LivenessId>,
}

#[derive(Debug)]
pub(super) struct LocalWaiter {
    pub(super) claim: Claim,
    state: Mutex<WaiterState>,
    wake: Notify,
}

#[derive(Debug)]
struct WaiterState {
    /// A time before the last read that found the claim queued. A handed-off lease counts from here.
    seen: Now,
    ticket: Ticket,
    /// The position last reported to the waiter.
    reported: Option<u64>,
    /// Whether a new position is ready to be reported.
    moved: bool,
    granted: Option<Grant>,
    must_retry: bool,
    /// The number of futures in `wait_for_grant`.
    futures: u32,
    /// When the claim was last submitted or awaited.
    touched: Instant,
    /// The claim is being released, and must be submitted again before it can get a grant.
    is_withdrawn: bool,
}

impl WaiterState {
    fn is_abandoned(&self, now: Instant, ttl: Duration) -> bool {
        self.is_withdrawn || (self.futures == 0 && self.touched.plus(alive_for(ttl)) <= now)
    }
}

impl Waiters {
    /// Never hold this during database access or while waking a task, which may call back into it.
    pub(super) fn by_lock(&self) -> MutexGuard<'_, HashMap<Name, LockWaiters>> {
        locked(&self.by_lock)
    }

    /// Records that the claim, submitted at `sent`, is queued.
    pub(super) fn register(&self, claim: &Claim, ticket: &Ticket, sent: Now, poll_at: Instant) {
        let mut by_lock = self.by_lock();
        let group = by_lock.entry(claim.name.clone()).or_insert_with(|| LockWaiters {
            waiting: HashMap::default(),
            poll_at,
            watched: Vec::new(),
        });
        group.poll_at = group.poll_at.min(poll_at);
        if let Some(known) = group.waiting.get(&claim.id) {
            let mut state = locked(&known.state);
            (state.seen, state.touched) = (sent, clock::now());
            (state.moved, state.granted, state.must_retry, state.is_withdrawn) = (false, None, false, false);
            state.reported = ticket.ahead();
            state.ticket = ticket.clone();
            return;
        }
        let state = WaiterState {
            seen: sent,
            ticket: ticket.clone(),
            reported: ticket.ahead(),
            moved: false,
            granted: None,
            must_retry: false,
            futures: 0,
            touched: clock::now(),
            is_withdrawn: false,
        };
        let waiting = LocalWaiter { claim: claim.clone(), state: Mutex::new(state), wake: Notify::new() };
        group.waiting.insert(claim.id, Arc::new(waiting));
    }

    /// Forgets a claim that is no longer queued.
    pub(super) fn leave(&self, name: &Name, id: ClaimId) {
        let mut by_lock = self.by_lock();
        let Some(group) = by_lock.get_mut(name) else { return };
        let left = group.waiting.remove(&id);
        if group.waiting.is_empty() {
            by_lock.remove(name);
        }
        drop(by_lock);
        if let Some(waiting) = left {
            waiting.request_retry();
        }
    }

    pub(super) fn find(&self, name: &Name, id: ClaimId) -> Option<Arc<LocalWaiter>> {
        self.by_lock().get(name)?.waiting.get(&id).cloned()
    }

    /// Whether a task would pick up a hand-off to this claim.
    pub(super) fn is_awaited(&self, name: &Name, id: ClaimId, now: Instant) -> bool {
        self.find(name, id).is_some_and(|waiting| !waiting.is_abandoned(now))
    }

    /// Makes every waiter submit its claim again.
    pub(super) fn retry_all(&self) {
        self.all().iter().for_each(|waiting| waiting.request_retry());
    }

    pub(super) fn all(&self) -> Vec<Arc<LocalWaiter>> {
        self.by_lock().values().flat_map(|group| group.waiting.values()).cloned().collect()
    }

    pub(super) fn waiting_for(&self, name: &Name) -> Vec<Arc<LocalWaiter>> {
        self.by_lock().get(name).into_iter().flat_map(|group| group.waiting.values()).cloned().collect()
    }

    /// Waits for an update. Returns `Look` immediately for an unknown claim.
    pub(super) async fn wait_for_grant(&self, ticket: &Ticket) -> Woken {
        let Some(waiting) = self.find(&ticket.name, ticket.id) else { return Woken::Look };
        let _guard = AwaitGuard::new(&waiting);
        loop {
            let (update, until) = waiting.take();
            if let Some(update) = update {
                if matches!(update, Woken::Granted { .. }) {
                    // The caller now owns the grant. Until this is done, it must not appear abandoned.
                    self.leave(&ticket.name, ticket.id);
                }
                return update;
            }
            // If the monitor is stuck, the position is lost. Submitting again reports the cause.
            let notified = clock::timeout_at(until, waiting.wake.notified()).await;
            if notified.is_none() && clock::now() >= waiting.stale_at() {
                return Woken::Look;
            }
        }
    }
}

impl LocalWaiter {
    /// The pending update, and how long to wait if there is none.
    fn take(&self) -> (Option<Woken>, Instant) {
        let mut state = locked(&self.state);
        let update = if let Some(grant) = state.granted {
            Some(Woken::Granted { grant, sent: state.seen })
        } else if std::mem::take(&mut state.must_retry) || state.is_withdrawn {
            Some(Woken::Look)
        } else if std::mem::take(&mut state.moved) {
            Some(Woken::Waiting(state.ticket.clone()))
        } else {
            None
        };
        (update, state.seen.boot.plus(alive_for(self.claim.ttl)))
    }

    fn stale_at(&self) -> Instant {
        locked(&self.state).seen.boot.plus(alive_for(self.claim.ttl))
    }

    /// Whether the claim has been neither awaited nor submitted for too long.
    fn is_abandoned(&self, now: Instant) -> bool {
        locked(&self.state).is_abandoned(now, self.claim.ttl)
    }

    /// Returns whether the claim is abandoned and must be released. From then on it gets no grant until it is
    /// submitted again, because its task may resume while the release waits for the gate.
    pub(super) fn withdraw_if_abandoned(&self, now: Instant) -> bool {
        let mut state = locked(&self.state);
        if state.is_abandoned(now, self.claim.ttl) {
            (state.is_withdrawn, state.granted) = (true, None);
        }
        state.is_withdrawn
    }

    pub(super) fn grant(&self, grant: Grant) {
        let mut state = locked(&self.state);
        if !state.is_withdrawn {
            state.granted = Some(grant);
        }
        drop(state);
        self.wake.notify_one();
    }

    /// Records that a read begun after `seen` found the claim queued.
    pub(super) fn set_position(&self, ticket: Ticket, seen: Now, report_position: bool) {
        let mut state = locked(&self.state);
        state.seen = seen;
        let moved = report_position && state.reported != ticket.ahead();
        if moved {
            state.reported = ticket.ahead();
            state.moved = true;
        }
        state.ticket = ticket;
        drop(state);
        if moved {
            self.wake.notify_one();
        }
    }

    /// For a claim that is neither queued nor holding, or whose state is unknown.
    pub(super) fn request_retry(&self) {
        locked(&self.state).must_retry = true;
        self.wake.notify_one();
    }
}

/// Marks a claim as awaited until dropped.
struct AwaitGuard<'a>(&'a LocalWaiter);

impl<'a> AwaitGuard<'a> {
    fn new(waiting: &'a LocalWaiter) -> Self {
        let mut state = locked(&waiting.state);
        state.futures += 1;
        state.touched = clock::now();
        drop(state);
        Self(waiting)
    }
}

impl Drop for AwaitGuard<'_> {
    fn drop(&mut self) {
        let mut state = locked(&self.0.state);
        state.futures -= 1;
        state.touched = clock::now();
    }
}

#[cfg(test)]
mod tests {
    use std::future::Future;
    use std::pin::pin;
    use std::task::{Context, Waker};

    use super::*;
    use crate::types::FencingToken;

    fn registered(waiters: &Waiters, ttl: Duration) -> (Claim, Ticket) {
        let claim = Claim::new(Name::new("a").unwrap(), clock::claim_id(), ttl);
        let ticket = Ticket::new(&claim).with_ahead(0);
        waiters.register(&claim, &ticket, clock::read(), Instant::FAR);
        (claim, ticket)
    }

    fn grant(ttl: Duration) -> Grant {
        Grant { token: FencingToken::new(7), ttl, session: 0 }
    }

    #[test]
    fn grant_between_waits_is_reported_once() {
        let waiters = Waiters::default();
        let (claim, ticket) = registered(&waiters, Duration::from_secs(30));
        {
            let mut woken = pin!(waiters.wait_for_grant(&ticket));
            assert!(woken.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
            waiters.find(&claim.name, claim.id).unwrap().grant(grant(claim.ttl));
        }
        assert!(matches!(pollster::block_on(waiters.wait_for_grant(&ticket)), Woken::Granted { .. }));
        assert!(matches!(pollster::block_on(waiters.wait_for_grant(&ticket)), Woken::Look));
        assert!(waiters.by_lock().is_empty());
    }

    #[test]
    fn claim_is_abandoned_when_not_awaited_for_a_while() {
        let waiters = Waiters::default();
        let (claim, ticket) = registered(&waiters, Duration::from_secs(3));
        let late = clock::now().plus(Duration::from_secs(60));
        let waiting = waiters.find(&claim.name, claim.id).unwrap();
        assert!(!waiting.is_abandoned(clock::now()) && waiting.is_abandoned(late));
        {
            let mut woken = pin!(waiters.wait_for_grant(&ticket));
            assert!(woken.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
            assert!(!waiting.is_abandoned(late), "somebody waits");
        }
        assert!(waiting.is_abandoned(late) && !waiters.is_awaited(&claim.name, claim.id, late));
    }

    #[test]
    fn withdrawn_claim_gets_no_grant_until_resubmitted() {
        let waiters = Waiters::default();
        let (claim, ticket) = registered(&waiters, Duration::from_secs(3));
        let late = clock::now().plus(Duration::from_secs(60));
        let waiting = waiters.find(&claim.name, claim.id).unwrap();
        waiting.grant(grant(claim.ttl));
        assert!(!waiting.withdraw_if_abandoned(clock::now()));
        assert!(waiting.withdraw_if_abandoned(late));
        assert!(matches!(pollster::block_on(waiters.wait_for_grant(&ticket)), Woken::Look));
        // A late notification of the same grant.
        waiting.grant(grant(claim.ttl));
        assert!(matches!(pollster::block_on(waiters.wait_for_grant(&ticket)), Woken::Look));
        assert!(waiting.withdraw_if_abandoned(clock::now()), "the release may have failed");
        // Submitted again, and handed the lock again.
        waiters.register(&claim, &ticket, clock::read(), Instant::FAR);
        waiting.grant(grant(claim.ttl));
        assert!(!waiting.withdraw_if_abandoned(clock::now()));
        assert!(matches!(pollster::block_on(waiters.wait_for_grant(&ticket)), Woken::Granted { .. }));
    }

    #[test]
    fn only_a_changed_position_is_reported() {
        let waiters = Waiters::default();
        let (claim, ticket) = registered(&waiters, Duration::from_secs(30));
        let waiting = waiters.find(&claim.name, claim.id).unwrap();
        waiting.set_position(Ticket::new(&claim).with_ahead(0), clock::read(), true);
        waiting.set_position(Ticket::new(&claim).with_ahead(2), clock::read(), false);
        let mut woken = Box::pin(waiters.wait_for_grant(&ticket));
        assert!(woken.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        waiting.set_position(Ticket::new(&claim).with_ahead(3), clock::read(), true);
        match pollster::block_on(woken) {
            Woken::Waiting(now) => assert_eq!(now.ahead(), Some(3)),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn waiter_retries_when_the_monitor_is_stuck() {
        let waiters = Waiters::default();
        let (_, ticket) = registered(&waiters, Duration::from_millis(20));
        assert!(matches!(pollster::block_on(waiters.wait_for_grant(&ticket)), Woken::Look));
    }
}
