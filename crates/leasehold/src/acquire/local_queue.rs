//! Hand-offs within the process (`Fairness::LocalFirst`). Local waiters queue here, and only the first has a
//! claim in the store.
//!
//! Successive holders share one [`HeldLock`]. The keeper renews the same claim throughout, so the lease is
//! always monitored, and a renewal in flight during a hand-off completes as usual.
//!
//! Everything sent to a waiter (a [`QueueTurn`], a [`LockRef`]) cleans up when dropped. So a waiter can be
//! cancelled at any time, even with a message pending: the next waiter gets it, or the lock is released.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tokio::sync::oneshot;
use tracing::Span;

use crate::acquire::retry::Retry;
use crate::acquire::waiting::{POLICY_STEP, policy_until};
use crate::clock::collections::HashMap;
use crate::clock::task::locked;
use crate::clock::{Clock, Instant};
use crate::keeper::Keeper;
use crate::keeper::held_lock::HeldLock;
use crate::observe::{Attempt, HoldTracker};
use crate::types::{Error, FencingToken, Name, Released, Replication, Result};

/// How many hand-offs a claim reserves tokens for (within the limit) until demand is known.
const INITIAL_PASSES: u32 = 16;

/// What waiters must have in common to share a claim: everything that is visible to others or affects the
/// lease.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct QueueKey {
    pub(crate) name: Name,
    pub(crate) record: Arc<str>,
    pub(crate) ttl: Duration,
    pub(crate) beyond_grace: bool,
    pub(crate) max_hold: Option<Duration>,
    /// The replication to wait for, and whether it is required.
    pub(crate) replicas: Option<(Replication, bool)>,
    /// The maximum number of hand-offs per claim.
    pub(crate) passes: u32,
    /// Part of the key because an outage that fails other waiters must not fail these.
    pub(crate) wait_for_store: bool,
}

/// The local queues of one `Locks`. A queue exists while something refers to it.
#[derive(Debug, Default)]
pub(crate) struct LocalQueues(Mutex<HashMap<QueueKey, Weak<LocalQueue>>>);

impl LocalQueues {
    pub(crate) fn get(self: &Arc<Self>, key: QueueKey) -> Arc<LocalQueue> {
        let mut table = locked(&self.0);
        if let Some(queue) = table.get(&key).and_then(Weak::upgrade) {
            return queue;
        }
        let queue = Arc::new(LocalQueue { key: key.clone(), queues: self.clone(), state: Mutex::default() });
        table.insert(key, Arc::downgrade(&queue));
        queue
    }
}

/// The tasks of this process that want one lock.
#[derive(Debug)]
pub(crate) struct LocalQueue {
    key: QueueKey,
    queues: Arc<LocalQueues>,
    state: Mutex<QueueState>,
}

#[derive(Debug, Default)]
struct QueueState {
    /// Whether a task has the turn.
    taken: bool,
    /// The hand-offs expected of the next claim, judging by the last. Reserving too many would push the
    /// lock's tokens ahead of the store's clock, which is what restores tokens after data loss.
    expected: u32,
    next: u64,
    /// In order of arrival, and therefore sorted by number.
    waiting: VecDeque<(u64, oneshot::Sender<Message>)>,
}

/// A message to a waiter.
#[derive(Debug)]
enum Message {
    Turn(QueueTurn),
    Lock(LockRef),
    Failed(Error),
}

/// How a wait in a local queue ended.
#[derive(Debug)]
pub(crate) enum Entered {
    /// The previous holder passed the lock on.
    Passed(LockRef),
    /// The waiter must claim the lock from the store.
    Turn(QueueTurn),
    /// The deadline passed or the policy ran out.
    TimedOut,
}

