//! Metrics, the span and the events of one acquisition.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tracing::Span;
use tracing::field::Empty;
use tracing::span::Entered;

use super::keys::locked;
use super::{Keys, Observer, Outcome, RESULTS, TARGET, add, count, has_recorder, measure, millis};
use crate::clock::task::catch_panic;
use crate::clock::{Clock, Instant};
use crate::store::Store;
use crate::types::{Claim, Error, ErrorKind, FencingToken, Grant, Holder, LockView, Name, Query};

/// How long a waiter that gave up spends looking up the holder.
const INSPECT_TIMEOUT: Duration = Duration::from_millis(250);
/// A lease is reported as not renewed after this time: a little more than the default renewal interval.
const UNRENEWED_AFTER: Duration = Duration::from_secs(4);
/// Two readings of a lease's expiry count as equal within this tolerance.
const EXPIRY_TOLERANCE: Duration = Duration::from_millis(100);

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
            history: Mutex::new(None),
            outcome: Outcome::Cancelled,
        }
    }
}

/// An acquisition in progress, which reports its result when dropped. Without a recorder or subscriber it
/// does no work until it has to wait.
#[derive(Debug)]
pub(crate) struct Attempt<'a> {
    pub(super) observer: &'a Arc<Observer>,
    /// Set if a recorder is installed.
    pub(super) keys: Option<Arc<Keys>>,
    /// Set if a recorder or subscriber is installed.
    started: Option<Instant>,
    pub(super) traced: Option<Box<Traced>>,
    slow_after: Duration,
    /// Set once the acquisition waits.
    history: Mutex<Option<Box<WaitHistory>>>,
    outcome: Outcome,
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

/// What a waiter has observed so far.
#[derive(Debug)]
struct WaitHistory {
    started: Instant,
    holder: Option<SeenHolder>,
    /// How often the lock changed hands.
    changes: u32,
    position: Option<u64>,
    outage: Option<Instant>,
    longest_outage: Duration,
    next_log: Instant,
}

#[derive(Debug)]
struct SeenHolder {
    holder: Holder,
    /// When the current value of `expiry` was first seen.
    steady_since: Instant,
    expiry: Option<Instant>,
    last: Instant,
}

impl WaitHistory {
    fn new(started: Instant, slow_after: Duration) -> Self {
        Self {
            started,
            holder: None,
            changes: 0,
            position: None,
            outage: None,
            longest_outage: Duration::ZERO,
            next_log: started.plus(slow_after),
        }
    }

    /// Records a reply from the store, which ends any outage. Returns whether the holder is a new one.
    fn record_reply(&mut self, holder: Option<&Holder>, ahead: Option<u64>, now: Instant) -> bool {
        if let Some(since) = self.outage.take() {
            self.longest_outage = self.longest_outage.max(now.since(since));
        }
        self.position = ahead.or(self.position);
        self.observe(holder, now)
    }

    fn observe(&mut self, holder: Option<&Holder>, now: Instant) -> bool {
        let Some(holder) = holder else { return false };
        let expiry = holder.remaining.map(|left| now.plus(left));
        match &mut self.holder {
            Some(seen) if seen.holder.id == holder.id && seen.holder.token == holder.token => {
                let is_same = match (seen.expiry, expiry) {
                    (Some(before), Some(expiry)) => expiry <= before.plus(EXPIRY_TOLERANCE),
                    _ => false,
                };
                if !is_same {
                    (seen.steady_since, seen.expiry) = (now, expiry);
                }
                seen.last = now;
                seen.holder = holder.clone();
                false
            }
            seen => {
                self.changes += u32::from(seen.is_some());
                *seen = Some(SeenHolder { holder: holder.clone(), steady_since: now, expiry, last: now });
                true
            }
        }
    }

    fn summary(&self, now: Instant) -> String {
        let mut parts = vec![format!("waited {:.1?}", now.since(self.started))];
        parts.extend(self.position.map(|ahead| match ahead {
            0 => "first in the queue".to_owned(),
            ahead => format!("{ahead} ahead in the queue"),
        }));
        match self.changes {
            0 => {}
            1 => parts.push("the holder changed once".to_owned()),
            times => parts.push(format!("the holder changed {times} times")),
        }
        let steady = |seen: &SeenHolder| seen.expiry.map(|_| seen.last.since(seen.steady_since));
        let unrenewed = self.holder.as_ref().and_then(steady).filter(|span| *span >= UNRENEWED_AFTER);
        parts.extend(unrenewed.map(|span| format!("not renewed for {span:.1?}")));
        let outage =
            self.outage.map_or(self.longest_outage, |since| self.longest_outage.max(now.since(since)));
        if !outage.is_zero() {
            parts.push(format!("the store did not reply for {outage:.1?}"));
        }
        parts.join("; ")
    }
}

