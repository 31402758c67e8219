//! Metrics, the span and the events of one acquisition.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tracing::Span;
use tracing::field::Empty;
use tracing::span::Entered;

use super::catalog::{RESULTS, ResultLabel, TARGET};
use super::keys::{Keys, add, count, has_recorder, measure};
use super::observer::{Observer, millis};
use super::throttle::warn_throttled;
use super::wait_history::{BusyReport, WaitHistory};
use crate::clock::Instant;
use crate::clock::task::{catch_panic, locked};
use crate::types::{Claim, ClaimId, Error, ErrorKind, FencingToken, Grant, Holder, LockView, Name};

/// The age up to which a reply is good enough for `still waiting`.
const FRESH_FOR: Duration = Duration::from_secs(5);
/// Ends the reason in `still waiting`. The message itself stays the same, because programs filter by it.
const NO_LIMIT_ADVICE: &str = "; to limit the wait, set max_wait (wait in Python)";

impl Observer {
    /// Starts observing an acquisition.
    pub(crate) fn attempt<'a>(
        self: &'a Arc<Self>,
        name: Option<&'a Name>,
        ttl: Duration,
        waits: bool,
        slow_after: Duration,
    ) -> Attempt<'a> {
        let shown = name.map_or(&"?" as &dyn fmt::Display, |name| name);
        let span = tracing::info_span!(
            target: TARGET,
            "leasehold.acquire",
            store = %self.location,
            lock = %shown,
            ttl_ms = millis(ttl),
            waits,
            outcome = Empty,
            waited_ms = Empty,
            token = Empty,
            position = Empty,
            holder = Empty,
            holder_token = Empty,
            holder_claim = Empty,
        );
        let traced = (!span.is_disabled()).then(|| Box::new(Traced { span, outer: Span::current() }));
        let keys = has_recorder().then(|| self.keys(name));
        let started = (keys.is_some() || traced.is_some()).then(|| self.clock.now());
        Attempt {
            observer: self,
            keys,
            started,
            traced,
            slow_after,
            lacks_limit: false,
            history: Mutex::new(None),
            outcome: ResultLabel::Cancelled,
        }
    }

    /// Observes a claim that callers share. It counts only hand-offs and releases, because each of those callers has an
    /// attempt of its own.
    pub(crate) fn shared_attempt(self: &Arc<Self>, keys: Option<Arc<Keys>>) -> Attempt<'_> {
        Attempt {
            observer: self,
            keys,
            started: None,
            traced: None,
            slow_after: Duration::MAX,
            lacks_limit: false,
            history: Mutex::new(None),
            outcome: ResultLabel::Cancelled,
        }
    }

    pub(crate) fn holding_back(&self, name: &Name) {
        catch_panic(|| {
            tracing::info!(
                target: TARGET, store = %self.location, lock = %name,
                "the lock is overloaded: callers now share places in its queue"
            );
        });
    }

    /// Warns of a wait inside a `run` of the same lock.
    pub(crate) fn nested_wait(&self, name: &Name) {
        catch_panic(|| {
            warn_throttled!(
                self.nested_waits, lock = %name,
                "work is waiting for the lock that it runs under; locks are not reentrant, so pass the guard instead"
            );
        });
    }

    /// Logs an error after which a waiter or candidate tries again.
    pub(crate) fn failed_claim(&self, name: &Name, error: &Error) {
        if error.grace_left().is_some() {
            // Each grace period has a line of its own.
            return;
        }
        catch_panic(|| {
            warn_throttled!(self.failed_claims, lock = %name, %error, "could not claim the lock, trying again");
        });
    }
}

/// An acquisition in progress, which reports its result when dropped. Without a recorder or subscriber it
/// does no work until it has to wait.
#[derive(Debug)]
pub(crate) struct Attempt<'a> {
    pub(super) observer: &'a Arc<Observer>,
    /// Set if a recorder is installed.
    pub(crate) keys: Option<Arc<Keys>>,
    /// Set if a recorder or subscriber is installed.
    started: Option<Instant>,
    pub(super) traced: Option<Box<Traced>>,
    slow_after: Duration,
    /// Whether the caller would wait for ever, and is not a standby, which is meant to.
    pub(crate) lacks_limit: bool,
    /// Set once the acquisition waits.
    history: Mutex<Option<Box<WaitHistory>>>,
    outcome: ResultLabel,
}

#[derive(Debug)]
pub(super) struct Traced {
    pub(super) span: Span,
    /// The caller's span.
    pub(super) outer: Span,
}

impl Traced {
    fn enter(&self) -> EnteredSpan<'_> {
        EnteredSpan(Some(self.span.enter()))
    }
}

