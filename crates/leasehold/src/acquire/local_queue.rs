//! Hand-offs within the process (`Fairness::LocalFirst`). Local waiters queue here, and only the first has a
//! claim in the store.
//!
//! Successive holders share one [`Cell`]. The keeper renews the same claim throughout, so the lease is always
//! monitored, and a renewal in flight during a hand-off completes as usual.
//!
//! Everything sent to a waiter (a [`Turn`], a [`Holding`]) cleans up when dropped. So a waiter can be
//! cancelled at any time, even with a message pending: the next waiter gets it, or the lock is released.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tokio::sync::oneshot;
use tracing::Span;

use crate::acquire::retry::Retry;
use crate::acquire::waiting::{POLICY_STEP, policy_until};
use crate::clock::{Clock, Instant};
use crate::keeper::Keeper;
use crate::keeper::held_lock::{Cell, lock};
use crate::observe::{Attempt, Hold};
use crate::types::{Error, FencingToken, Name, Released, Replication, Result};

/// How many hand-offs a claim reserves tokens for (within the limit) until demand is known.
const USUAL_PASSES: u32 = 16;

/// What waiters must have in common to share a claim: everything that is visible to others or affects the
/// lease.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Terms {
    pub(crate) name: Name,
    pub(crate) record: Arc<str>,
    pub(crate) ttl: Duration,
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
pub(crate) struct Lines(Mutex<HashMap<Terms, Weak<Line>>>);

impl Lines {
    pub(crate) fn line(self: &Arc<Self>, terms: Terms) -> Arc<Line> {
        let mut table = lock(&self.0);
        if let Some(line) = table.get(&terms).and_then(Weak::upgrade) {
            return line;
        }
        let line = Arc::new(Line { terms: terms.clone(), lines: self.clone(), queue: Mutex::default() });
        table.insert(terms, Arc::downgrade(&line));
        line
    }
}

/// The tasks of this process that want one lock.
#[derive(Debug)]
pub(crate) struct Line {
    terms: Terms,
    lines: Arc<Lines>,
    queue: Mutex<Queue>,
}

#[derive(Debug, Default)]
struct Queue {
    /// Whether a task has the turn.
    taken: bool,
    /// The hand-offs expected of the next claim, judging by the last. Reserving too many would push the
    /// lock's tokens ahead of the store's clock, which is what restores tokens after data loss.
    expected: u32,
    next: u64,
    /// In order of arrival, and therefore sorted by number.
    waiting: VecDeque<(u64, oneshot::Sender<Baton>)>,
}

/// A message to a waiter.
#[derive(Debug)]
enum Baton {
    Turn(Turn),
    Holding(Holding),
    Failed(Error),
}

/// How a wait in a local queue ended.
#[derive(Debug)]
pub(crate) enum Entered {
    /// The previous holder passed the lock on.
    Passed(Holding),
    /// The waiter must claim the lock from the store.
    Turn(Turn),
    /// The deadline passed or the policy ran out.
    Over,
}

impl Line {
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
        let mut place = match self.join() {
            Ok(turn) => return Ok(Entered::Turn(turn)),
            Err(place) => place,
        };
        let mut waits = None;
        let mut until = if retry.is_endless() { Instant::FAR } else { clock.now() };
        attempt.waits(None, None);
        loop {
            // An earlier wake-up, to log a slow wait, must not consume the policy.
            if clock.now() >= until {
                match policy_until(clock, waits.get_or_insert_with(|| retry.waits_by(clock)), POLICY_STEP) {
                    Some(later) => until = later,
                    None => return Ok(Entered::Over),
                }
            }
            match clock.timeout_at(until.min(deadline).min(attempt.slow_at()), &mut place.baton).await {
                Some(Ok(Baton::Turn(turn))) => return Ok(Entered::Turn(turn)),
                Some(Ok(Baton::Holding(holding))) => return Ok(holding.taken_up(attempt)),
                Some(Ok(Baton::Failed(error))) => return Err(error),
                // The sender was dropped, which only a panic can cause.
                Some(Err(_)) => match self.join() {
                    Ok(turn) => return Ok(Entered::Turn(turn)),
                    Err(again) => place = again,
                },
                None if clock.now() >= deadline => return Ok(Entered::Over),
                None => attempt.tell_if_slow(&self.terms.name),
            }
        }
    }

    /// Takes the turn if it is free, and otherwise joins the queue.
    fn join(self: &Arc<Self>) -> std::result::Result<Turn, Place> {
        let mut queue = lock(&self.queue);
        if !queue.taken {
            queue.taken = true;
            let passes = self.passes(&queue);
            return Ok(Turn { line: self.clone(), passes, awaited: false, armed: true });
        }
        let (sender, baton) = oneshot::channel();
        queue.next += 1;
        let number = queue.next;
        queue.waiting.push_back((number, sender));
        Err(Place { line: self.clone(), number, baton })
    }

    fn passes(&self, queue: &Queue) -> u32 {
        queue.expected.max(USUAL_PASSES).min(self.terms.passes)
    }

    /// Whether to pass on a claim with `used` hand-offs done and `left` remaining. Also updates the forecast.
    fn is_awaited(&self, used: u32, left: u32) -> bool {
        let mut queue = lock(&self.queue);
        let awaited = !queue.waiting.is_empty();
        queue.expected = if awaited { used.saturating_mul(2) } else { used };
        awaited && left > 0
    }

    fn next(&self) -> Option<oneshot::Sender<Baton>> {
        lock(&self.queue).waiting.pop_front().map(|(_, sender)| sender)
    }

    /// Pops the next waiter, with the hand-offs that its claim may make. Frees the turn if there is none.
    fn next_or_free(&self) -> Option<(oneshot::Sender<Baton>, u32)> {
        let mut queue = lock(&self.queue);
        let next = queue.waiting.pop_front();
        queue.taken = next.is_some();
        next.map(|(_, sender)| (sender, self.passes(&queue)))
    }
}

