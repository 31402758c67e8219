//! Metrics and the span of one hold, from the grant until it is released, passed on or dropped.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tracing::Span;
use tracing::field::{Empty, display};

use super::attempt::{Attempt, Traced};
use super::catalog::TARGET;
use super::evidence::Evidence;
use super::keys::{Keys, add, count, measure};
use super::observer::{Observer, millis};
use super::throttle::warn_throttled;
use crate::clock::task::catch_panic;
use crate::clock::{Clock, Instant};
use crate::store::lease::{Loss, Margin};
use crate::types::{ClaimId, Error, FencingToken, Held, Name, Renewal};

/// Where the events of a hold are reported. Shared with its `HeldLock`.
#[derive(Debug)]
pub(crate) struct HoldTelemetry {
    /// The metric keys that the acquisition chose.
    pub(crate) keys: Option<Arc<Keys>>,
    pub(crate) span: Option<Arc<Span>>,
    /// Whether the gauge of held locks includes this hold.
    is_held: AtomicBool,
}

impl HoldTelemetry {
    /// Removes the hold from the gauge of held locks. Idempotent.
    pub(crate) fn mark_ended(&self) {
        if let Some(keys) = self.keys.as_ref().filter(|_| self.is_held.swap(false, Ordering::Relaxed)) {
            add(&keys.held, -1.0);
        }
    }
}

impl Drop for HoldTelemetry {
    fn drop(&mut self) {
        // Closing the span calls the subscriber, possibly on the keeper's thread.
        catch_panic(|| drop(self.span.take()));
    }
}

/// Measures a hold, and reports its end when dropped.
#[derive(Debug)]
pub(crate) struct HoldTracker {
    telemetry: Arc<HoldTelemetry>,
    /// The start time and its clock, if a recorder or subscriber is installed.
    since: Option<(Instant, Clock)>,
    outcome: &'static str,
    registered: Option<RegisteredSpan>,
}

/// A hold's span, registered so that local waiters can link to it.
#[derive(Debug)]
struct RegisteredSpan {
    span: Arc<Span>,
    observer: Arc<Observer>,
    claim: ClaimId,
}

impl HoldTracker {
    /// Starts measuring the hold that `attempt` acquired. `shown` returns the claim ID that others see.
    pub(crate) fn begin(
        attempt: &Attempt<'_>,
        name: &Name,
        token: FencingToken,
        shown: impl FnOnce() -> ClaimId,
    ) -> Self {
        let keys = attempt.keys.clone();
        if let Some(keys) = &keys {
            catch_panic(|| add(&keys.held, 1.0));
        }
        let traced = attempt.traced.as_deref();
        let registered =
            traced.and_then(|traced| catch_panic(|| register_span(attempt, traced, name, token, shown())));
        let clock = &attempt.observer.clock;
        let since = (keys.is_some() || registered.is_some()).then(|| (clock.now(), clock.clone()));
        let span = registered.as_ref().map(|registered| registered.span.clone());
        let telemetry = Arc::new(HoldTelemetry { is_held: AtomicBool::new(keys.is_some()), keys, span });
        Self { telemetry, since, outcome: "dropped", registered }
    }

    pub(crate) fn telemetry(&self) -> &Arc<HoldTelemetry> {
        &self.telemetry
    }

    pub(crate) fn set_outcome(&mut self, outcome: &'static str) {
        self.outcome = outcome;
    }
}

fn register_span(
    attempt: &Attempt<'_>,
    traced: &Traced,
    name: &Name,
    token: FencingToken,
    claim: ClaimId,
) -> RegisteredSpan {
    // A sibling of the acquisition's span, not a child, because that one ends now.
    let span = tracing::info_span!(
        target: TARGET,
        parent: &traced.outer,
        "leasehold.hold",
        store = %attempt.observer.location,
        lock = %name,
        claim = %claim,
        token = token.get(),
        outcome = Empty,
        held_ms = Empty,
    );
    catch_panic(|| {
        span.follows_from(&traced.span);
    });
    let span = Arc::new(span);
    attempt.observer.begin_hold(claim, span.clone());
    RegisteredSpan { span, observer: attempt.observer.clone(), claim }
}

