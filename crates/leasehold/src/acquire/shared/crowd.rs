//! A crowd is the callers of one `Locks` that wait for a lock with a limit, and have the same options.
//!
//! A caller joins only once it has to wait, so a free lock costs nothing here. The last one to leave removes the crowd.

use std::fmt;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

use crate::acquire::local_queue::QueueKey;
use crate::acquire::lock_ref::LockRef;
use crate::acquire::options::{Placement, Progress, WaitEnd, Witness};
use crate::acquire::reply_timeout::noting_wake_ups;
use crate::acquire::shared::claims::{SharedClaims, Wait};
use crate::acquire::shared::news::{ClaimKey, Heard, News};
use crate::acquire::shared::overload::{Call, Evidence};
use crate::clock::collections::HashMap;
use crate::clock::host::{self, Branch};
use crate::clock::task::locked;
use crate::clock::{Clock, Instant};
use crate::keeper::Keeper;
use crate::observe::Attempt;
use crate::types::{Mode, Result};

/// What callers must have in common, so that any of them can use the grant of a claim that another has sent.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct CrowdKey {
    /// With the lease that the store is asked for.
    pub(crate) claim: QueueKey,
    pub(crate) mode: Mode,
    pub(crate) renew: bool,
    pub(crate) uncut_ttl: Option<Duration>,
}

/// The crowds of one `Locks`.
#[derive(Default)]
pub(crate) struct Crowds {
    table: Mutex<HashMap<CrowdKey, Weak<Crowd>>>,
    /// The size of the table.
    count: AtomicUsize,
}

impl fmt::Debug for Crowds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Crowds").field(&self.count).finish()
    }
}

impl Crowds {
    fn find(&self, key: &CrowdKey) -> Option<Arc<Crowd>> {
        locked(&self.table).get(key).and_then(Weak::upgrade)
    }

    fn find_or_add(self: &Arc<Self>, key: CrowdKey, clock: &Clock) -> Arc<Crowd> {
        let mut table = locked(&self.table);
        if let Some(crowd) = table.get(&key).and_then(Weak::upgrade) {
            return crowd;
        }
        let (crowds, clock) = (self.clone(), clock.clone());
        let crowd = Arc::new(Crowd { key: key.clone(), crowds, clock, state: Mutex::default() });
        table.insert(key, Arc::downgrade(&crowd));
        self.count.store(table.len(), Ordering::Relaxed);
        crowd
    }
}

struct Crowd {
    key: CrowdKey,
    crowds: Arc<Crowds>,
    clock: Clock,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    evidence: Evidence,
    news: News,
    /// `None` until a caller is held back.
    claims: Option<Weak<SharedClaims>>,
    /// Numbers the callers and the shared claims.
    last_number: u64,
}

impl State {
    fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }
}

impl Crowd {
    /// Returns the claims for which `call` must wait, if any.
    fn claims_for(&self, call: Call, keeper: &Keeper) -> Option<Arc<SharedClaims>> {
        let round_trip = keeper.round_trips().usual();
        // This may become the last reference, and dropping its claims locks the state. So it is declared first.
        let current;
        let mut state = locked(&self.state);
        current = state.claims.as_ref().and_then(Weak::upgrade);
        let backlog = current.as_ref().and_then(|claims| claims.backlog(call.began));
        if !state.evidence.holds_back(call, backlog.unwrap_or_default(), round_trip) {
            return None;
        }
        let claims = current.clone().filter(|_| backlog.is_some()).unwrap_or_else(|| SharedClaims::new(call));
        let is_first = state.claims.replace(Arc::downgrade(&claims)).is_none();
        drop(state);
        if is_first {
            keeper.observer().holding_back(&self.key.claim.name);
        }
        Some(claims)
    }

    /// Whether the store has queued all of the `sent` shared claims, and nothing shows that another would wait in vain.
    fn has_room(&self, sent: usize, limit: Duration) -> bool {
        let now = self.clock.now();
        let state = locked(&self.state);
        // A lone claim gets one answer in each limit. Without a second, this would go on for ever:
        // 1. each answer names another holder, because the workers' turns are a little shorter than the limit;
        // 2. the callers of other processes fill the queue, so the claim is never near the front;
        // 3. nothing excuses the timeouts, and the claim stays alone.
        let needs_second = sent == 1 && state.evidence.slow_holder.can_be_checked(now, limit);
        if state.evidence.has_recent_timeout(now) && !needs_second {
            return false;
        }
        state.news.queued_claims() >= sent
    }
}