impl Drop for Line {
    fn drop(&mut self) {
        let mut table = lock(&self.lines.0);
        // A new queue with the same key may already have replaced this one.
        if table.get(&self.terms).is_some_and(|line| line.strong_count() == 0) {
            table.remove(&self.terms);
        }
    }
}

/// A waiter's entry. Dropping it leaves the queue, and forwards a pending turn or lock to the next waiter.
#[derive(Debug)]
struct Place {
    line: Arc<Line>,
    number: u64,
    baton: oneshot::Receiver<Baton>,
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut queue = lock(&self.line.queue);
        let gone = match queue.waiting.binary_search_by_key(&self.number, |(number, _)| *number) {
            Ok(at) => queue.waiting.remove(at),
            Err(_) => None,
        };
        drop(queue);
        drop(gone);
    }
}

/// The right to claim and hold the lock. Dropping it passes it to the next waiter.
#[derive(Debug)]
pub(crate) struct Turn {
    line: Arc<Line>,
    /// How many hand-offs this turn's claim may make.
    passes: u32,
    awaited: bool,
    armed: bool,
}

impl Turn {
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
        let waiting = std::mem::take(&mut lock(&self.line.queue).waiting);
        for (_, sender) in waiting {
            let _ = sender.send(Baton::Failed(error.clone()));
        }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        if !self.armed {
            return;
        }
        while let Some((sender, passes)) = self.line.next_or_free() {
            let turn = Self { line: self.line.clone(), passes, awaited: true, armed: true };
            match sender.send(Baton::Turn(turn)) {
                Err(Baton::Turn(mut back)) => back.armed = false,
                _ => return,
            }
        }
    }
}

/// One holder's reference to a [`Cell`]. Dropping it passes the lock on or releases it.
#[derive(Debug)]
pub(crate) struct Holding {
    keeper: Arc<Keeper>,
    cell: Arc<Cell>,
    token: FencingToken,
    share: Option<Share>,
    hold: Option<Box<Hold>>,
    /// The previous hold's span, until the hand-off is accepted.
    follows: Option<Arc<Span>>,
    armed: bool,
}

/// The state needed for local hand-offs.
#[derive(Debug)]
struct Share {
    turn: Turn,
    /// The remaining hand-offs.
    left: u32,
}

impl Share {
    fn is_awaited(&self) -> bool {
        self.turn.line.is_awaited(self.turn.passes - self.left, self.left)
    }
}

impl Holding {
    pub(crate) fn new(keeper: Arc<Keeper>, cell: Arc<Cell>, token: FencingToken) -> Self {
        Self { keeper, cell, token, share: None, hold: None, follows: None, armed: true }
    }

    /// Starts the metrics and the span of this hold.
    #[inline]
    pub(crate) fn begun(mut self, attempt: &Attempt<'_>) -> Self {
        if attempt.is_silent() {
            return self;
        }
        let held = self.cell.held();
        let hold = Hold::begin(attempt, &held.name, self.token, || self.keeper.store().shown_id(held));
        self.cell.is_told_in(hold.told());
        self.hold = Some(Box::new(hold));
        self
    }

    fn ends(&mut self, outcome: &'static str) {
        if let Some(hold) = &mut self.hold {
            hold.ends(outcome);
        }
    }

