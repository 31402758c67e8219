//! The state of one held lock, shared by the keeper and the guard.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tokio::sync::Notify;
use tracing::Span;

use crate::clock::task::{catch_panic, locked};
use crate::clock::{Clock, Instant, Now};
use crate::observe::evidence::{Evidence, RenewalHistory};
use crate::observe::{HoldReporter, HoldTelemetry, Keys, Observer};
use crate::store::lease::{Lease, Loss, Margin, Next, Status};
use crate::types::{Error, ErrorKind, FencingToken, Held, Renewal, Result, Stage};

/// A granted claim and its lease.
#[derive(Debug)]
pub(crate) struct HeldLock {
    pub(crate) clock: Clock,
    /// The claim, with the first holder's token. Local hand-offs do not change it.
    pub(crate) held: Held,
    state: Mutex<Upkeep>,
    changed: Notify,
}

/// The mutable state of a held lock.
#[derive(Debug)]
pub(crate) struct Upkeep {
    pub(crate) lease: Lease,
    /// The current holder's token.
    token: FencingToken,
    /// When the lock was passed to a local waiter that has not accepted it yet.
    offered: Option<Instant>,
    /// The lock's key in the keeper's schedule.
    pub(super) due: Option<Instant>,
    pub(super) phase: Phase,
    /// Whether a renewal is in flight. There is at most one.
    pub(super) in_flight: bool,
    /// The latest expiry that an unconfirmed extension may have set.
    pub(super) unconfirmed_until: Instant,
    /// How many replicas acknowledged the grant, if requested.
    pub(crate) replicas: Option<u32>,
    /// Why the latest renewal failed, if it did.
    pub(crate) renewal_error: Option<Error>,
    pub(super) history: RenewalHistory,
    /// Whether the evidence for the loss is final, so that the log and the errors agree.
    is_explained: bool,
    /// A counter that is incremented for each change that `changed` signals.
    pub(super) version: u64,
    /// The current hold's telemetry, if a recorder or subscriber is installed.
    telemetry: Option<Arc<HoldTelemetry>>,
    /// A loss is reported once, by the first code that notices it.
    is_loss_reported: bool,
}

impl Upkeep {
    /// Returns a known loss once, and only while the lock is being kept.
    pub(crate) fn take_unreported_loss(&mut self) -> Option<Loss> {
        let should_report = self.phase == Phase::Held && !self.is_loss_reported;
        let loss = self.lease.found_loss().filter(|_| should_report)?;
        self.is_loss_reported = true;
        Some(loss)
    }

    fn evidence_for(&self, loss: Loss, now: Instant) -> Option<Arc<Evidence>> {
        self.history.explain(loss, &self.lease, self.renewal_error.as_ref(), now).map(Arc::new)
    }

    /// Returns the evidence for a loss, as of the first call.
    fn explain(&mut self, loss: Loss, now: Instant) -> Option<Arc<Evidence>> {
        if !std::mem::replace(&mut self.is_explained, true) {
            self.history.conclusion = self.evidence_for(loss, now);
        }
        self.history.conclusion.clone()
    }

    /// Adds the reply to a renewal to the history. Call this method before applying the reply.
    fn record_renewal(&mut self, sent: Instant, reply: &Result<Renewal>, now: Instant) {
        self.history.keeper_ran(now);
        if let Some(loss) = self.lease.loss(now) {
            // The reply has come too late to be the cause.
            self.explain(loss, now);
            return;
        }
        match reply {
            Ok(Renewal::Renewed(_)) => {
                if self.lease.margin(now).is_late() {
                    self.history.conclusion = self.evidence_for(Loss::Expired, now);
                }
                self.history.succeeded();
            }
            Ok(Renewal::Lost) => {}
            Err(_) => self.history.failed(sent),
        }
    }

    /// Tells the store how much of the lease a reclaim must restore, if the renewal `held` finds the lock missing,
    /// and how to have the lock renewed at once.
    pub(super) fn note_renewal(&self, held: &Held, now: Instant, recalled: &Arc<Notify>) {
        if let Some(tenure) = &held.tenure {
            tenure.set_lease(self.lease.valid_until().after_boot(), now.after_boot());
            tenure.set_keeper(recalled);
        }
    }