impl LocalQueue {
    /// Waits for a hand-off, or for the turn to claim the lock.
    ///
    /// # Errors
    /// The error of the task that had the turn, if it could not reach the store.
    pub(crate) async fn enter(
        self: &Arc<Self>,
        clock: &Clock,
        retry: &Retry,
        deadline: Instant,
        attempt: &Attempt<'_>,
    ) -> Result<Entered> {
        let mut waiter = match self.join() {
            Ok(turn) => return Ok(Entered::Turn(turn)),
            Err(waiter) => waiter,
        };
        let mut waits = None;
        let mut until = if retry.is_endless() { Instant::FAR } else { clock.now() };
        attempt.waits(None, None);
        loop {
            // An earlier wake-up, to log a slow wait, must not consume the policy.
            if clock.now() >= until {
                match policy_until(clock, waits.get_or_insert_with(|| retry.waits_with(clock)), POLICY_STEP) {
                    Some(later) => until = later,
                    None => return Ok(Entered::TimedOut),
                }
            }
            match clock.timeout_at(until.min(deadline).min(attempt.slow_at()), &mut waiter.receiver).await {
                Some(Ok(Message::Turn(turn))) => return Ok(Entered::Turn(turn)),
                Some(Ok(Message::Lock(lock))) => return Ok(lock.accept(attempt)),
                Some(Ok(Message::Failed(error))) => return Err(error),
                // The sender was dropped, which only a panic can cause.
                Some(Err(_)) => match self.join() {
                    Ok(turn) => return Ok(Entered::Turn(turn)),
                    Err(again) => waiter = again,
                },
                None if clock.now() >= deadline => return Ok(Entered::TimedOut),
                None => attempt.log_if_slow(&self.key.name),
            }
        }
    }

    /// Takes the turn if it is free, and otherwise joins the queue.
    fn join(self: &Arc<Self>) -> std::result::Result<QueueTurn, Waiter> {
        let mut state = locked(&self.state);
        if !state.taken {
            state.taken = true;
            let passes = self.passes(&state);
            return Ok(QueueTurn { queue: self.clone(), passes, awaited: false, armed: true });
        }
        let (sender, receiver) = oneshot::channel();
        state.next += 1;
        let number = state.next;
        state.waiting.push_back((number, sender));
        Err(Waiter { queue: self.clone(), number, receiver })
    }

    fn passes(&self, state: &QueueState) -> u32 {
        state.expected.max(INITIAL_PASSES).min(self.key.passes)
    }

    /// Whether to pass on a claim with `used` hand-offs done and `left` remaining. Also updates the forecast.
    fn should_pass(&self, used: u32, left: u32) -> bool {
        let mut state = locked(&self.state);
        let awaited = !state.waiting.is_empty();
        state.expected = if awaited { used.saturating_mul(2) } else { used };
        awaited && left > 0
    }

    fn next(&self) -> Option<oneshot::Sender<Message>> {
        locked(&self.state).waiting.pop_front().map(|(_, sender)| sender)
    }

    /// Pops the next waiter, with the hand-offs that its claim may make. Frees the turn if there is none.
    fn next_or_free(&self) -> Option<(oneshot::Sender<Message>, u32)> {
        let mut state = locked(&self.state);
        let next = state.waiting.pop_front();
        state.taken = next.is_some();
        next.map(|(_, sender)| (sender, self.passes(&state)))
    }
}

impl Drop for LocalQueue {
    fn drop(&mut self) {
        let mut table = locked(&self.queues.0);
        // A new queue with the same key may already have replaced this one.
        if table.get(&self.key).is_some_and(|queue| queue.strong_count() == 0) {
            table.remove(&self.key);
        }
    }
}

/// A waiter's entry. Dropping it leaves the queue, and forwards a pending turn or lock to the next waiter.
#[derive(Debug)]
struct Waiter {
    queue: Arc<LocalQueue>,
    number: u64,
    receiver: oneshot::Receiver<Message>,
}

impl Drop for Waiter {
    fn drop(&mut self) {
        let mut state = locked(&self.queue.state);
        let cancelled = match state.waiting.binary_search_by_key(&self.number, |(number, _)| *number) {
            Ok(at) => state.waiting.remove(at),
            Err(_) => None,
        };
        drop(state);
        drop(cancelled);
    }
}

/// The right to claim and hold the lock. Dropping it passes it to the next waiter.
#[derive(Debug)]
pub(crate) struct QueueTurn {
    queue: Arc<LocalQueue>,
    /// How many hand-offs this turn's claim may make.
    passes: u32,
    awaited: bool,
    armed: bool,
}

impl QueueTurn {
    /// How many tokens a claim needs.
    pub(crate) fn tokens(&self) -> u32 {
        self.passes.saturating_add(1)
    }