    /// Enables hand-offs to the queue of `turn`.
    pub(crate) fn shared_with(mut self, turn: Turn) -> Self {
        let left = turn.passes;
        self.share = Some(Share { turn, left });
        self
    }

    pub(crate) fn cell(&self) -> &Arc<Cell> {
        &self.cell
    }

    pub(crate) fn keeper(&self) -> &Keeper {
        &self.keeper
    }

    pub(crate) fn token(&self) -> FencingToken {
        self.token
    }

    /// Leaves the lock to expire instead of releasing it.
    pub(crate) fn leave(&mut self) {
        self.ends("left");
        self.armed = false;
    }

    /// Passes the lock on, or releases it and returns the store's reply.
    pub(crate) async fn unlock(mut self) -> Result<Released> {
        if self.pass() {
            return Ok(Released::Released);
        }
        self.armed = false;
        // The next local waiter submits its claim during this release, so both share one round trip.
        drop(self.share.take());
        self.ends("unlocked");
        let answer = self.keeper.release_now(&self.cell).await;
        // After an error the keeper retries the release and reports the result.
        if let Ok(answer) = answer {
            let keys = self.hold.as_ref().and_then(|hold| hold.told().keys.as_deref());
            let (observer, is_counted) = (self.keeper.observer(), self.hold.is_some());
            observer.released(self.cell.held(), keys, self.token, answer, is_counted);
        }
        answer
    }

    /// Tries to pass the lock to a local waiter.
    fn pass(&mut self) -> bool {
        let Some(mut share) = self.share.take_if(|share| share.is_awaited()) else {
            return false;
        };
        let token = FencingToken::new(self.token.get() + 1);
        if token.get() > FencingToken::MAX || !self.cell.offer(token) {
            self.share = Some(share);
            return false;
        }
        let line = share.turn.line.clone();
        share.turn.awaited = true;
        let mut next = Self {
            keeper: self.keeper.clone(),
            cell: self.cell.clone(),
            token,
            share: Some(Share { left: share.left - 1, ..share }),
            hold: None,
            follows: self.hold.as_ref().and_then(|hold| hold.told().span.clone()),
            armed: true,
        };
        while let Some(sender) = line.next() {
            let Err(Baton::Holding(back)) = sender.send(Baton::Holding(next)) else {
                self.ends("passed_on");
                self.armed = false;
                return true;
            };
            next = back;
        }
        // All waiters have left in the meantime.
        next.armed = false;
        self.share = next.share.take();
        false
    }

    /// Accepts a hand-off. If too little of the lease is left by now, releases the lock and returns the turn
    /// to claim it again.
    fn taken_up(mut self, attempt: &Attempt<'_>) -> Entered {
        let max_hold = self.share.as_ref().and_then(|share| share.turn.line.terms.max_hold);
        if self.cell.take_up(max_hold) {
            attempt.follows(self.follows.take().as_deref());
            attempt.passed(&self.cell.held().name, self.token);
            return Entered::Passed(self.begun(attempt));
        }
        let turn = self.share.take().map(|share| share.turn);
        drop(self);
        turn.map_or(Entered::Over, Entered::Turn)
    }
}

