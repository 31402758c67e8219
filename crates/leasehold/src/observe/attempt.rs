//! Metrics, the span and the events of one acquisition.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tracing::Span;
use tracing::field::Empty;
use tracing::span::Entered;

use super::keys::lock;
use super::{End, Keys, Observer, RESULTS, TARGET, add, count, is_listening, measure, millis};
use crate::clock::task::catch_panic;
use crate::clock::{Clock, Instant};
use crate::store::Store;
use crate::types::{Claim, Error, ErrorKind, FencingToken, Grant, Holder, LockView, Name, Query};

/// How long a waiter that gave up spends looking up the holder.
const LAST_LOOK: Duration = Duration::from_millis(250);
/// A lease is reported as not renewed after this time: a little more than the default renewal interval.
const UNRENEWED: Duration = Duration::from_secs(4);
/// Two readings of a lease's expiry count as equal within this tolerance.
const SAME_END: Duration = Duration::from_millis(100);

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
        let keys = is_listening().then(|| self.keys(name));
        let started = (keys.is_some() || traced.is_some()).then(|| self.clock.now());
        Attempt {
            observer: self,
            keys,
            started,
            traced,
            slow_after,
            story: Mutex::new(None),
            end: End::Cancelled,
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
    story: Mutex<Option<Box<Story>>>,
    end: End,
}

#[derive(Debug)]
pub(super) struct Traced {
    pub(super) span: Span,
    /// The caller's span.
    pub(super) outer: Span,
}

impl Traced {
    fn enter(&self) -> Within<'_> {
        Within(Some(self.span.enter()))
    }
}

/// An entered span that catches a subscriber's panic on exit. That panic would cost the caller a granted
/// lock, or abort the process if it is already unwinding.
struct Within<'a>(Option<Entered<'a>>);

impl Drop for Within<'_> {
    fn drop(&mut self) {
        catch_panic(|| drop(self.0.take()));
    }
}

/// What a waiter has observed so far.
#[derive(Debug)]
struct Story {
    started: Instant,
    holder: Option<Seen>,
    /// How often the lock changed hands.
    changes: u32,
    place: Option<u64>,
    outage: Option<Instant>,
    longest_outage: Duration,
    next_tell: Instant,
}

#[derive(Debug)]
struct Seen {
    holder: Holder,
    /// When the current value of `end` was first seen.
    steady_since: Instant,
    end: Option<Instant>,
    last: Instant,
}

impl Story {
    /// Returns whether the holder is a new one.
    fn see(&mut self, holder: Option<&Holder>, now: Instant) -> bool {
        let Some(holder) = holder else { return false };
        let end = holder.remaining.map(|left| now.plus(left));
        match &mut self.holder {
            Some(seen) if seen.holder.id == holder.id && seen.holder.token == holder.token => {
                let is_same = match (seen.end, end) {
                    (Some(before), Some(end)) => end <= before.plus(SAME_END),
                    _ => false,
                };
                if !is_same {
                    (seen.steady_since, seen.end) = (now, end);
                }
                seen.last = now;
                seen.holder = holder.clone();
                false
            }
            seen => {
                self.changes += u32::from(seen.is_some());
                *seen = Some(Seen { holder: holder.clone(), steady_since: now, end, last: now });
                true
            }
        }
    }

