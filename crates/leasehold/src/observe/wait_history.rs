//! Explains a long or failed wait: who held the lock, the waiter's position, and outages.

use std::fmt;
use std::time::Duration;

use crate::clock::Instant;
use crate::types::{ClaimId, Error, ErrorKind, Holder, LockView, Record};

/// A lease is reported as not renewed after this time: a little more than the default renewal interval.
const UNRENEWED_AFTER: Duration = Duration::from_secs(4);
/// Two readings of a lease's expiry count as equal within this tolerance.
const EXPIRY_TOLERANCE: Duration = Duration::from_millis(100);
/// The usual cause is a task that locks a mutex which it already holds.
const OWN_HOLD: &str = "the holder is this process";

/// What a waiter has observed so far.
#[derive(Debug)]
pub(super) struct WaitHistory {
    pub(super) started: Instant,
    holder: Option<SeenHolder>,
    /// How often the lock changed hands.
    changes: u32,
    position: Option<u64>,
    most_ahead: u64,
    /// Whether the waiter has no claim of its own, because the lock is overloaded.
    pub(super) is_held_back: bool,
    /// When the store last replied.
    pub(super) replied: Instant,
    /// When the current outage began, and its latest error.
    outage: Option<(Instant, Error)>,
    longest_outage: Duration,
    pub(super) next_log: Instant,
    /// The last position and holder that a reply has named, if the wait has a span.
    pub(super) traced_position: Option<u64>,
    pub(super) traced_holder: Option<Holder>,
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
    pub(super) fn new(started: Instant, slow_after: Duration) -> Self {
        Self {
            started,
            holder: None,
            changes: 0,
            position: None,
            most_ahead: 0,
            is_held_back: false,
            replied: started,
            outage: None,
            longest_outage: Duration::ZERO,
            next_log: started.plus(slow_after),
            traced_position: None,
            traced_holder: None,
        }
    }

    /// Records a reply from the store, which ends any outage. Returns whether the holder is a new one.
    pub(super) fn record_reply(&mut self, holder: Option<&Holder>, ahead: Option<u64>, now: Instant) -> bool {
        self.replied = now;
        if let Some((since, _)) = self.outage.take() {
            self.longest_outage = self.longest_outage.max(now.since(since));
        }
        self.position = ahead.or(self.position);
        self.most_ahead = self.most_ahead.max(ahead.unwrap_or(0));
        self.observe(holder, now)
    }

    /// Replaces what is known of the holder and of the position of the waiter `id`.
    pub(super) fn record_view(&mut self, view: &LockView, id: Option<ClaimId>, now: Instant) {
        self.record_reply(view.holder.as_ref(), None, now);
        self.position = view.queue.iter().position(|waiter| Some(waiter.id) == id).map(|ahead| ahead as u64);
        if view.holder.is_none() {
            self.holder = None;
        }
    }

    /// Returns whether the error begins an outage, or turns a silence into a rejection or back.
    pub(super) fn record_error(&mut self, error: &Error, now: Instant) -> bool {
        let before = self.outage.take();
        self.outage = Some((before.as_ref().map_or(now, |(since, _)| *since), error.clone()));
        let class = |error: &Error| std::mem::discriminant(&error.setback());
        before.is_none_or(|(_, before)| class(&before) != class(error))
    }

    /// Why the wait continues. An outage replaces the holder and the position, which are unknown then.
    pub(super) fn reason(&self, now: Instant) -> String {
        let Some((since, error)) = &self.outage else { return BusyReport::new(self, None, now).plain() };
        let (waited, outage) = (now.since(self.started), now.since(*since));
        format!("waited {waited:.1?}; the store has been failing for at least {outage:.1?}: {error}")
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
        if self.is_held_back {
            parts.push("held back in this process, because the lock is overloaded".to_owned());
        }
        match self.changes {
            0 => {}
            1 => parts.push("the holder changed once".to_owned()),
            times => parts.push(format!("the holder changed {times} times")),
        }
        let steady = |seen: &SeenHolder| seen.expiry.map(|_| seen.last.since(seen.steady_since));
        let unrenewed = self.holder.as_ref().and_then(steady).filter(|span| *span >= UNRENEWED_AFTER);
        parts.extend(unrenewed.map(|span| format!("not renewed for {span:.1?}")));
        let current = self.outage.as_ref().map(|(since, _)| now.since(*since));
        let outage = self.longest_outage.max(current.unwrap_or_default());
        if !outage.is_zero() {
            parts.push(format!("the store did not reply for {outage:.1?}"));
        }
        parts.join("; ")
    }
}

