//! The queue for hand-offs within the process (`Fairness::LocalFirst`). Local waiters queue here, and only the first
//! has a claim in the store.
//!
//! Everything sent to a waiter (a [`QueueTurn`], or a lock of type `L`) cleans up when dropped. So a waiter can be
//! cancelled at any time, even with a message pending: the next waiter gets it, or the lock is released.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tokio::sync::oneshot;

use crate::acquire::policy::Policy;
use crate::clock::collections::HashMap;
use crate::clock::task::locked;
use crate::clock::{Clock, Instant};
use crate::observe::Attempt;
use crate::types::{Error, Name, Replication, Result};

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
#[derive(Debug)]
pub(crate) struct LocalQueues<L>(Mutex<HashMap<QueueKey, Weak<LocalQueue<L>>>>);

impl<L> Default for LocalQueues<L> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<L> LocalQueues<L> {
    pub(crate) fn get(self: &Arc<Self>, key: QueueKey) -> Arc<LocalQueue<L>> {
        let mut table = locked(&self.0);
        if let Some(queue) = table.get(&key).and_then(Weak::upgrade) {
            return queue;
        }
        let state = Mutex::new(QueueState { taken: false, expected: 0, next: 0, waiting: VecDeque::new() });
        let queue = Arc::new(LocalQueue { key: key.clone(), queues: self.clone(), state });
        table.insert(key, Arc::downgrade(&queue));
        queue
    }
}

/// The tasks of this process that want one lock.
#[derive(Debug)]
pub(crate) struct LocalQueue<L> {
    pub(super) key: QueueKey,
    queues: Arc<LocalQueues<L>>,
    state: Mutex<QueueState<L>>,
}

#[derive(Debug)]
struct QueueState<L> {
    /// Whether a task has the turn.
    taken: bool,
    /// The hand-offs expected of the next claim, judging by the last. Reserving too many would push the
    /// lock's tokens ahead of the store's clock, which is what restores tokens after data loss.
    expected: u32,
    next: u64,
    /// In order of arrival, and therefore sorted by number.
    waiting: VecDeque<(u64, oneshot::Sender<Message<L>>)>,
}

/// A message to a waiter.
#[derive(Debug)]
enum Message<L> {
    Turn(QueueTurn<L>),
    Lock(L),
    Failed(Error),
}

/// How a wait in a local queue ended.
#[derive(Debug)]
pub(crate) enum Entered<L> {
    /// The previous holder passed the lock on.
    Passed(L),
    /// The waiter must claim the lock from the store.
    Turn(QueueTurn<L>),
    /// The deadline passed or the policy ran out.
    TimedOut,
}

