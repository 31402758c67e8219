//! What the keeper and a guard share of one held lock: its lease, and who is told when it changes.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;
use tracing::Span;

use crate::clock::task::catch_panic;
use crate::clock::{Clock, Instant, Now};
use crate::observe::{Keys, Observer, Teller, Told};
use crate::store::lease::{Lease, Loss, Margin, Next, Outcome, Status};
use crate::types::{FencingToken, Held, Renewal, Result};

/// Locks a mutex whoever panicked with it.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // A panic elsewhere must not cost the other locks of the process their renewal; all states here are whole at any time.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// What the keeper and a guard know of one held lock.
#[derive(Debug)]
pub(crate) struct Cell {
    pub(crate) clock: Clock,
    /// The claim: one, however often the lock is passed on within the process. Its token is that of the first holder.
    pub(crate) held: Held,
    pub(crate) state: Mutex<State>,
    changed: Notify,
}

/// What changes about it.
#[derive(Debug)]
pub(crate) struct State {
    pub(crate) lease: Lease,
    /// The token of who holds it now.
    token: FencingToken,
    /// Since when it is passed on to a waiter of this process who has not taken it up yet.
    offered: Option<Instant>,
    /// Its place in the keeper's table.
    pub(crate) due: Option<Instant>,
    pub(crate) phase: Phase,
    /// Whether a renewal of it is under way: there is one at most.
    pub(crate) in_flight: bool,
    /// Until when the store may have extended it without our having heard of it.
    pub(crate) perhaps_until: Instant,
    /// How many replicas had it when it was granted, if that was asked.
    pub(crate) replicas: Option<u32>,
    /// Counts changes that `changed` tells.
    pub(crate) version: u64,
    /// Where it is told what happens to the hold, if somebody listens.
    told: Option<Arc<Told>>,
    /// Whether its loss was told: once, whoever finds it.
    is_loss_told: bool,
}

impl State {
    /// The loss that was found and that nobody has told of yet. Once it is nobody's to renew there is none.
    pub(crate) fn loss_to_tell(&mut self) -> Option<Loss> {
        let is_news = self.phase == Phase::Held && !self.is_loss_told;
        let loss = self.lease.found_loss().filter(|_| is_news)?;
        self.is_loss_told = true;
        Some(loss)
    }

    /// For how long a renewal that is due has to be put off: another one is under way, or nobody has taken up what was
    /// passed on. Such a lock is not kept for a waiter that may have been forgotten: it ends by its TTL.
    pub(crate) fn put_off(&self, now: Instant) -> Option<Duration> {
        if self.in_flight {
            // An extension that the guard asked for: it may yet be dropped with its turn, so look again soon.
            return Some(Duration::from_millis(50));
        }
        let interval = self.lease.interval().max(Duration::from_millis(1));
        self.offered.filter(|since| now.since(*since) > interval).map(|_| interval)
    }
}

/// Whether it is still the keeper's to renew.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Kept.
    Held,
    /// Being released, or left alone: never renewed again.
    Done,
}

impl Cell {
    /// A lock held by `held` since a grant with `token`, for as long as `lease` goes.
    pub(crate) fn new(clock: Clock, held: Held, token: FencingToken, lease: Lease) -> Self {
        let state = State {
            lease,
            token,
            offered: None,
            due: None,
            phase: Phase::Held,
            in_flight: false,
            perhaps_until: Instant::since_boot(Duration::ZERO),
            replicas: None,
            version: 0,
            told: None,
            is_loss_told: false,
        };
        Self { clock, held, state: Mutex::new(state), changed: Notify::new() }
    }

    /// The claim as held.
    pub(crate) fn held(&self) -> &Held {
        &self.held
    }

    /// Makes it the hold of `token`, for a waiter of this process to take up, if the lease is good enough for that.
    pub(crate) fn offer(&self, token: FencingToken) -> bool {
        let now = self.clock.look();
        let mut state = lock(&self.state);
        if state.phase != Phase::Held || !state.lease.may_pass(now) {
            return false;
        }
        state.token = token;
        state.offered = Some(now.boot);
        true
    }