    /// Whether the task had to queue for this turn.
    pub(crate) fn was_awaited(&self) -> bool {
        self.awaited
    }

    /// Fails all current waiters with an error that each of them would get too.
    pub(crate) fn fail(self, error: &Error) {
        let waiting = std::mem::take(&mut locked(&self.queue.state).waiting);
        for (_, sender) in waiting {
            let _ = sender.send(Message::Failed(error.clone()));
        }
    }
}

impl Drop for QueueTurn {
    fn drop(&mut self) {
        if !self.armed {
            return;
        }
        while let Some((sender, passes)) = self.queue.next_or_free() {
            let turn = Self { queue: self.queue.clone(), passes, awaited: true, armed: true };
            match sender.send(Message::Turn(turn)) {
                Err(Message::Turn(mut back)) => back.armed = false,
                _ => return,
            }
        }
    }
}

/// One holder's reference to a [`HeldLock`]. Dropping it passes the lock on or releases it.
#[derive(Debug)]
pub(crate) struct LockRef {
    keeper: Arc<Keeper>,
    lock: Arc<HeldLock>,
    token: FencingToken,
    hand_off: Option<HandOff>,
    tracker: Option<Box<HoldTracker>>,
    /// The previous hold's span, until the hand-off is accepted.
    previous_span: Option<Arc<Span>>,
    armed: bool,
}

/// The state needed for local hand-offs.
#[derive(Debug)]
struct HandOff {
    turn: QueueTurn,
    /// The remaining hand-offs.
    left: u32,
}

impl HandOff {
    fn should_pass(&self) -> bool {
        self.turn.queue.should_pass(self.turn.passes - self.left, self.left)
    }
}

impl LockRef {
    pub(crate) fn new(keeper: Arc<Keeper>, lock: Arc<HeldLock>, token: FencingToken) -> Self {
        Self { keeper, lock, token, hand_off: None, tracker: None, previous_span: None, armed: true }
    }

    /// Starts the metrics and the span of this hold.
    #[inline]
    pub(crate) fn tracked(mut self, attempt: &Attempt<'_>) -> Self {
        if attempt.is_silent() {
            return self;
        }
        let held = &self.lock.held;
        let tracker =
            HoldTracker::begin(attempt, &held.name, self.token, || self.keeper.store().shown_id(held));
        self.lock.set_telemetry(tracker.telemetry());
        self.tracker = Some(Box::new(tracker));
        self
    }

    fn set_outcome(&mut self, outcome: &'static str) {
        if let Some(tracker) = &mut self.tracker {
            tracker.set_outcome(outcome);
        }
    }

    /// Enables hand-offs to the queue of `turn`.
    pub(crate) fn shared_with(mut self, turn: QueueTurn) -> Self {
        let left = turn.passes;
        self.hand_off = Some(HandOff { turn, left });
        self
    }

    pub(crate) fn held_lock(&self) -> &Arc<HeldLock> {
        &self.lock
    }

    pub(crate) fn keeper(&self) -> &Keeper {
        &self.keeper
    }

    pub(crate) fn token(&self) -> FencingToken {
        self.token
    }

    /// Leaves the lock to expire instead of releasing it.
    pub(crate) fn leave(&mut self) {
        self.set_outcome("left");
        self.armed = false;
    }

    /// Passes the lock on, or releases it and returns the store's reply.
    pub(crate) async fn unlock(mut self) -> Result<Released> {
        if self.pass() {
            return Ok(Released::Released);
        }
        self.armed = false;
        // The next local waiter submits its claim during this release, so both share one round trip.
        drop(self.hand_off.take());
        self.set_outcome("unlocked");
        let reply = self.keeper.release_now(&self.lock).await;
        // After an error the keeper retries the release and reports the result.
        if let Ok(reply) = reply {
            let keys = self.tracker.as_ref().and_then(|tracker| tracker.telemetry().keys.as_deref());
            let (observer, is_counted) = (self.keeper.observer(), self.tracker.is_some());
            observer.released(&self.lock.held, keys, self.token, reply, is_counted);
        }
        reply
    }