/// Why an acquisition did not get the lock: the holder, and a summary of the wait if there was one.
#[derive(Clone, Debug, Default)]
pub(crate) struct BusyReport {
    pub(crate) holder: Option<Box<Holder>>,
    /// When the wait began, if there was one.
    pub(crate) started: Option<Instant>,
    /// The largest number of waiters that were seen ahead.
    pub(crate) most_ahead: u64,
    pub(crate) was_held_back: bool,
    pub(super) waited: Duration,
    pub(super) summary: Option<String>,
}

impl BusyReport {
    /// `holder` defaults to the last one seen.
    pub(super) fn new(history: &WaitHistory, holder: Option<Box<Holder>>, now: Instant) -> Self {
        let seen = || history.holder.as_ref().map(|seen| Box::new(seen.holder.clone()));
        Self {
            holder: holder.or_else(seen),
            started: Some(history.started),
            most_ahead: history.most_ahead,
            was_held_back: history.is_held_back,
            waited: now.since(history.started),
            summary: Some(history.summary(now)),
        }
    }

    /// Turns the `Busy` of a try that was turned away in a grace period into a report, and returns any other error.
    pub(crate) fn from_error(error: Error) -> Result<Self, Error> {
        if error.kind() != ErrorKind::Busy {
            return Err(error);
        }
        Ok(Self { summary: Some(error.what().to_owned()), ..Self::default() })
    }

    /// The `Busy` error whose message begins with `what`. For a try, this formats nothing.
    pub(crate) fn into_error(self, what: &'static str) -> Error {
        match self.summary {
            None => Error::busy(what, self.holder),
            Some(_) => Error::new(ErrorKind::Busy, format!("{what}{self}")),
        }
    }

    pub(super) fn plain(&self) -> String {
        let text = self.to_string();
        text.trim_start_matches([':', ';', ' ']).to_owned()
    }

    /// The explanation, with the lock's current state. `wall` is the current wall-clock time.
    pub(crate) fn with_view(&self, view: &LockView, wall: Duration) -> String {
        let mut parts = vec![match &view.holder {
            Some(holder) => format!(": held by {holder}"),
            None => ": it is free now".to_owned(),
        }];
        if let Some(since) = view.holder.as_ref().and_then(|holder| holder.since_unix_micros) {
            let wall = view.now_unix_micros.map_or(wall, Duration::from_micros);
            let held = wall.saturating_sub(Duration::from_micros(since));
            parts.push(format!("held for about {held:.1?}"));
        }
        if !view.other_holders.is_empty() {
            parts.push(format!("{} holders in all", view.holders().count()));
        }
        if view.waiters > 0 {
            parts.push(format!("{} waiting", view.waiters));
        }
        parts.extend(view.holder.iter().any(is_this_process).then(|| OWN_HOLD.to_owned()));
        parts.extend(self.summary.clone());
        parts.join("; ")
    }
}

fn is_this_process(holder: &Holder) -> bool {
    let own = Record::of_this_process();
    holder.record.as_ref().is_some_and(|record| record.pid == own.pid && record.host == own.host)
}

/// Formats as a suffix for an error message.
impl fmt::Display for BusyReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(holder) = &self.holder {
            write!(f, ": held by {holder}")?;
        }
        if let Some(summary) = &self.summary {
            if self.holder.as_deref().is_some_and(is_this_process) {
                write!(f, "; {OWN_HOLD}")?;
            }
            write!(f, "; {summary}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{ErrorKind, FencingToken, Name};

    fn at(seconds: u64) -> Instant {
        Instant::since_boot(Duration::from_secs(1000 + seconds))
    }

    fn holder(id: u8, left: u64) -> Holder {
        Holder {
            mode: crate::types::Mode::Exclusive,
            id: Some(ClaimId::from_bytes([id; 16])),
            token: Some(FencingToken::new(u64::from(id))),
            remaining: Some(Duration::from_secs(left)),
            ..Holder::default()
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
        history.position = Some(0);
        history.record_error(&Error::new(ErrorKind::Unavailable, "down"), at(10));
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
        report.holder = Some(Box::new(holder(7, 3)));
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