    /// Takes up what was passed on, if the lease is still good enough: from here on it may be held for `max_hold`.
    pub(crate) fn take_up(&self, max_hold: Option<Duration>) -> bool {
        let now = self.clock.look();
        let mut state = lock(&self.state);
        if !state.lease.may_pass(now) {
            return false;
        }
        state.offered = None;
        state.lease.begin_hold(now.boot, max_hold);
        true
    }

    /// How sure the holder can be now.
    pub(crate) fn status(&self) -> Status {
        lock(&self.state).lease.status(self.clock.look())
    }

    /// Time left that can be trusted.
    pub(crate) fn remaining(&self) -> Duration {
        lock(&self.state).lease.remaining(self.clock.now())
    }

    /// How often the hold of `token` is renewed; `None` once it is lost, passed on, or nobody's to renew.
    pub(crate) fn interval(&self, token: FencingToken) -> Option<Duration> {
        let mut state = lock(&self.state);
        let is_its = state.phase == Phase::Held && state.token == token;
        let is_kept = is_its && state.lease.loss(self.clock.now()).is_none();
        is_kept.then(|| state.lease.interval())
    }

    /// Until when it can be trusted, as far as is known.
    pub(crate) fn valid_until(&self) -> Instant {
        lock(&self.state).lease.valid_until()
    }

    /// Resolves at the loss, before the store can give the lock away: by the clock, whatever the keeper does. Once it
    /// was passed on, the hold of `token` has nothing to lose any more: then at the end that was last known of it.
    pub(crate) fn lost(self: Arc<Self>, token: FencingToken) -> impl Future<Output = Loss> + Send + use<> {
        let mut until = self.valid_until();
        async move {
            loop {
                let notified = self.changed.notified();
                tokio::pin!(notified);
                notified.as_mut().enable();
                {
                    let mut state = lock(&self.state);
                    if state.token == token {
                        if let Some(loss) = state.lease.loss(self.clock.now()) {
                            return loss;
                        }
                        until = state.lease.valid_until();
                    } else if self.clock.now() >= until {
                        return Loss::Expired;
                    }
                }
                let _ = self.clock.timeout_at(until, notified).await;
            }
        }
    }

    /// Resolves at the next change: a renewal confirmed or failed, or the loss.
    pub(crate) fn next_change(self: Arc<Self>) -> impl Future<Output = ()> + Send + use<> {
        let seen = lock(&self.state).version;
        async move {
            loop {
                let notified = self.changed.notified();
                tokio::pin!(notified);
                notified.as_mut().enable();
                let until = {
                    let mut state = lock(&self.state);
                    if state.version != seen || state.lease.loss(self.clock.now()).is_some() {
                        return;
                    }
                    state.lease.valid_until()
                };
                let _ = self.clock.timeout_at(until, notified).await;
            }
        }
    }

    /// Ends the keeping: it is not to be renewed after this. A loss that nobody has told of is told, also if nobody had found it.
    pub(crate) fn end(&self, observer: &Observer) {
        let now = Observer::is_heard().then(|| self.clock.now());
        let mut state = lock(&self.state);
        if let Some(now) = now {
            state.lease.loss(now);
        }
        let loss = state.loss_to_tell();
        state.phase = Phase::Done;
        drop(state);
        if let Some(loss) = loss {
            self.tell_loss(observer, loss);
        }
    }

    /// Tells of the loss. Not to be called under a lock: whoever listens may look at the guard.
    pub(crate) fn tell_loss(&self, observer: &Observer, loss: Loss) {
        self.tell(observer, |teller, told| {
            if let Some(told) = told {
                told.is_over();
            }
            teller.loss(loss);
        });
    }