/// An entered span that catches a subscriber's panic on exit. That panic would cost the caller a granted
/// lock, or abort the process if it is already unwinding.
struct EnteredSpan<'a>(Option<Entered<'a>>);

impl Drop for EnteredSpan<'_> {
    fn drop(&mut self) {
        catch_panic(|| drop(self.0.take()));
    }
}

impl Attempt<'_> {
    /// Whether there is neither a recorder nor a subscriber.
    pub(crate) fn is_silent(&self) -> bool {
        self.started.is_none()
    }

    pub(super) fn has_waited(&mut self) -> bool {
        self.history.get_mut().is_ok_and(|history| history.is_some())
    }

    /// Runs `work` in the acquisition's span.
    pub(crate) fn within<'w, F: Future>(
        &'w self,
        mut work: Pin<&'w mut F>,
    ) -> impl Future<Output = F::Output> + use<'w, F> {
        std::future::poll_fn(move |context| {
            let _entered = self.traced.as_ref().map(|traced| traced.enter());
            work.as_mut().poll(context)
        })
    }

    /// Records a wait, with the holder and the number of waiters ahead if known.
    pub(crate) fn waits(&self, holder: Option<&Holder>, ahead: Option<u64>) {
        let new_holder = self.record(|history, now| {
            let is_new = history.record_reply(holder, ahead, now);
            history.traced_position = ahead.or(history.traced_position);
            let holder = holder.filter(|_| is_new && self.traced.is_some())?;
            history.traced_holder = Some(holder.clone());
            holder.id
        });
        if let Some(hold) = new_holder.and_then(|claim| self.observer.hold(claim)) {
            self.follows(Some(&hold));
            // The hold may have ended meanwhile, and closing its span calls the subscriber.
            catch_panic(|| drop(hold));
        }
    }

    /// Records a wait in the process for a shared claim.
    pub(crate) fn is_held_back(&self) {
        self.record(|history, _| history.is_held_back = true);
    }

    /// Changes the history of the wait, which begins with the first call.
    fn record<T>(&self, change: impl FnOnce(&mut WaitHistory, Instant) -> T) -> T {
        let now = self.observer.clock.now();
        let mut history = locked(&self.history);
        let is_first = history.is_none();
        let start = || Box::new(WaitHistory::new(self.started.unwrap_or(now), self.slow_after));
        let result = change(history.get_or_insert_with(start), now);
        drop(history);
        if let Some(keys) = self.keys.as_ref().filter(|_| is_first && !self.is_silent()) {
            add(&keys.waiters, 1.0);
        }
        result
    }

    /// Links to a local hold that this acquisition has waited for.
    pub(crate) fn follows(&self, hold: Option<&Span>) {
        if let Some((traced, hold)) = self.traced.as_ref().zip(hold) {
            catch_panic(|| {
                traced.span.follows_from(hold);
            });
        }
    }

    /// Records an error that the waiter outlasts. Logs it and returns true, unless it continues an outage.
    pub(crate) fn failed(&self, name: &Name, error: &Error) -> bool {
        let is_new = self.record(|history, now| history.record_error(error, now));
        if is_new {
            self.observer.failed_claim(name, error);
        }
        is_new
    }

    /// Records a read of the lock. The waiter has the claim `id`, unless it is held back.
    pub(crate) fn sees(&self, view: &LockView, id: Option<ClaimId>) {
        self.record(|history, now| history.record_view(view, id, now));
    }

    /// If `still waiting` has a subscriber and the last reply is too old for it: the earliest time of a read
    /// that is not.
    pub(crate) fn needs_read_after(&self) -> Option<Instant> {
        let after = self.observer.clock.now().minus(FRESH_FOR);
        let is_stale = locked(&self.history).as_ref().is_some_and(|history| history.replied < after);
        let is_heard = || catch_panic(|| tracing::event_enabled!(target: TARGET, tracing::Level::INFO));
        (is_stale && is_heard() == Some(true)).then_some(after)
    }

    /// When [`log_if_slow`](Self::log_if_slow) is next due.
    pub(crate) fn slow_at(&self) -> Instant {
        locked(&self.history).as_ref().map_or(Instant::FAR, |history| history.next_log)
    }

    /// Logs why the wait continues, each time its length has doubled.
    pub(crate) fn log_if_slow(&self, name: &Name) {
        let now = self.observer.clock.now();
        let (waited, mut why) = {
            let mut history = locked(&self.history);
            let Some(history) = history.as_mut().filter(|history| history.next_log <= now) else { return };
            let waited = now.since(history.started).max(self.slow_after).max(Duration::from_millis(1));
            history.next_log = history.started.plus(waited.saturating_mul(2));
            (now.since(history.started), history.reason(now))
        };
        if self.lacks_limit {
            why.push_str(NO_LIMIT_ADVICE);
        }
        let waited_ms = millis(waited);
        catch_panic(|| {
            tracing::info!(target: TARGET, lock = %name, waited_ms, why, "still waiting");
        });
    }

    /// Records a grant from the store.
    pub(crate) fn granted(&self, claim: &Claim, grant: &Grant, was_hand_off: bool) {
        catch_panic(|| {
            if let Some(keys) = self.keys.as_ref().filter(|_| was_hand_off) {
                let [by_store, _] = &keys.hand_offs;
                count(by_store);
            }
            tracing::debug!(
                target: TARGET, lock = %claim.name, claim = %claim.id, token = %grant.token,
                handed = was_hand_off, "acquired"
            );
        });
    }

    /// Records a hand-off within the process.
    pub(crate) fn passed(&self, name: &Name, token: FencingToken) {
        catch_panic(|| {
            if let Some(keys) = &self.keys {
                let [_, by_process] = &keys.hand_offs;
                count(by_process);
            }
            tracing::debug!(target: TARGET, lock = %name, %token, "passed on within the process");
        });
    }

    pub(crate) fn end_granted(&mut self, token: FencingToken) {
        self.outcome = ResultLabel::Granted;
        if let Some(traced) = &self.traced {
            catch_panic(|| {
                traced.span.record("token", token.get());
            });
        }
    }

    pub(crate) fn end_failed(&mut self, error: &Error) {
        self.outcome = match error.kind() {
            ErrorKind::Unavailable => ResultLabel::Unavailable,
            ErrorKind::Unknown => ResultLabel::Unknown,
            ErrorKind::Rejected | ErrorKind::Paused | ErrorKind::RunFailed => ResultLabel::Rejected,
            ErrorKind::Invalid => ResultLabel::Invalid,
            ErrorKind::Unsupported => ResultLabel::Unsupported,
            ErrorKind::Lost => ResultLabel::Lost,
            ErrorKind::Busy => ResultLabel::Busy,
            ErrorKind::QueueFull => ResultLabel::QueueFull,
            ErrorKind::Deadlock => ResultLabel::Deadlock,
        };
    }

    /// Records that the lock stayed busy, and returns the explanation.
    pub(crate) fn end_busy(&mut self, name: Option<&Name>, holder: Option<Box<Holder>>) -> BusyReport {
        if let (Some(name), Some(holder)) = (name, &holder) {
            self.observer.found_busy(name, holder);
        }
        let history = locked(&self.history).take();
        let Some(history) = history else {
            self.outcome = ResultLabel::Busy;
            return BusyReport { holder, ..BusyReport::default() };
        };
        self.outcome = ResultLabel::Timeout;
        let report = BusyReport::new(&history, holder, self.observer.clock.now());
        if let Some(name) = name {
            let _entered = self.traced.as_ref().map(|traced| traced.enter());
            let waited_ms = millis(report.waited);
            catch_panic(|| {
                tracing::info!(
                    target: TARGET, lock = %name, waited_ms, why = report.plain(), "gave up waiting"
                );
            });
        }
        *locked(&self.history) = Some(history);
        report
    }
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        let Some(started) = self.started else { return };
        let (waited, outcome) = (self.observer.clock.now().since(started), self.outcome as usize);
        if let Some(keys) = &self.keys {
            catch_panic(|| {
                count(&keys.acquisitions[outcome]);
                measure(&keys.wait[outcome], waited);
                if locked(&self.history).is_some() {
                    add(&keys.waiters, -1.0);
                }
            });
        }
        if let Some(traced) = self.traced.take() {
            // A panic here would lose a granted lock on its way to the caller, and a second one would abort.
            let Traced { span, outer } = *traced;
            catch_panic(|| {
                if let Ok(Some(history)) = self.history.get_mut() {
                    record_wait(&span, history);
                }
                span.record("outcome", RESULTS[outcome]);
                span.record("waited_ms", millis(waited));
            });
            catch_panic(|| drop(span));
            catch_panic(|| drop(outer));
        }
    }
}

/// Records the position and the holder. Call it only once, because some subscribers append every value of a field.
fn record_wait(span: &Span, history: &WaitHistory) {
    if let Some(ahead) = history.traced_position {
        span.record("position", ahead);
    }
    let Some(holder) = &history.traced_holder else { return };
    span.record("holder", tracing::field::display(holder));
    if let Some(token) = holder.token {
        span.record("holder_token", token.get());
    }
    if let Some(claim) = holder.id {
        span.record("holder_claim", tracing::field::display(claim));
    }
}