impl<L> LocalQueue<L> {
    /// Waits for a hand-off, which it gives to `accept`, or for the turn to claim the lock.
    ///
    /// # Errors
    /// The error of the task that had the turn, if it could not reach the store.
    pub(crate) async fn enter(
        self: &Arc<Self>,
        clock: &Clock,
        policy: &mut Policy<'_>,
        deadline: Instant,
        attempt: &Attempt<'_>,
        accept: fn(L, &Attempt<'_>) -> Entered<L>,
    ) -> Result<Entered<L>> {
        let mut waiter = match self.join() {
            Ok(turn) => return Ok(Entered::Turn(turn)),
            Err(waiter) => waiter,
        };
        let mut until = policy.read_until(clock);
        attempt.waits(None, None);
        loop {
            // An earlier wake-up, to log a slow wait, must not consume the policy.
            if clock.now() >= until {
                match policy.read_ahead(clock) {
                    Some(later) => until = later,
                    None => return Ok(Entered::TimedOut),
                }
            }
            match clock.timeout_at(until.min(deadline).min(attempt.slow_at()), &mut waiter.receiver).await {
                Some(Ok(Message::Turn(turn))) => return Ok(Entered::Turn(turn)),
                Some(Ok(Message::Lock(lock))) => return Ok(accept(lock, attempt)),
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
    fn join(self: &Arc<Self>) -> std::result::Result<QueueTurn<L>, Waiter<L>> {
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

    fn passes(&self, state: &QueueState<L>) -> u32 {
        state.expected.max(INITIAL_PASSES).min(self.key.passes)
    }

    /// Whether to pass on a claim with `used` hand-offs done and `left` remaining. Also updates the forecast.
    pub(super) fn should_pass(&self, used: u32, left: u32) -> bool {
        let mut state = locked(&self.state);
        let awaited = !state.waiting.is_empty();
        state.expected = if awaited { used.saturating_mul(2) } else { used };
        awaited && left > 0
    }

    /// Sends `lock` to the first waiter that is still there, or returns it.
    pub(super) fn pass(&self, mut lock: L) -> std::result::Result<(), L> {
        while let Some(sender) = self.next() {
            let Err(Message::Lock(back)) = sender.send(Message::Lock(lock)) else { return Ok(()) };
            lock = back;
        }
        Err(lock)
    }

    fn next(&self) -> Option<oneshot::Sender<Message<L>>> {
        locked(&self.state).waiting.pop_front().map(|(_, sender)| sender)
    }

    /// Pops the next waiter, with the hand-offs that its claim may make. Frees the turn if there is none.
    fn next_or_free(&self) -> Option<(oneshot::Sender<Message<L>>, u32)> {
        let mut state = locked(&self.state);
        let next = state.waiting.pop_front();
        state.taken = next.is_some();
        next.map(|(_, sender)| (sender, self.passes(&state)))
    }
}

impl<L> Drop for LocalQueue<L> {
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
struct Waiter<L> {
    queue: Arc<LocalQueue<L>>,
    number: u64,
    receiver: oneshot::Receiver<Message<L>>,
}

impl<L> Drop for Waiter<L> {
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
pub(crate) struct QueueTurn<L> {
    pub(super) queue: Arc<LocalQueue<L>>,
    /// How many hand-offs this turn's claim may make.
    pub(super) passes: u32,
    pub(super) awaited: bool,
    armed: bool,
}

impl<L> QueueTurn<L> {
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

impl<L> Drop for QueueTurn<L> {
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

#[cfg(test)]
mod tests {
    use std::task::{Context, Poll, Waker};

    use super::*;
    use crate::acquire::retry::Retry;
    use crate::observe::Observer;

    /// A number stands for the lock.
    type Queues = LocalQueues<u32>;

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

    fn turn(queue: &Arc<LocalQueue<u32>>) -> QueueTurn<u32> {
        queue.join().expect("the turn is free")
    }

    #[test]
    fn queue_is_shared_while_in_use_and_then_removed() {
        let queues = Arc::new(Queues::default());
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
        let queue = Arc::new(Queues::default()).get(key("a"));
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
        let queue = Arc::new(Queues::default()).get(key("a"));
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
    fn cancelled(queue: &Arc<LocalQueue<u32>>) -> Waiter<u32> {
        let mut waiter = queue.join().unwrap_err();
        waiter.receiver.close();
        waiter
    }

    #[test]
    fn waiter_cancelled_during_a_hand_off_is_skipped() {
        let queue = Arc::new(Queues::default()).get(key("a"));
        let first = turn(&queue);
        let (_one, mut two) = (cancelled(&queue), queue.join().unwrap_err());
        drop(first);
        let Ok(Message::Turn(turn)) = two.receiver.try_recv() else { panic!("the second has the turn") };
        let (_one, mut two) = (cancelled(&queue), queue.join().unwrap_err());
        assert_eq!(queue.pass(7), Ok(()));
        assert!(matches!(two.receiver.try_recv(), Ok(Message::Lock(7))));
        let (_one, _two) = (cancelled(&queue), cancelled(&queue));
        assert_eq!(queue.pass(8), Err(8));
        drop(turn);
        assert!(queue.join().is_ok(), "the turn is free");
    }

    #[test]
    fn reserved_tokens_follow_demand() {
        let queue = Arc::new(Queues::default()).get(QueueKey { passes: 100, ..key("a") });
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
        assert_eq!(turn(&Arc::new(Queues::default()).get(key("b"))).tokens(), 4);
    }

    #[test]
    fn error_reaches_all_waiters() {
        let queue = Arc::new(Queues::default()).get(key("a"));
        let first = turn(&queue);
        let (clock, retry) = (Clock::default(), Retry::default());
        let observer = Arc::new(Observer::new(clock.clone(), Arc::from("memory:"), None));
        let attempt = observer.attempt(None, Duration::ZERO, true, Duration::MAX);
        let accept = |lock, _: &Attempt<'_>| Entered::Passed(lock);
        let mut policies = [(); 3].map(|()| Policy::new(Some(&retry)));
        let enter = |policy| Box::pin(queue.enter(&clock, policy, Instant::FAR, &attempt, accept));
        let mut waiting = policies.each_mut().map(enter);
        let mut cx = Context::from_waker(Waker::noop());
        assert!(waiting.iter_mut().all(|waiting| waiting.as_mut().poll(&mut cx).is_pending()));
        first.fail(&Error::invalid("on purpose"));
        for waiting in &mut waiting {
            assert!(matches!(waiting.as_mut().poll(&mut cx), Poll::Ready(Err(_))));
        }
        assert!(queue.join().is_ok());
    }
}
