//! Metrics and the span of one hold, from the grant until it is released, passed on or dropped.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tracing::Span;
use tracing::field::Empty;

use super::attempt::Traced;
use super::{Attempt, Keys, Observer, TARGET, add, measure, millis};
use crate::clock::task::catch_panic;
use crate::clock::{Clock, Instant};
use crate::types::{ClaimId, FencingToken, Name};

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