    /// Tries to pass the lock to a local waiter.
    fn pass(&mut self) -> bool {
        let Some(mut hand_off) = self.hand_off.take_if(|hand_off| hand_off.should_pass()) else {
            return false;
        };
        let token = FencingToken::new(self.token.get() + 1);
        if token.get() > FencingToken::MAX || !self.lock.offer(token) {
            self.hand_off = Some(hand_off);
            return false;
        }
        let queue = hand_off.turn.queue.clone();
        hand_off.turn.awaited = true;
        let mut next = Self {
            keeper: self.keeper.clone(),
            lock: self.lock.clone(),
            token,
            hand_off: Some(HandOff { left: hand_off.left - 1, ..hand_off }),
            tracker: None,
            previous_span: self.tracker.as_ref().and_then(|tracker| tracker.telemetry().span.clone()),
            armed: true,
        };
        while let Some(sender) = queue.next() {
            let Err(Message::Lock(back)) = sender.send(Message::Lock(next)) else {
                self.set_outcome("passed_on");
                self.armed = false;
                return true;
            };
            next = back;
        }
        // All waiters have left in the meantime.
        next.armed = false;
        self.hand_off = next.hand_off.take();
        false
    }

    /// Accepts a hand-off. If too little of the lease is left by now, releases the lock and returns the turn
    /// to claim it again.
    fn accept(mut self, attempt: &Attempt<'_>) -> Entered {
        let max_hold = self.hand_off.as_ref().and_then(|hand_off| hand_off.turn.queue.key.max_hold);
        if self.lock.accept(max_hold) {
            attempt.follows(self.previous_span.take().as_deref());
            attempt.passed(&self.lock.held.name, self.token);
            return Entered::Passed(self.tracked(attempt));
        }
        let turn = self.hand_off.take().map(|hand_off| hand_off.turn);
        drop(self);
        turn.map_or(Entered::TimedOut, Entered::Turn)
    }
}