impl Drop for Holding {
    fn drop(&mut self) {
        if self.armed && !self.pass() {
            self.keeper.drop_lock(&self.cell);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Poll, Waker};

    use super::*;
    use crate::clock;
    use crate::keeper::PendingKeeper;
    use crate::observe::Observer;
    use crate::stores::memory::MemoryStore;
    use crate::types::{Claim, Grant};

    fn terms(name: &str) -> Terms {
        Terms {
            name: Name::new(name).unwrap(),
            record: Arc::from("{}"),
            ttl: Duration::from_secs(1),
            max_hold: None,
            replicas: None,
            passes: 3,
            wait_for_store: false,
        }
    }

    fn turn(line: &Arc<Line>) -> Turn {
        line.join().expect("nobody has the turn")
    }

    #[test]
    fn queue_is_shared_while_in_use_and_then_removed() {
        let lines = Arc::new(Lines::default());
        let one = lines.line(terms("a"));
        assert!(Arc::ptr_eq(&one, &lines.line(terms("a"))));
        assert!(!Arc::ptr_eq(&one, &lines.line(terms("b"))));
        assert_eq!(lock(&lines.0).len(), 1);
        let turn = turn(&one);
        drop(one);
        assert_eq!(lock(&lines.0).len(), 1);
        drop(turn);
        assert_eq!(lock(&lines.0).len(), 0);
    }

    #[test]
    fn cancelled_waiters_are_removed() {
        let line = Arc::new(Lines::default()).line(terms("a"));
        let turn = turn(&line);
        let places: Vec<_> = (0..10).map(|_| line.join().unwrap_err()).collect();
        let stays = line.join().unwrap_err();
        drop(places);
        assert_eq!(lock(&line.queue).waiting.len(), 1);
        drop((turn, stays));
        assert!(!lock(&line.queue).taken);
    }

    #[test]
    fn turn_passes_in_order_and_skips_cancelled_waiters() {
        let line = Arc::new(Lines::default()).line(terms("a"));
        let first = turn(&line);
        let mut places: VecDeque<_> = (0..4).map(|_| line.join().unwrap_err()).collect();
        drop(places.remove(1));
        drop(first);
        // The first waiter leaves without receiving the turn, so the next one gets it.
        drop(places.pop_front());
        let mut next = places.pop_front().unwrap();
        assert!(matches!(next.baton.try_recv(), Ok(Baton::Turn(turn)) if turn.was_awaited()));
        let mut last = places.pop_front().unwrap();
        let got = last.baton.try_recv();
        assert!(matches!(got, Ok(Baton::Turn(_))), "{got:?}");
        assert!(line.join().is_err(), "the last one has it");
        drop(got);
        assert!(line.join().is_ok());
    }

    /// A waiter that is cancelled after it was popped and before the message is sent.
    fn gone(line: &Arc<Line>) -> Place {
        let mut place = line.join().unwrap_err();
        place.baton.close();
        place
    }

    #[test]
    fn waiter_cancelled_during_a_hand_off_is_skipped() {
        let keeper = PendingKeeper::start()
            .unwrap()
            .keep(Arc::new(MemoryStore::new()), Duration::from_secs(1))
            .unwrap();
        let line = Arc::new(Lines::default()).line(terms("a"));
        let held = |turn: Turn| {
            let claim = Claim::new(Name::new("a").unwrap(), clock::claim_id(), Duration::from_secs(30));
            let grant = Grant { token: FencingToken::new(7), ttl: claim.ttl, session: 0 };
            let cell = keeper.keep(&claim, &grant, clock::look(), true, None, false);
            Holding::new(keeper.clone(), cell, grant.token).shared_with(turn)
        };
        let first = turn(&line);
        let (_one, mut two) = (gone(&line), line.join().unwrap_err());
        drop(first);
        let Ok(Baton::Turn(turn)) = two.baton.try_recv() else { panic!("the second has the turn") };
        let (_one, mut two) = (gone(&line), line.join().unwrap_err());
        drop(held(turn));
        let Ok(Baton::Holding(holding)) = two.baton.try_recv() else { panic!("the second has the lock") };
        assert_eq!(holding.token.get(), 8);
        let (_one, _two) = (gone(&line), gone(&line));
        drop(holding);
        assert!(line.join().is_ok(), "nobody has it");
    }

    #[test]
    fn reserved_tokens_follow_demand() {
        let line = Arc::new(Lines::default()).line(Terms { passes: 100, ..terms("a") });
        let tokens = || turn(&line).tokens();
        assert_eq!(tokens(), 17);
        let (held, place) = (turn(&line), line.join().unwrap_err());
        assert!(line.is_awaited(15, 1));
        assert!(!line.is_awaited(16, 0));
        drop((place, held));
        assert_eq!(tokens(), 33);
        assert!(!line.is_awaited(20, 12));
        assert_eq!(tokens(), 21);
        let (held, place) = (turn(&line), line.join().unwrap_err());
        assert!(!line.is_awaited(80, 0));
        drop((place, held));
        assert_eq!(tokens(), 101, "no more than is allowed");
        assert!(!line.is_awaited(0, 100));
        assert_eq!(tokens(), 17);
        assert_eq!(turn(&Arc::new(Lines::default()).line(terms("b"))).tokens(), 4);
    }

    #[test]
    fn error_reaches_all_waiters() {
        let line = Arc::new(Lines::default()).line(terms("a"));
        let first = turn(&line);
        let (machine, retry) = (Clock::default(), Retry::default());
        let observer = Arc::new(Observer::new(machine.clone(), Arc::from("memory:")));
        let attempt = observer.attempt(None, Duration::ZERO, true, Duration::MAX);
        let mut waiting: Vec<_> =
            (0..3).map(|_| Box::pin(line.enter(&machine, &retry, Instant::FAR, &attempt))).collect();
        let mut cx = Context::from_waker(Waker::noop());
        assert!(waiting.iter_mut().all(|waiting| waiting.as_mut().poll(&mut cx).is_pending()));
        first.fail(&Error::invalid("on purpose"));
        for waiting in &mut waiting {
            assert!(matches!(waiting.as_mut().poll(&mut cx), Poll::Ready(Err(_))));
        }
        assert!(line.join().is_ok());
    }
}
