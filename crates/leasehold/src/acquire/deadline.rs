//! When an acquisition ends.

use std::pin::Pin;
use std::time::Duration;

use crate::acquire::reply_timeout::{postponing, reply_by};
use crate::clock::{Clock, Instant};
use crate::keeper::Keeper;

/// How long after its limit a waiter still awaits the store's replies, which may bring it the lock.
pub(super) const OVERTIME: Duration = Duration::from_millis(100);
/// What a quorum gets on top of that. A hand-off gives the waiter only one node, and it must still ask the others.
const VOTING_ROUND: Duration = Duration::from_millis(250);
/// The most by which a withdrawal precedes the limit, however slow the store has been.
const MAX_LEAD: Duration = Duration::from_millis(500);

/// How long before its limit a queued waiter withdraws: not at all on a near store, and a whole round trip once that
/// would use up the overtime. The overtime is then left for replies that are slower than the fastest.
pub(super) fn withdrawal_lead(keeper: &Keeper) -> Duration {
    let round_trip = keeper.round_trips().shortest().unwrap_or_default().min(MAX_LEAD);
    let lead = (round_trip * 2).saturating_sub(OVERTIME).min(round_trip);
    if lead.is_zero() || keeper.store().guarantees().is_quorum { Duration::ZERO } else { lead }
}

pub(super) struct Deadline {
    /// The caller's limit. It ends the wait for a busy lock.
    stated: Instant,
    /// The same, plus the time in which the caller did not poll. It ends the wait for a reply.
    postponed: Instant,
    /// Set once the overtime has begun.
    overtime_end: Option<Instant>,
}

impl Deadline {
    pub(super) fn new(stated: Instant) -> Self {
        Self { stated, postponed: stated, overtime_end: None }
    }

    /// Moves the limit itself, because a grace period has taken this much of the wait.
    pub(super) fn add_grace(&mut self, span: Duration) {
        *self =
            Self { stated: self.stated.plus(span), postponed: self.postponed.plus(span), overtime_end: None };
    }

    pub(super) fn has_passed(&self, clock: &Clock) -> bool {
        clock.now() >= self.postponed
    }

    /// Returns the output of `work`, or `None` once the deadline has passed.
    pub(super) fn limit<F: Future>(
        &mut self,
        clock: &Clock,
        work: Pin<&mut F>,
    ) -> impl Future<Output = Option<F::Output>> {
        reply_by(clock, &mut self.postponed, work)
    }

    /// Awaits `work` without a limit, and notes for how long the caller does not poll.
    pub(super) fn watch<F: Future>(
        &mut self,
        clock: &Clock,
        work: Pin<&mut F>,
    ) -> impl Future<Output = F::Output> {
        postponing(clock, &mut self.postponed, work)
    }

    /// Begins the overtime unless it has begun, and returns its end.
    pub(super) fn overtime(&mut self, keeper: &Keeper) -> Instant {
        let length = if keeper.store().guarantees().is_quorum { OVERTIME + VOTING_ROUND } else { OVERTIME };
        *self.overtime_end.get_or_insert_with(|| keeper.clock().now().plus(length))
    }

    /// Lets the overtime begin at `start`, for a waiter that withdraws before its limit, or has waited for its cohort.
    pub(super) fn begin_overtime_at(&mut self, start: Instant) {
        self.overtime_end = Some(start.plus(OVERTIME));
    }

    /// For how long the caller is known not to have polled.
    pub(super) fn unpolled(&self) -> Duration {
        self.postponed.since(self.stated)
    }

    /// Whether the caller has polled so late that the lock may have become free without its knowledge.
    pub(super) fn allows_last_attempt(&self, clock: &Clock) -> bool {
        self.unpolled() > OVERTIME && !self.has_passed(clock)
    }

    /// Records the end of an attempt that began at `asked`. The first one after the limit is the last. Otherwise:
    /// 1. a busy executor polls the caller late, which postpones the deadline;
    /// 2. the caller asks again, and the lock is still busy;
    /// 3. it reads that reply late too, and so waits many times as long as it meant to.
    pub(super) fn attempt_ended(&mut self, asked: Instant) {
        if asked >= self.stated {
            self.postponed = self.stated;
        }
    }
}
