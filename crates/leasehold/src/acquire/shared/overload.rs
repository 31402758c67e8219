//! Decides whether a new caller is held back, from what has happened to the earlier ones. It reads no clock.

use std::collections::BTreeMap;
use std::sync::Weak;
use std::time::Duration;

use crate::acquire::options::Placement;
use crate::acquire::shared::slow_holder::SlowHolder;
use crate::clock::Instant;

/// A timeout shows overload only while this many callers wait.
const MIN_WAITING: usize = 8;
/// A claim with fewer than this many ahead of it reaches its limit only if one of them has a long turn.
const NEAR_THE_FRONT: u64 = 8;
/// The least by which a first answer must be overdue to show overload.
const MIN_LATENESS: Duration = Duration::from_millis(100);

/// A call with a limit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Call {
    pub(crate) began: Instant,
    pub(crate) limit: Duration,
}

impl Call {
    pub(crate) fn deadline(self) -> Instant {
        self.began.plus(self.limit)
    }

    fn is_answered_late(self, now: Instant, round_trip: Duration) -> bool {
        now.since(self.began) > round_trip + MIN_LATENESS.max(self.limit / 8)
    }
}

fn is_far_longer(limit: Duration, other: Duration) -> bool {
    limit > other.saturating_add(other / 8)
}

/// The callers that are held back, and the claims that they share.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Backlog {
    pub(super) callers: usize,
    pub(super) claims: usize,
}

#[derive(Debug, Default)]
pub(super) struct Evidence {
    /// The callers that wait, whether they are held back or not.
    waiting: usize,
    /// The callers whose own claims were held up, in the order of their calls. Each reference dies with the answer.
    unanswered: BTreeMap<u64, (Call, Weak<()>)>,
    /// Whether a wait has timed out since the last grant.
    has_timed_out: bool,
    /// The longest limit of a caller that has timed out or was answered late.
    longest: Duration,
    /// When the timeouts with about that limit stop counting, unless callers are still held back.
    expires: Option<Instant>,
    pub(super) slow_holder: SlowHolder,
}

impl Evidence {
    pub(super) fn joined(&mut self) {
        self.waiting += 1;
    }

    pub(super) fn left(&mut self, number: u64) {
        self.waiting -= 1;
        self.unanswered.remove(&number);
    }

    pub(super) fn asked(&mut self, number: u64, call: Call, request: Weak<()>) {
        self.unanswered.insert(number, (call, request));
    }

    pub(super) fn granted(&mut self) {
        self.has_timed_out = false;
    }

    pub(super) fn timed_out(&mut self, call: Call, now: Instant) {
        self.has_timed_out = true;
        if self.expires < Some(now) {
            self.longest = Duration::ZERO;
        }
        // This says nothing about more patient callers, so it must not renew what their own timeouts have shown.
        if is_far_longer(self.longest, call.limit) {
            return;
        }
        self.longest = self.longest.max(call.limit);
        self.expires = self.expires.max(Some(now.plus(call.limit)));
    }

    /// Notes where the store has queued a claim with this limit. Returns whether it did so promptly, near the front.
    pub(super) fn placed(&mut self, placement: Placement<'_>, limit: Duration) -> bool {
        let Placement { ticket, asked, answered, round_trip } = placement;
        let request = Call { began: asked, limit };
        if request.is_answered_late(answered, round_trip) {
            self.slow_holder.suspend(answered, limit);
            return false;
        }
        if let Some(holder) = ticket.holder() {
            self.slow_holder.saw(holder, asked, answered, limit);
        }
        ticket.ahead().is_some_and(|ahead| ahead < NEAR_THE_FRONT)
    }

    /// Whether a caller has recently timed out, and no slow holder explains that.
    pub(super) fn has_recent_timeout(&self, now: Instant) -> bool {
        self.expires >= Some(now) && !self.slow_holder.explains_timeouts(now)
    }

    /// Whether `call` is held back. The store's usual `round_trip` is unknown until it has answered a waiter.
    pub(super) fn holds_back(&mut self, call: Call, backlog: Backlog, round_trip: Option<Duration>) -> bool {
        let now = call.began;
        if backlog.callers == 0 && self.expires < Some(now) {
            self.has_timed_out = false;
            self.longest = Duration::ZERO;
        }
        let oldest = self.oldest_unanswered(now);
        let late =
            oldest.filter(|oldest| round_trip.is_some_and(|usual| oldest.is_answered_late(now, usual)));
        if let Some(late) = late {
            self.longest = self.longest.max(late.limit);
            self.slow_holder.suspend(now, late.limit);
        }
        // Nothing shows that this caller would wait in vain, and it must not wait behind those that do.
        if is_far_longer(call.limit, self.longest) {
            return false;
        }
        let is_crowded = self.has_timed_out && self.waiting >= MIN_WAITING;
        let is_hopeless = is_crowded && !self.slow_holder.explains_timeouts(now);
        // With a claim of its own, it would overtake the callers for which there is none yet.
        let would_overtake = backlog.callers > backlog.claims;
        is_hopeless || late.is_some() || would_overtake
    }

    fn oldest_unanswered(&mut self, now: Instant) -> Option<Call> {
        while let Some(oldest) = self.unanswered.first_entry() {
            let (call, request) = oldest.get();
            // A call that is past its limit may never be polled again, and says nothing about the store.
            if request.strong_count() > 0 && now <= call.deadline() {
                return Some(*call);
            }
            oldest.remove();
        }
        None
    }
}
