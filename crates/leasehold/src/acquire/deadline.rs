//! When an acquisition ends.

use std::pin::Pin;
use std::time::Duration;

use crate::acquire::reply_timeout::{postponing, reply_by};
use crate::clock::{Clock, Instant};
use crate::keeper::Keeper;

/// How long after its limit a waiter still awaits the store's replies, which may bring it the lock.
const OVERTIME: Duration = Duration::from_millis(100);
/// What a quorum gets on top of that. A hand-off gives the waiter only one node, and it must still ask the others.
const VOTING_ROUND: Duration = Duration::from_millis(250);
/// The most by which a withdrawal precedes the limit, however slow the store has been.
const MAX_LEAD: Duration = Duration::from_millis(500);
/// The interval between the groups in which a crowd times out. A group shares its wake-ups and its request.
const GROUP_INTERVAL: Duration = Duration::from_millis(20);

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
    /// For how long the waiter stays queued in order to withdraw with its group.
    group_delay: Duration,
    /// Set once the overtime has begun.
    overtime_end: Option<Instant>,
}

impl Deadline {
    pub(super) fn new(stated: Instant) -> Self {
        Self { stated, postponed: stated, group_delay: Duration::ZERO, overtime_end: None }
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

    /// Returns when a waiter in a crowd withdraws, if it would otherwise do so at `alone`. It can still be handed the
    /// lock until then. All waiters with the same `offset` form the same groups.
    pub(super) fn join_group(&mut self, alone: Instant, offset: Duration) -> Instant {
        let past_group = alone.plus(offset).after_boot().as_nanos() % GROUP_INTERVAL.as_nanos();
        let past_group = Duration::from_nanos(past_group.try_into().unwrap_or(0));
        self.group_delay = GROUP_INTERVAL.saturating_sub(past_group);
        alone.plus(self.group_delay)
    }

    /// The start of an overtime that is first needed `now`. Waiting for a group after the limit is part of it.
    fn overtime_start(&self, now: Instant) -> Instant {
        now.minus(self.group_delay.min(now.since(self.stated)))
    }

    /// Begins the overtime unless it has begun, and returns its end.
    pub(super) fn overtime(&mut self, keeper: &Keeper) -> Instant {
        let length = if keeper.store().guarantees().is_quorum { OVERTIME + VOTING_ROUND } else { OVERTIME };
        let end = self.overtime_end.unwrap_or_else(|| self.overtime_start(keeper.clock().now()).plus(length));
        *self.overtime_end.insert(end)
    }

    /// Lets the overtime begin at `limit`, for a waiter that withdraws before that.
    pub(super) fn begin_overtime_at(&mut self, limit: Instant) {
        self.overtime_end = Some(limit.plus(OVERTIME));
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

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Instant {
        Instant::since_boot(Duration::from_millis(millis))
    }

    #[test]
    fn crowd_withdraws_in_groups_and_never_early() {
        let group = |limit| Deadline::new(at(limit)).join_group(at(limit), Duration::from_millis(5));
        assert_eq!([994, 995, 1000, 1014, 1015].map(group), [995, 1015, 1015, 1015, 1035].map(at));
        assert_eq!(Deadline::new(Instant::FAR).join_group(Instant::FAR, OVERTIME), Instant::FAR);
    }

    #[test]
    fn waiting_for_a_group_does_not_extend_the_overtime() {
        let mut deadline = Deadline::new(at(1005));
        assert_eq!(deadline.overtime_start(at(1010)), at(1010));
        assert_eq!(deadline.join_group(at(1005), Duration::ZERO), at(1020));
        // Before the limit, before the group's time, at that time, and after a poll that is 30 ms late.
        let starts = [900, 1010, 1020, 1050].map(|now| deadline.overtime_start(at(now)));
        assert_eq!(starts, [900, 1005, 1005, 1035].map(at));
    }
}