impl Attempt<'_> {
    /// Whether there is neither a recorder nor a subscriber.
    pub(crate) fn is_silent(&self) -> bool {
        self.started.is_none()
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
        let now = self.observer.clock.now();
        let mut history = locked(&self.history);
        let is_first = history.is_none();
        let start = || Box::new(WaitHistory::new(self.started.unwrap_or(now), self.slow_after));
        let is_new = history.get_or_insert_with(start).record_reply(holder, ahead, now);
        drop(history);
        if let Some(keys) = self.keys.as_ref().filter(|_| is_first) {
            add(&keys.waiters, 1.0);
        }
        let Some(traced) = &self.traced else { return };
        catch_panic(|| {
            if let Some(ahead) = ahead {
                traced.span.record("position", ahead);
            }
            if let Some(holder) = holder.filter(|_| is_new) {
                self.link(&traced.span, holder);
            }
        });
    }

    /// Records the holder in `span`, and links to the holder's span if it is local.
    fn link(&self, span: &Span, holder: &Holder) {
        span.record("holder", tracing::field::display(holder));
        if let Some(token) = holder.token {
            span.record("holder_token", token.get());
        }
        if let Some(claim) = holder.id {
            span.record("holder_claim", tracing::field::display(claim));
            if let Some(hold) = self.observer.hold(claim) {
                span.follows_from(&*hold);
            }
        }
    }

    /// Links to the local hold that passed the lock on.
    pub(crate) fn follows(&self, hold: Option<&Span>) {
        if let Some((traced, hold)) = self.traced.as_ref().zip(hold) {
            catch_panic(|| {
                traced.span.follows_from(hold);
            });
        }
    }

    /// Records that the store is not replying.
    pub(crate) fn unanswered(&self) {
        if let Some(history) = &mut *locked(&self.history) {
            history.outage.get_or_insert_with(|| self.observer.clock.now());
        }
    }

    /// When [`log_if_slow`](Self::log_if_slow) is next due.
    pub(crate) fn slow_at(&self) -> Instant {
        locked(&self.history).as_ref().map_or(Instant::FAR, |history| history.next_log)
    }

    /// Logs why the wait continues, each time its length has doubled.
    pub(crate) fn log_if_slow(&self, name: &Name) {
        let now = self.observer.clock.now();
        let why = {
            let mut history = locked(&self.history);
            let Some(history) = history.as_mut().filter(|history| history.next_log <= now) else { return };
            let waited = now.since(history.started).max(self.slow_after).max(Duration::from_millis(1));
            history.next_log = history.started.plus(waited.saturating_mul(2));
            BusyReport::new(history, None, now)
        };
        let waited_ms = millis(why.waited);
        catch_panic(|| {
            tracing::info!(target: TARGET, lock = %name, waited_ms, why = why.plain(), "still waiting");
        });
    }

    /// Records a grant from the store.
    pub(crate) fn granted(&self, claim: &Claim, grant: &Grant, was_hand_off: bool) {
        catch_panic(|| {
            if let Some(keys) = self.keys.as_ref().filter(|_| was_hand_off) {
                count(&keys.hand_offs[0]);
            }
            tracing::debug!(target: TARGET, lock = %claim.name, claim = %claim.id, token = %grant.token, handed = was_hand_off, "acquired");
        });
    }

    /// Records a hand-off within the process.
    pub(crate) fn passed(&self, name: &Name, token: FencingToken) {
        catch_panic(|| {
            if let Some(keys) = &self.keys {
                count(&keys.hand_offs[1]);
            }
            tracing::debug!(target: TARGET, lock = %name, %token, "passed on within the process");
        });
    }

    pub(crate) fn end_granted(&mut self, token: FencingToken) {
        self.outcome = Outcome::Granted;
        if let Some(traced) = &self.traced {
            catch_panic(|| {
                traced.span.record("token", token.get());
            });
        }
    }

    pub(crate) fn end_failed(&mut self, error: &Error) {
        self.outcome = match error.kind() {
            ErrorKind::Unavailable => Outcome::Unavailable,
            ErrorKind::Unknown => Outcome::Unknown,
            ErrorKind::Rejected => Outcome::Rejected,
            ErrorKind::Invalid => Outcome::Invalid,
            ErrorKind::Unsupported => Outcome::Unsupported,
            ErrorKind::Lost => Outcome::Lost,
            ErrorKind::Busy => Outcome::Busy,
            ErrorKind::QueueFull => Outcome::QueueFull,
            ErrorKind::Deadlock => Outcome::Deadlock,
        };
    }

    /// Records that the lock stayed busy, and returns the explanation.
    pub(crate) fn end_busy(&mut self, name: Option<&Name>, holder: Option<Holder>) -> BusyReport {
        let history = locked(&self.history).take();
        let Some(history) = history else {
            self.outcome = Outcome::Busy;
            return BusyReport { holder, ..BusyReport::default() };
        };
        self.outcome = Outcome::Timeout;
        let report = BusyReport::new(&history, holder, self.observer.clock.now());
        if let Some(name) = name {
            let _entered = self.traced.as_ref().map(|traced| traced.enter());
            let waited_ms = millis(report.waited);
            catch_panic(|| {
                tracing::info!(target: TARGET, lock = %name, waited_ms, why = report.plain(), "gave up waiting");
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
                span.record("outcome", RESULTS[outcome]);
                span.record("waited_ms", millis(waited));
            });
            catch_panic(|| drop(span));
            catch_panic(|| drop(outer));
        }
    }
}