impl Drop for Crowd {
    fn drop(&mut self) {
        let mut table = locked(&self.crowds.table);
        // A new crowd may have taken the place of this one.
        if table.get(&self.key).is_some_and(|crowd| crowd.strong_count() == 0) {
            table.remove(&self.key);
            self.crowds.count.store(table.len(), Ordering::Relaxed);
        }
    }
}

/// A caller's place in its crowd.
struct Seat {
    crowd: Arc<Crowd>,
    number: u64,
}

impl Seat {
    fn take(crowd: Arc<Crowd>) -> Self {
        let mut state = locked(&crowd.state);
        state.evidence.joined();
        let number = state.next_number();
        drop(state);
        Self { crowd, number }
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        locked(&self.crowd.state).evidence.left(self.number);
    }
}

/// A caller that may share claims.
pub(crate) struct Member<'a, K> {
    crowds: &'a Arc<Crowds>,
    keeper: &'a Keeper,
    /// Returns `None` if the store has no shared claims.
    key: K,
    call: Call,
    /// Set once the caller waits.
    seat: OnceLock<Option<Seat>>,
}

impl<'a, K: Fn() -> Option<CrowdKey>> Member<'a, K> {
    pub(crate) fn new(crowds: &'a Arc<Crowds>, keeper: &'a Keeper, key: K, call: Call) -> Self {
        Self { crowds, keeper, key, call, seat: OnceLock::new() }
    }

    /// Decides whether the caller is held back, before it has sent anything.
    pub(crate) fn hold_back(&self) -> Option<HeldBack> {
        if self.crowds.count.load(Ordering::Relaxed) == 0 {
            return None;
        }
        let crowd = self.crowds.find(&(self.key)()?)?;
        // Shared claims outlast an outage, whereas a new call must fail at once.
        if !self.keeper.store().reachability(&crowd.key.claim.name).is_connected() {
            return None;
        }
        let claims = crowd.claims_for(self.call, self.keeper)?;
        host::reached(Branch::HeldBack);
        self.seat.get_or_init(|| Some(Seat::take(crowd.clone())));
        Some(HeldBack { claims, crowd, call: self.call })
    }

    /// Tells the crowd how the call has ended.
    pub(crate) fn ended(&self, outcome: &Result<WaitEnd<LockRef>>) {
        let Some(Some(Seat { crowd, .. })) = self.seat.get() else { return };
        let (now, mut state) = (crowd.clock.now(), locked(&crowd.state));
        if matches!(outcome, Ok(WaitEnd::Granted(_))) {
            state.evidence.granted();
        } else if now >= self.call.deadline() {
            state.evidence.timed_out(self.call, now);
        }
    }
}

impl<K> fmt::Debug for Member<'_, K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Member").field(&self.call).finish()
    }
}

impl<K: Fn() -> Option<CrowdKey> + Sync> Witness for Member<'_, K> {
    fn sees(&self, progress: Progress<'_>) {
        // The caller of a free lock joins no crowd.
        if matches!(progress, Progress::Granted(_)) && self.seat.get().is_none() {
            return;
        }
        let join = || Some(Seat::take(self.crowds.find_or_add((self.key)()?, self.keeper.clock())));
        let Some(Seat { crowd, number }) = self.seat.get_or_init(join) else { return };
        let mut state = locked(&crowd.state);
        match progress {
            Progress::HeldUp(request) => state.evidence.asked(*number, self.call, request.clone()),
            // The caller may have read the answer long after it arrived.
            Progress::Queued(sent, _) | Progress::Refused(sent, _) | Progress::Granted(sent) => {
                state.news.answered(sent);
            }
            Progress::Failed(_) => {}
        }
    }

    fn placed(&self, placement: Placement<'_>) {
        if let Some(Some(Seat { crowd, .. })) = self.seat.get() {
            locked(&crowd.state).evidence.placed(placement, self.call.limit);
        }
    }
}

/// A caller that waits for a shared claim.
pub(crate) struct HeldBack {
    claims: Arc<SharedClaims>,
    crowd: Arc<Crowd>,
    call: Call,
}