    fn text(&self, now: Instant) -> String {
        let mut parts = vec![format!("waited {:.1?}", now.since(self.started))];
        parts.extend(self.place.map(|ahead| match ahead {
            0 => "next in line".to_owned(),
            ahead => format!("{ahead} ahead in line"),
        }));
        match self.changes {
            0 => {}
            1 => parts.push("it changed hands once meanwhile".to_owned()),
            times => parts.push(format!("it changed hands {times} times meanwhile")),
        }
        let steady = |seen: &Seen| seen.end.map(|_| seen.last.since(seen.steady_since));
        let unrenewed = self.holder.as_ref().and_then(steady).filter(|span| *span >= UNRENEWED);
        parts.extend(unrenewed.map(|span| format!("not renewed for {span:.1?}")));
        let outage =
            self.outage.map_or(self.longest_outage, |since| self.longest_outage.max(now.since(since)));
        if !outage.is_zero() {
            parts.push(format!("the store did not answer for {outage:.1?}"));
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
            let _within = self.traced.as_ref().map(|traced| traced.enter());
            work.as_mut().poll(context)
        })
    }

    /// Records a wait, with the holder and the number of waiters ahead if known.
    pub(crate) fn waits(&self, holder: Option<&Holder>, ahead: Option<u64>) {
        let now = self.observer.clock.now();
        let mut story = lock(&self.story);
        let is_first = story.is_none();
        let told = story.get_or_insert_with(|| {
            let started = self.started.unwrap_or(now);
            Box::new(Story {
                started,
                holder: None,
                changes: 0,
                place: None,
                outage: None,
                longest_outage: Duration::ZERO,
                next_tell: started.plus(self.slow_after),
            })
        });
        if let Some(since) = told.outage.take() {
            told.longest_outage = told.longest_outage.max(now.since(since));
        }
        told.place = ahead.or(told.place);
        let is_new = told.see(holder, now);
        drop(story);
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
        if let Some(story) = &mut *lock(&self.story) {
            story.outage.get_or_insert_with(|| self.observer.clock.now());
        }
    }

    /// When [`tell_if_slow`](Self::tell_if_slow) is next due.
    pub(crate) fn slow_at(&self) -> Instant {
        lock(&self.story).as_ref().map_or(Instant::FAR, |story| story.next_tell)
    }

    /// Logs why the wait continues, each time its length has doubled.
    pub(crate) fn tell_if_slow(&self, name: &Name) {
        let now = self.observer.clock.now();
        let why = {
            let mut story = lock(&self.story);
            let Some(story) = story.as_mut().filter(|story| story.next_tell <= now) else { return };
            let waited = now.since(story.started).max(self.slow_after).max(Duration::from_millis(1));
            story.next_tell = story.started.plus(waited.saturating_mul(2));
            GaveUp::of(story, None, now)
        };
        let waited_ms = millis(why.waited);
        catch_panic(|| {
            tracing::info!(target: TARGET, lock = %name, waited_ms, why = why.plain(), "still waiting");
        });
    }

    /// Records a grant from the store.
    pub(crate) fn granted(&self, claim: &Claim, grant: &Grant, was_handed: bool) {
        catch_panic(|| {
            if let Some(keys) = self.keys.as_ref().filter(|_| was_handed) {
                count(&keys.hand_offs[0]);
            }
            tracing::debug!(target: TARGET, lock = %claim.name, claim = %claim.id, token = %grant.token, handed = was_handed, "acquired");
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
        self.end = End::Granted;
        if let Some(traced) = &self.traced {
            catch_panic(|| {
                traced.span.record("token", token.get());
            });
        }
    }

    pub(crate) fn end_failed(&mut self, error: &Error) {
        self.end = match error.kind() {
            ErrorKind::Unavailable => End::Unavailable,
            ErrorKind::Unknown => End::Unknown,
            ErrorKind::Rejected => End::Rejected,
            ErrorKind::Invalid => End::Invalid,
            ErrorKind::Unsupported => End::Unsupported,
            ErrorKind::Lost => End::Lost,
            ErrorKind::Busy => End::Busy,
            ErrorKind::QueueFull => End::QueueFull,
            ErrorKind::Deadlock => End::Deadlock,
        };
    }

    /// Records that the lock stayed busy, and returns the explanation.
    pub(crate) fn end_busy(&mut self, name: Option<&Name>, holder: Option<Holder>) -> GaveUp {
        let story = lock(&self.story).take();
        let Some(story) = story else {
            self.end = End::Busy;
            return GaveUp { holder, ..GaveUp::default() };
        };
        self.end = End::Timeout;
        let gave_up = GaveUp::of(&story, holder, self.observer.clock.now());
        if let Some(name) = name {
            let _within = self.traced.as_ref().map(|traced| traced.enter());
            let waited_ms = millis(gave_up.waited);
            catch_panic(|| {
                tracing::info!(target: TARGET, lock = %name, waited_ms, why = gave_up.plain(), "gave up waiting");
            });
        }
        *lock(&self.story) = Some(story);
        gave_up
    }
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        let Some(started) = self.started else { return };
        let (waited, end) = (self.observer.clock.now().since(started), self.end as usize);
        if let Some(keys) = &self.keys {
            catch_panic(|| {
                count(&keys.acquisitions[end]);
                measure(&keys.wait[end], waited);
                if lock(&self.story).is_some() {
                    add(&keys.waiters, -1.0);
                }
            });
        }
        if let Some(traced) = self.traced.take() {
            // A panic here would lose a granted lock on its way to the caller, and a second one would abort.
            let Traced { span, outer } = *traced;
            catch_panic(|| {
                span.record("outcome", RESULTS[end]);
                span.record("waited_ms", millis(waited));
            });
            catch_panic(|| drop(span));
            catch_panic(|| drop(outer));
        }
    }
}