impl Drop for HoldTracker {
    fn drop(&mut self) {
        let Some((since, clock)) = &self.since else { return };
        let held = clock.now().since(*since);
        if let Some(keys) = &self.telemetry.keys {
            catch_panic(|| {
                self.telemetry.mark_ended();
                measure(&keys.hold, held);
            });
        }
        if let Some(RegisteredSpan { span, observer, claim }) = self.registered.take() {
            observer.end_hold(claim, &span);
            catch_panic(|| {
                span.record("outcome", self.outcome);
                span.record("held_ms", millis(held));
            });
            catch_panic(|| drop(span));
        }
    }
}

/// Reports the renewals and the loss of a hold. Do not use it with a mutex locked: a subscriber may use the
/// guard.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HoldReporter<'a> {
    pub(crate) observer: &'a Observer,
    pub(crate) keys: Option<&'a Keys>,
    pub(crate) span: &'a tracing::Span,
    pub(crate) name: &'a Name,
    pub(crate) token: FencingToken,
}

impl HoldReporter<'_> {
    /// Reports a renewal that finished with `margin` of the lease left.
    pub(crate) fn renewal(self, answer: Result<&Renewal, &Error>, margin: Margin) {
        let Self { observer, keys, span, name, token } = self;
        let index = match answer {
            Ok(Renewal::Renewed(_)) => 0,
            Ok(Renewal::Lost) => 1,
            Err(_) => 2,
        };
        observer.with_keys(keys, |keys| {
            count(&keys.renewals[index]);
            if index == 0 && !margin.is_capped {
                measure(&keys.margin, margin.left);
            }
        });
        let margin_ms = millis(margin.left);
        match answer {
            Err(error) => {
                warn_throttled!(
                    observer.failed_renewals, parent: span, lock = %name, %token, margin_ms, %error,
                    "renewal failed, trying again"
                );
            }
            Ok(Renewal::Renewed(_)) if margin.is_late() => {
                warn_throttled!(
                    observer.late_renewals, parent: span, lock = %name, %token, margin_ms,
                    ttl_ms = millis(margin.granted), "renewed late"
                );
            }
            Ok(_) => {}
        }
    }

    pub(crate) fn loss(self, held: &Held, loss: Loss, evidence: Option<&Evidence>) {
        let Self { observer, keys, span, name, token } = self;
        let index = match loss {
            Loss::Expired => 0,
            Loss::Removed => 1,
            Loss::MaxHold => 2,
            Loss::CutOff => 3,
        };
        observer.with_keys(keys, |keys| count(&keys.lost[index]));
        // Fields are evaluated only if the event is logged. `tracing::enabled!` would overlook the crate `log`.
        let is_logged = Cell::new(false);
        let evidence = || {
            is_logged.set(true);
            evidence.map(display)
        };
        tracing::warn!(target: TARGET, parent: span, lock = %name, %token, %loss, evidence = evidence(), "lock lost");
        if let Some(removals) =
            observer.removals.as_ref().filter(|_| loss == Loss::Removed && is_logged.get())
        {
            removals.explain(held, &observer.clock);
        }
    }

    pub(crate) fn reclaim(self) {
        let Self { observer, keys, span, name, token } = self;
        observer.with_keys(keys, |keys| count(&keys.reclaims));
        tracing::info!(target: TARGET, parent: span, lock = %name, %token, "lock reclaimed");
    }
}

impl Observer {
    /// Reports a loss that the release of a dropped guard has discovered. The hold's span has ended by then.
    pub(crate) fn lost_before_release(&self, held: &Held, keys: Option<&Keys>) {
        let Some(token) = held.token else { return };
        let reporter = HoldReporter { observer: self, keys, span: &Span::none(), name: &held.name, token };
        catch_panic(|| reporter.loss(held, Loss::Removed, None));
    }
}