impl Drop for LockRef {
    fn drop(&mut self) {
        if self.armed && !self.pass() {
            self.keeper.release_in_background(&self.lock);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Poll, Waker};

    use super::*;
    use crate::clock;
    use crate::keeper::{PendingKeeper, ReceivedGrant};
    use crate::observe::Observer;
    use crate::store::ledger::ClaimState;
    use crate::stores::memory::MemoryStore;
    use crate::types::{Claim, Grant};

    fn key(name: &str) -> QueueKey {
        QueueKey {
            beyond_grace: false,
            name: Name::new(name).unwrap(),
            record: Arc::from("{}"),
            ttl: Duration::from_secs(1),
            max_hold: None,
            replicas: None,
            passes: 3,
            wait_for_store: false,
        }
    }

    fn turn(queue: &Arc<LocalQueue>) -> QueueTurn {
        queue.join().expect("the turn is free")
    }

    #[test]
    fn queue_is_shared_while_in_use_and_then_removed() {
        let queues = Arc::new(LocalQueues::default());
        let one = queues.get(key("a"));
        assert!(Arc::ptr_eq(&one, &queues.get(key("a"))));
        assert!(!Arc::ptr_eq(&one, &queues.get(key("b"))));
        assert_eq!(locked(&queues.0).len(), 1);
        let turn = turn(&one);
        drop(one);
        assert_eq!(locked(&queues.0).len(), 1);
        drop(turn);
        assert_eq!(locked(&queues.0).len(), 0);
    }

    #[test]
    fn cancelled_waiters_are_removed() {
        let queue = Arc::new(LocalQueues::default()).get(key("a"));
        let turn = turn(&queue);
        let waiters: Vec<_> = (0..10).map(|_| queue.join().unwrap_err()).collect();
        let stays = queue.join().unwrap_err();
        drop(waiters);
        assert_eq!(locked(&queue.state).waiting.len(), 1);
        drop((turn, stays));
        assert!(!locked(&queue.state).taken);
    }

    #[test]
    fn turn_passes_in_order_and_skips_cancelled_waiters() {
        let queue = Arc::new(LocalQueues::default()).get(key("a"));
        let first = turn(&queue);
        let mut waiters: VecDeque<_> = (0..4).map(|_| queue.join().unwrap_err()).collect();
        drop(waiters.remove(1));
        drop(first);
        // The first waiter leaves without receiving the turn, so the next one gets it.
        drop(waiters.pop_front());
        let mut next = waiters.pop_front().unwrap();
        assert!(matches!(next.receiver.try_recv(), Ok(Message::Turn(turn)) if turn.was_awaited()));
        let mut last = waiters.pop_front().unwrap();
        let got = last.receiver.try_recv();
        assert!(matches!(got, Ok(Message::Turn(_))), "{got:?}");
        assert!(queue.join().is_err(), "the last one has it");
        drop(got);
        assert!(queue.join().is_ok());
    }

    /// A waiter that is cancelled after it was popped and before the message is sent.
    fn cancelled(queue: &Arc<LocalQueue>) -> Waiter {
        let mut waiter = queue.join().unwrap_err();
        waiter.receiver.close();
        waiter
    }

    #[test]
    fn waiter_cancelled_during_a_hand_off_is_skipped() {
        let keeper = PendingKeeper::start()
            .unwrap()
            .attach(Arc::new(MemoryStore::new()), Duration::from_secs(1))
            .unwrap();
        let queue = Arc::new(LocalQueues::default()).get(key("a"));
        let held = |turn: QueueTurn| {
            let claim = Claim::new(Name::new("a").unwrap(), clock::claim_id(), Duration::from_secs(30));
            let grant = Grant { token: FencingToken::new(7), ttl: claim.ttl, session: 0 };
            let received = ReceivedGrant { grant, sent: clock::read(), state: ClaimState::default() };
            let lock = keeper.keep(&claim, &received, true, None);
            LockRef::new(keeper.clone(), lock, received.grant.token).shared_with(turn)
        };
        let first = turn(&queue);
        let (_one, mut two) = (cancelled(&queue), queue.join().unwrap_err());
        drop(first);
        let Ok(Message::Turn(turn)) = two.receiver.try_recv() else { panic!("the second has the turn") };
        let (_one, mut two) = (cancelled(&queue), queue.join().unwrap_err());
        drop(held(turn));
        let Ok(Message::Lock(lock)) = two.receiver.try_recv() else { panic!("the second has the lock") };
        assert_eq!(lock.token.get(), 8);
        let (_one, _two) = (cancelled(&queue), cancelled(&queue));
        drop(lock);
        assert!(queue.join().is_ok(), "the turn is free");
    }

    #[test]
    fn reserved_tokens_follow_demand() {
        let queue = Arc::new(LocalQueues::default()).get(QueueKey { passes: 100, ..key("a") });
        let tokens = || turn(&queue).tokens();
        assert_eq!(tokens(), 17);
        let (held, waiter) = (turn(&queue), queue.join().unwrap_err());
        assert!(queue.should_pass(15, 1));
        assert!(!queue.should_pass(16, 0));
        drop((waiter, held));
        assert_eq!(tokens(), 33);
        assert!(!queue.should_pass(20, 12));
        assert_eq!(tokens(), 21);
        let (held, waiter) = (turn(&queue), queue.join().unwrap_err());
        assert!(!queue.should_pass(80, 0));
        drop((waiter, held));
        assert_eq!(tokens(), 101, "capped by the limit");
        assert!(!queue.should_pass(0, 100));
        assert_eq!(tokens(), 17);
        assert_eq!(turn(&Arc::new(LocalQueues::default()).get(key("b"))).tokens(), 4);
    }

    #[test]
    fn error_reaches_all_waiters() {
        let queue = Arc::new(LocalQueues::default()).get(key("a"));
        let first = turn(&queue);
        let (clock, retry) = (Clock::default(), Retry::default());
        let observer = Arc::new(Observer::new(clock.clone(), Arc::from("memory:")));
        let attempt = observer.attempt(None, Duration::ZERO, true, Duration::MAX);
        let mut waiting: Vec<_> =
            (0..3).map(|_| Box::pin(queue.enter(&clock, &retry, Instant::FAR, &attempt))).collect();
        let mut cx = Context::from_waker(Waker::noop());
        assert!(waiting.iter_mut().all(|waiting| waiting.as_mut().poll(&mut cx).is_pending()));
        first.fail(&Error::invalid("on purpose"));
        for waiting in &mut waiting {
            assert!(matches!(waiting.as_mut().poll(&mut cx), Poll::Ready(Err(_))));
        }
        assert!(queue.join().is_ok());
    }
}