impl HeldBack {
    pub(crate) fn deadline(&self) -> Instant {
        self.call.deadline()
    }

    /// Waits for a grant until the caller's limit. `send` begins a shared claim, which reports to the given witness.
    pub(crate) async fn wait(
        self,
        attempt: &Attempt<'_>,
        send: impl Fn(ClaimWitness) -> Wait,
    ) -> Result<std::result::Result<LockRef, Heard>> {
        let Self { claims, crowd, call } = self;
        let send = |end| {
            let key = (end, locked(&crowd.state).next_number());
            let (woken, began_near_front) = (Mutex::new(call.began), OnceLock::new());
            send(ClaimWitness { crowd: crowd.clone(), key, limit: call.limit, woken, began_near_front })
        };
        let mut lock = claims.wait(&crowd.clock, call, send, |sent| crowd.has_room(sent, call.limit)).await?;
        // Do not blame the store yet, if this may have happened:
        // 1. the process pauses past the limits of a queued claim and of this call;
        // 2. it resumes, and only now sends the claim's withdrawal.
        if lock.is_none() && locked(&crowd.state).news.awaits_withdrawal(call) {
            lock = claims.finish_claim(&crowd.clock).await;
        }
        Ok(lock.map(|lock| lock.tracked(attempt)).ok_or_else(|| locked(&crowd.state).news.heard(call)))
    }
}

/// Passes what the store says about a shared claim on to its crowd.
pub(crate) struct ClaimWitness {
    crowd: Arc<Crowd>,
    key: ClaimKey,
    /// That of the caller that has sent it.
    limit: Duration,
    /// When the claim was woken for its current poll.
    woken: Mutex<Instant>,
    /// Whether the store's first answer was prompt, and showed few waiters ahead.
    began_near_front: OnceLock<bool>,
}

impl ClaimWitness {
    /// The claim's limit.
    pub(crate) fn end(&self) -> Instant {
        self.key.0
    }

    /// Awaits the claim, and notes when each answer has arrived. The time of reading it would not do:
    /// 1. the store queues the claim, but the caller that polls it is busy for a while;
    /// 2. the store goes down, and another caller arrives;
    /// 3. the old answer is read, and makes that caller report a busy lock.
    pub(crate) async fn follow<T>(&self, claim: Pin<&mut impl Future<Output = Result<T>>>) -> Result<T> {
        let result = noting_wake_ups(&self.crowd.clock, |at| *locked(&self.woken) = at, claim).await;
        // Some errors belong to no single request, such as that of an unconfirmed release. One that ends a wait is no news.
        if let Err(error) = &result
            && !error.is_cut_short()
            && !error.has_ended_wait()
        {
            self.sees(Progress::Failed(error));
        }
        result
    }
}

impl fmt::Debug for ClaimWitness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ClaimWitness").field(&self.key).finish()
    }
}

impl Witness for ClaimWitness {
    fn sees(&self, progress: Progress<'_>) {
        let woken = *locked(&self.woken);
        let State { news, evidence, .. } = &mut *locked(&self.crowd.state);
        news.dequeued(self.key);
        match progress {
            Progress::HeldUp(_) => {}
            Progress::Failed(error) => news.failed(error, woken),
            Progress::Granted(sent) => news.answered(woken.max(sent)),
            Progress::Queued(sent, holder) | Progress::Refused(sent, holder) => {
                news.answered(woken.max(sent));
                if let Some(holder) = holder {
                    news.holder = Some(holder.clone());
                }
            }
        }
        if matches!(progress, Progress::Queued(..)) {
            news.queued(self.key);
        }
        // So few others have used up a whole limit. Two answers can miss a turn that is barely slow.
        if matches!(progress, Progress::Refused(..)) && self.began_near_front.get() == Some(&true) {
            evidence.slow_holder.excuse(woken, self.limit);
        }
    }

    fn placed(&self, placement: Placement<'_>) {
        let is_near_front = locked(&self.crowd.state).evidence.placed(placement, self.limit);
        self.began_near_front.get_or_init(|| is_near_front);
    }
}

impl Drop for ClaimWitness {
    fn drop(&mut self) {
        locked(&self.crowd.state).news.dequeued(self.key);
    }
}