/// Why an acquisition did not get the lock: the holder, and a summary of the wait if there was one.
#[derive(Clone, Debug, Default)]
pub(crate) struct BusyReport {
    pub(crate) holder: Option<Holder>,
    waited: Duration,
    summary: Option<String>,
}

impl BusyReport {
    /// `holder` defaults to the last one seen.
    fn new(history: &WaitHistory, holder: Option<Holder>, now: Instant) -> Self {
        let seen = || history.holder.as_ref().map(|seen| seen.holder.clone());
        Self {
            holder: holder.or_else(seen),
            waited: now.since(history.started),
            summary: Some(history.summary(now)),
        }
    }

    fn plain(&self) -> String {
        let text = self.to_string();
        text.trim_start_matches([':', ';', ' ']).to_owned()
    }

    /// The explanation as text. After a wait it reads the lock's current state, in one round trip of at most
    /// 250 ms, and falls back on what is known if that fails.
    pub(crate) async fn explain(self, clock: &Clock, store: &dyn Store, name: &Name) -> String {
        if self.summary.is_none() {
            return self.to_string();
        }
        let query = Query::One(name.clone());
        let page = clock.timeout_at(clock.now().plus(INSPECT_TIMEOUT), store.inspect(&query)).await;
        let view = page.and_then(Result::ok).and_then(|page| page.items.into_iter().next());
        view.map_or_else(|| self.to_string(), |view| self.with_view(&view, clock.look().wall))
    }

    /// `wall` is the current wall-clock time.
    fn with_view(&self, view: &LockView, wall: Duration) -> String {
        let mut parts = vec![match &view.holder {
            Some(holder) => format!(": held by {holder}"),
            None => ": it is free now".to_owned(),
        }];
        if let Some(since) = view.holder.as_ref().and_then(|holder| holder.since_unix_micros) {
            let wall = view.now_unix_micros.map_or(wall, Duration::from_micros);
            let held = wall.saturating_sub(Duration::from_micros(since));
            parts.push(format!("held for about {held:.1?}"));
        }
        if view.waiters > 0 {
            parts.push(format!("{} waiting", view.waiters));
        }
        parts.extend(self.summary.clone());
        parts.join("; ")
    }
}

/// Formats as a suffix for an error message.
impl fmt::Display for BusyReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(holder) = &self.holder {
            write!(f, ": held by {holder}")?;
        }
        if let Some(summary) = &self.summary {
            write!(f, "; {summary}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::ClaimId;

    fn at(seconds: u64) -> Instant {
        Instant::since_boot(Duration::from_secs(1000 + seconds))
    }

    fn holder(id: u8, left: u64) -> Holder {
        Holder {
            id: Some(ClaimId::from_bytes([id; 16])),
            token: Some(FencingToken::new(u64::from(id))),
            remaining: Some(Duration::from_secs(left)),
            since_unix_micros: None,
            record: None,
            foreign: None,
        }
    }

    #[test]
    fn summary_covers_position_hand_offs_renewals_and_outages() {
        let mut history = WaitHistory::new(at(0), Duration::MAX);
        assert_eq!(history.summary(at(1)), "waited 1.0s");
        assert!(history.observe(Some(&holder(1, 30)), at(0)));
        assert!(!history.observe(Some(&holder(1, 27)), at(3)), "the same");
        assert_eq!(history.summary(at(3)), "waited 3.0s");
        history.observe(Some(&holder(1, 22)), at(8));
        assert_eq!(history.summary(at(8)), "waited 8.0s; not renewed for 8.0s");
        history.observe(Some(&holder(1, 30)), at(9));
        history.position = Some(2);
        assert_eq!(history.summary(at(9)), "waited 9.0s; 2 ahead in the queue", "renewed");
        assert!(history.observe(Some(&holder(2, 30)), at(10)));
        (history.position, history.outage) = (Some(0), Some(at(10)));
        assert_eq!(
            history.summary(at(12)),
            "waited 12.0s; first in the queue; the holder changed once; the store did not reply for 2.0s"
        );
    }

    #[test]
    fn explanation_formats_as_a_message_suffix() {
        let mut report = BusyReport::default();
        assert_eq!(report.to_string(), "");
        report.summary = Some("waited 1.0s".into());
        assert_eq!((report.to_string().as_str(), report.plain().as_str()), ("; waited 1.0s", "waited 1.0s"));
        report.holder = Some(holder(7, 3));
        assert_eq!(report.to_string(), ": held by another claim, token 7, 3000 ms left; waited 1.0s");
        let mut view = LockView::free(Name::new("a").unwrap());
        let wall = Duration::from_secs(100);
        assert_eq!(report.with_view(&view, wall), ": it is free now; waited 1.0s");
        let since_unix_micros = Some(95_000_000);
        (view.holder, view.waiters) = (Some(Holder { since_unix_micros, ..holder(8, 3) }), 2);
        assert_eq!(
            report.with_view(&view, wall),
            ": held by another claim, token 8, 3000 ms left; held for about 5.0s; 2 waiting; waited 1.0s"
        );
    }
}