/// Why an acquisition did not get the lock: the holder, and a summary of the wait if there was one.
#[derive(Clone, Debug, Default)]
pub(crate) struct GaveUp {
    pub(crate) holder: Option<Holder>,
    waited: Duration,
    story: Option<String>,
}

impl GaveUp {
    /// `holder` defaults to the last one seen.
    fn of(story: &Story, holder: Option<Holder>, now: Instant) -> Self {
        let seen = || story.holder.as_ref().map(|seen| seen.holder.clone());
        Self { holder: holder.or_else(seen), waited: now.since(story.started), story: Some(story.text(now)) }
    }

    fn plain(&self) -> String {
        let text = self.to_string();
        text.trim_start_matches([':', ';', ' ']).to_owned()
    }

    /// The explanation as text. After a wait it reads the lock's current state, in one round trip of at most
    /// 250 ms, and falls back on what is known if that fails.
    pub(crate) async fn explained(self, clock: &Clock, store: &dyn Store, name: &Name) -> String {
        if self.story.is_none() {
            return self.to_string();
        }
        let query = Query::One(name.clone());
        let look = clock.timeout_at(clock.now().plus(LAST_LOOK), store.inspect(&query)).await;
        let view = look.and_then(Result::ok).and_then(|page| page.items.into_iter().next());
        view.map_or_else(|| self.to_string(), |view| self.with(&view, clock.look().wall))
    }

    /// `wall` is the current wall-clock time.
    fn with(&self, view: &LockView, wall: Duration) -> String {
        let mut parts = vec![match &view.holder {
            Some(holder) => format!(": held by {holder}"),
            None => ": nobody holds it by now".to_owned(),
        }];
        if let Some(since) = view.holder.as_ref().and_then(|holder| holder.since_unix_micros) {
            let wall = view.now_unix_micros.map_or(wall, Duration::from_micros);
            let held = wall.saturating_sub(Duration::from_micros(since));
            parts.push(format!("held for about {held:.1?}"));
        }
        if view.waiters > 0 {
            parts.push(format!("{} wait in line", view.waiters));
        }
        parts.extend(self.story.clone());
        parts.join("; ")
    }
}

/// Formats as a suffix for an error message.
impl fmt::Display for GaveUp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(holder) = &self.holder {
            write!(f, ": held by {holder}")?;
        }
        if let Some(story) = &self.story {
            write!(f, "; {story}")?;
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
        let mut story = Story {
            started: at(0),
            holder: None,
            changes: 0,
            place: None,
            outage: None,
            longest_outage: Duration::ZERO,
            next_tell: Instant::FAR,
        };
        assert_eq!(story.text(at(1)), "waited 1.0s");
        assert!(story.see(Some(&holder(1, 30)), at(0)));
        assert!(!story.see(Some(&holder(1, 27)), at(3)), "the same");
        assert_eq!(story.text(at(3)), "waited 3.0s");
        story.see(Some(&holder(1, 22)), at(8));
        assert_eq!(story.text(at(8)), "waited 8.0s; not renewed for 8.0s");
        story.see(Some(&holder(1, 30)), at(9));
        story.place = Some(2);
        assert_eq!(story.text(at(9)), "waited 9.0s; 2 ahead in line", "renewed");
        assert!(story.see(Some(&holder(2, 30)), at(10)));
        (story.place, story.outage) = (Some(0), Some(at(10)));
        assert_eq!(
            story.text(at(12)),
            "waited 12.0s; next in line; it changed hands once meanwhile; the store did not answer for 2.0s"
        );
    }

    #[test]
    fn explanation_formats_as_a_message_suffix() {
        let mut gave_up = GaveUp::default();
        assert_eq!(gave_up.to_string(), "");
        gave_up.story = Some("waited 1.0s".into());
        assert_eq!(
            (gave_up.to_string().as_str(), gave_up.plain().as_str()),
            ("; waited 1.0s", "waited 1.0s")
        );
        gave_up.holder = Some(holder(7, 3));
        assert_eq!(gave_up.to_string(), ": held by another claim, token 7, 3000 ms left; waited 1.0s");
        let mut view = LockView::free(Name::new("a").unwrap());
        let wall = Duration::from_secs(100);
        assert_eq!(gave_up.with(&view, wall), ": nobody holds it by now; waited 1.0s");
        let since_unix_micros = Some(95_000_000);
        (view.holder, view.waiters) = (Some(Holder { since_unix_micros, ..holder(8, 3) }), 2);
        assert_eq!(
            gave_up.with(&view, wall),
            ": held by another claim, token 8, 3000 ms left; held for about 5.0s; 2 wait in line; waited 1.0s"
        );
    }
}