    /// Tells the store until when a rarely renewed lock is held. A program may keep its guard for longer.
    fn note_watch(&self, held: &Held) {
        if let Some(tenure) = held.tenure.as_ref().filter(|_| self.lease.is_rarely_renewed()) {
            tenure.watch_until(self.lease.valid_until().after_boot());
        }
    }

    /// How long to postpone a due renewal, if another is in flight or a hand-off has not been accepted. The
    /// waiter's future may have been leaked, so such a lock is left to expire.
    pub(crate) fn renewal_delay(&self, now: Instant) -> Option<Duration> {
        if self.in_flight {
            // The guard's extension may still be cancelled, so check again soon.
            return Some(Duration::from_millis(50));
        }
        let interval = self.lease.interval().max(Duration::from_millis(1));
        self.offered.filter(|since| now.since(*since) > interval).map(|_| interval)
    }
}

/// Whether the keeper is still responsible for the lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    Held,
    /// The lock is being released or left to expire. The keeper schedules no more renewals.
    Stopped,
}

impl HeldLock {
    pub(crate) fn new(clock: Clock, held: Held, token: FencingToken, lease: Lease) -> Self {
        let state = Upkeep {
            lease,
            token,
            offered: None,
            due: None,
            phase: Phase::Held,
            in_flight: false,
            unconfirmed_until: Instant::since_boot(Duration::ZERO),
            replicas: None,
            renewal_error: None,
            history: RenewalHistory::default(),
            is_explained: false,
            version: 0,
            telemetry: None,
            is_loss_reported: false,
        };
        state.note_watch(&held);
        Self { clock, held, state: Mutex::new(state), changed: Notify::new() }
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, Upkeep> {
        locked(&self.state)
    }

    /// Offers the lock to a local waiter under `token`, if enough of the lease is left.
    pub(crate) fn offer(&self, token: FencingToken) -> bool {
        let now = self.clock.read();
        let mut state = self.state();
        if state.phase != Phase::Held || !state.lease.can_hand_off(now) {
            return false;
        }
        state.token = token;
        state.offered = Some(now.boot);
        true
    }

    /// Accepts an offer and restarts `max_hold`, if enough of the lease is still left.
    pub(crate) fn accept(&self, max_hold: Option<Duration>) -> bool {
        let now = self.clock.read();
        let mut state = self.state();
        if !state.lease.can_hand_off(now) {
            return false;
        }
        state.offered = None;
        state.lease.begin_hold(now.boot, max_hold);
        true
    }

    pub(crate) fn status(&self) -> Status {
        self.state().lease.status(self.clock.read())
    }

    pub(crate) fn remaining(&self) -> Duration {
        self.state().lease.remaining(self.clock.now())
    }

    /// The renewal interval, or `None` once the hold of `token` is lost, passed on or no longer kept.
    pub(crate) fn interval(&self, token: FencingToken) -> Option<Duration> {
        let mut state = self.state();
        let is_current = state.phase == Phase::Held && state.token == token;
        let is_kept = is_current && state.lease.loss(self.clock.now()).is_none();
        is_kept.then(|| state.lease.interval())
    }

    pub(crate) fn valid_until(&self) -> Instant {
        self.state().lease.valid_until()
    }

    /// When the lease ends unless it is renewed, or why it has ended.
    pub(crate) fn expiry(&self) -> Result<Instant, Loss> {
        let lease = &mut self.state().lease;
        lease.loss(self.clock.now()).map_or(Ok(lease.valid_until()), Err)
    }

    /// What is known about the loss of the lock. While it is held: about what has delayed its renewal.
    pub(crate) fn evidence(&self) -> Option<Arc<Evidence>> {
        let now = self.clock.now();
        let mut state = self.state();
        if state.phase == Phase::Stopped {
            // Nothing that happens after the renewals have been stopped is evidence.
            return state.history.conclusion.clone().filter(|_| state.is_explained);
        }
        match state.lease.loss(now) {
            Some(loss) => state.explain(loss, now),
            None => state.evidence_for(Loss::Expired, now).or_else(|| state.history.conclusion.clone()),
        }
    }

    /// The error for a call that needs the lock. Its state must not be locked.
    pub(super) fn lost_error(&self, loss: Loss) -> Error {
        let error = Error::new(ErrorKind::Lost, format!("the lock was lost: {loss}"));
        error.for_name(&self.held.name).with_evidence(self.evidence())
    }

    /// Resolves when the lease runs out, or a renewal finds the lock gone. It watches the clock, so noticing
    /// an expiry does not depend on the keeper. After a hand-off it resolves at the last expiry known to the
    /// hold of `token`.
    pub(crate) fn lost(self: Arc<Self>, token: FencingToken) -> impl Future<Output = Loss> + Send + use<> {
        let mut until = self.valid_until();
        async move {
            loop {
                let notified = self.changed.notified();
                tokio::pin!(notified);
                notified.as_mut().enable();
                {
                    let mut state = self.state();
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

    /// Resolves at the next successful or failed renewal, or when the lock is lost.
    pub(crate) fn next_change(self: Arc<Self>) -> impl Future<Output = ()> + Send + use<> {
        let seen = self.state().version;
        async move {
            loop {
                let notified = self.changed.notified();
                tokio::pin!(notified);
                notified.as_mut().enable();
                let until = {
                    let mut state = self.state();
                    if state.version != seen || state.lease.loss(self.clock.now()).is_some() {
                        return;
                    }
                    state.lease.valid_until()
                };
                let _ = self.clock.timeout_at(until, notified).await;
            }
        }
    }

    /// Stops renewals, and reports a loss that has not been reported or even noticed yet.
    pub(crate) fn end(&self, observer: &Observer) {
        let now = self.clock.now();
        let mut state = self.state();
        if let Some(loss) = state.lease.loss(now).filter(|_| state.phase == Phase::Held) {
            state.explain(loss, now);
        }
        let loss = state.take_unreported_loss();
        state.phase = Phase::Stopped;
        drop(state);
        if let Some(loss) = loss {
            self.report_loss(observer, loss);
        }
    }

    /// Reports the lock as lost although its lease may have time left, unless a loss has been reported.
    pub(crate) fn report_given_up(&self, observer: &Observer) {
        let mut state = self.state();
        let loss = state.lease.loss(self.clock.now()).unwrap_or(Loss::Expired);
        let is_reported = std::mem::replace(&mut state.is_loss_reported, true);
        drop(state);
        if !is_reported {
            self.report_loss(observer, loss);
        }
    }

    /// Returns the end of the lease, or `None` if a loss has already been reported. A release that finds the
    /// lock gone before that time has discovered a loss.
    pub(crate) fn trusted_until(&self) -> Option<Instant> {
        let state = self.state();
        (!state.is_loss_reported).then(|| state.lease.valid_until())
    }

    /// Ends the right to reclaim the lock. Call this method before sending the release.
    pub(crate) fn end_tenure(&self) {
        if let Some(tenure) = self.held.tenure_in(Stage::Held) {
            tenure.end(if self.expiry().is_err() { Stage::Lost } else { Stage::Finished });
        }
    }

    /// Reports the loss to the observer. No mutex may be locked, because a subscriber may use the guard.
    pub(crate) fn report_loss(&self, observer: &Observer, loss: Loss) {
        let now = self.clock.now();
        let evidence = self.state().explain(loss, now);
        self.report(observer, |reporter, telemetry| {
            if let Some(telemetry) = telemetry {
                telemetry.mark_ended();
            }
            reporter.loss(&self.held, loss, evidence.as_deref());
        });
    }

    fn report(&self, observer: &Observer, report: impl FnOnce(HoldReporter<'_>, Option<&HoldTelemetry>)) {
        let state = self.state();
        let (token, telemetry) = (state.token, state.telemetry.clone());
        drop(state);
        let no_span = Span::none();
        let span = telemetry.as_ref().and_then(|telemetry| telemetry.span.as_deref()).unwrap_or(&no_span);
        let keys = telemetry.as_ref().and_then(|telemetry| telemetry.keys.as_deref());
        let reporter = HoldReporter { observer, keys, span, name: &self.held.name, token };
        catch_panic(|| report(reporter, telemetry.as_deref()));
    }

    /// Sets where the events of the current hold are reported.
    pub(crate) fn set_telemetry(&self, telemetry: &Arc<HoldTelemetry>) {
        let mut state = self.state();
        let before = state.telemetry.replace(telemetry.clone());
        let is_lost = state.is_loss_reported;
        // Drop the old telemetry outside the mutex: closing its span calls the subscriber, which may use the
        // guard.
        drop(state);
        drop(before);
        if is_lost {
            telemetry.mark_ended();
        }
    }

    /// The hold's metric keys, if a recorder was installed when it began.
    pub(crate) fn keys(&self) -> Option<Arc<Keys>> {
        self.state().telemetry.as_ref().and_then(|telemetry| telemetry.keys.clone())
    }

    /// Wakes the tasks that wait for a change. A panicking waker does not affect the keeper.
    pub(crate) fn notify_changed(&self) {
        catch_panic(|| self.changed.notify_waiters());
    }

    /// Applies the reply to a renewal, and the `loss` that it reports. The caller schedules the next step, and then
    /// calls `notify_changed` and `report_renewal`.
    pub(crate) fn apply_renewal(
        &self,
        sent: Now,
        reply: &Result<Renewal>,
        loss: Option<Loss>,
        now: Now,
        offset: Duration,
    ) -> (Next, RenewalReport) {
        let mut state = self.state();
        state.in_flight = false;
        state.record_renewal(sent.boot, reply, now.boot);
        state.renewal_error = reply.as_ref().err().cloned();
        let outcome = reply.as_ref().ok().copied();
        let (was_lost, margin) = (state.lease.loss(now.boot).is_some(), state.lease.margin(now.boot));
        if let Some(loss) = loss {
            state.lease.lose(loss, now.boot);
        }
        let next = state.lease.after_renewal(sent, outcome, now, offset);
        state.note_watch(&self.held);
        state.version += 1;
        let loss = state.lease.loss(now.boot).and_then(|_| state.take_unreported_loss());
        let should_report = state.phase == Phase::Held && !was_lost;
        (next, RenewalReport { margin: should_report.then_some(margin), loss })
    }

    /// Reports the result of a renewal to the observer. Call this method last, with no mutex locked, because
    /// a subscriber may use the guard, or panic.
    pub(crate) fn report_renewal(
        &self,
        observer: &Observer,
        reply: &Result<Renewal>,
        report: &RenewalReport,
    ) {
        if let Some(margin) = report.margin {
            self.report(observer, |reporter, _| reporter.renewal(reply.as_ref(), margin));
            let is_renewed = matches!(reply, Ok(Renewal::Renewed(_)));
            if is_renewed && self.held.tenure.as_ref().is_some_and(|tenure| tenure.take_reclaim()) {
                self.report(observer, |reporter, _| reporter.reclaim());
            }
        }
        if let Some(loss) = report.loss {
            self.report_loss(observer, loss);
        }
    }

    /// Waits until no renewal is in flight.
    pub(crate) async fn idle(&self) {
        while self.state().in_flight {
            let notified = self.changed.notified();
            tokio::pin!(notified);
            notified.as_mut().enable();
            if !self.state().in_flight {
                return;
            }
            notified.await;
        }
    }
}

#[derive(Debug)]
pub(crate) struct RenewalReport {
    /// The lease that was left when the reply arrived, if the lock was still held.
    margin: Option<Margin>,
    loss: Option<Loss>,
}

/// The exclusive right to renew a lock. Dropping it before the reply frees it again.
#[derive(Debug)]
pub(crate) struct RenewalPermit(Option<Arc<HeldLock>>);

impl RenewalPermit {
    /// Takes the permit, which must be free. `state` is the lock's state.
    pub(crate) fn take(lock: Arc<HeldLock>, state: &mut Upkeep) -> Self {
        debug_assert!(!state.in_flight);
        state.in_flight = true;
        Self(Some(lock))
    }

    /// Records that the keeper's thread runs while the renewal is in flight, and when it will do so again.
    pub(super) fn attend(&self, now: Instant, next: Instant) {
        if let Some(lock) = &self.0 {
            let history = &mut lock.state().history;
            history.keeper_ran(now);
            history.expect_keeper_at(next);
        }
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.0.as_ref().is_some_and(|lock| lock.state().phase == Phase::Stopped)
    }

    /// Consumes the permit without freeing it, which `apply_renewal` does instead.
    pub(crate) fn into_lock(mut self) -> Option<Arc<HeldLock>> {
        self.0.take()
    }
}

impl Drop for RenewalPermit {
    fn drop(&mut self) {
        let Some(lock) = self.0.take() else { return };
        let mut state = lock.state();
        state.in_flight = false;
        state.history.sent = None;
        state.version += 1;
        drop(state);
        lock.notify_changed();
    }
}