    fn tell(&self, observer: &Observer, tell: impl FnOnce(Teller<'_>, Option<&Told>)) {
        let state = lock(&self.state);
        let (token, told) = (state.token, state.told.clone());
        drop(state);
        let nowhere = Span::none();
        let span = told.as_ref().and_then(|told| told.span.as_deref()).unwrap_or(&nowhere);
        let keys = told.as_ref().and_then(|told| told.keys.as_deref());
        let teller = Teller { observer, keys, span, name: &self.held.name, token };
        catch_panic(|| tell(teller, told.as_deref()));
    }

    /// What happens to it is told there from now on.
    pub(crate) fn is_told_in(&self, told: &Arc<Told>) {
        let mut state = lock(&self.state);
        let before = state.told.replace(told.clone());
        let is_over = state.is_loss_told;
        // What it takes the place of is dropped when the state is free: whoever listens may look at the guard.
        drop(state);
        drop(before);
        if is_over {
            told.is_over();
        }
    }

    /// What its hold counts in, if somebody counted when it began.
    pub(crate) fn keys(&self) -> Option<Arc<Keys>> {
        lock(&self.state).told.as_ref().and_then(|told| told.keys.clone())
    }

    /// Wakes those who wait for a change. Whoever they are, what they do then ends neither the keeper nor what it has yet to do.
    pub(crate) fn tell_changed(&self) {
        catch_panic(|| self.changed.notify_waiters());
    }

    /// Takes in a renewal's answer. What is next comes with what is to be told when it is planned: by
    /// [`tell_changed`](Self::tell_changed) and [`tell_renewal`](Self::tell_renewal).
    pub(crate) fn settle_renewal(
        &self,
        sent: Now,
        answer: &Result<Renewal>,
        now: Now,
        phase: Duration,
    ) -> (Next, News) {
        let mut state = lock(&self.state);
        state.in_flight = false;
        let outcome = answer.as_ref().map_or(Outcome::Failed, |answer| Outcome::Answered(*answer));
        let (was_lost, margin) = (state.lease.loss(now.boot).is_some(), state.lease.margin(now.boot));
        let next = state.lease.after_renewal(sent, outcome, now, phase);
        state.version += 1;
        let loss = state.lease.loss(now.boot).and_then(|_| state.loss_to_tell());
        let is_news = state.phase == Phase::Held && !was_lost;
        (next, News { margin: is_news.then_some(margin), loss })
    }

    /// Tells of a renewal. Not to be called under a lock, and last of all: whoever listens may look at the guard, and may panic.
    pub(crate) fn tell_renewal(&self, observer: &Observer, answer: &Result<Renewal>, news: &News) {
        if let Some(margin) = news.margin {
            self.tell(observer, |teller, _| teller.renewal(answer.as_ref(), margin));
        }
        if let Some(loss) = news.loss {
            self.tell_loss(observer, loss);
        }
    }

    /// Waits until no renewal of it is under way.
    pub(crate) async fn idle(&self) {
        loop {
            let notified = self.changed.notified();
            tokio::pin!(notified);
            notified.as_mut().enable();
            if !lock(&self.state).in_flight {
                return;
            }
            notified.await;
        }
    }
}

/// What is to be told of a renewal.
#[derive(Debug)]
pub(crate) struct News {
    /// What was left when it was answered, if it was held until then.
    margin: Option<Margin>,
    loss: Option<Loss>,
}

/// The right to renew, given back if whatever had it is dropped before the answer.
#[derive(Debug)]
pub(crate) struct Turn(Option<Arc<Cell>>);

impl Turn {
    /// Takes the turn of `cell`, which must be free; the caller holds its state.
    pub(crate) fn take(cell: Arc<Cell>, state: &mut State) -> Self {
        debug_assert!(!state.in_flight);
        state.in_flight = true;
        Self(Some(cell))
    }

    /// Ends the turn without giving it back: its answer has come and does that.
    pub(crate) fn answered(mut self) -> Option<Arc<Cell>> {
        self.0.take()
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let Some(cell) = self.0.take() else { return };
        let mut state = lock(&cell.state);
        state.in_flight = false;
        state.version += 1;
        drop(state);
        cell.tell_changed();
    }
}
