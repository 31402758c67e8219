//! Decides when to signal and kill the command: a pure state machine, without processes or a clock.

use leasehold::clock::Instant;

use crate::plan::{Leash, OnLost};

/// What to do to the command's process tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Act {
    /// Send this signal to every process.
    Signal(i32),
    /// Kill every process. Repeated until none remain.
    Kill,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Running,
    /// The command has exited, and its descendants have until then to follow.
    Lingering { until: Instant },
    /// The processes have been signalled.
    Stopping { kill_at: Instant },
    Killing,
}

#[derive(Debug)]
pub(crate) struct Watch {
    leash: Leash,
    deadline: Instant,
    phase: Phase,
    cut_short: bool,
    timed_out: bool,
}

impl Watch {
    /// For a command that has just started, under a lease valid until `deadline`.
    pub(crate) fn new(leash: Leash, deadline: Instant) -> Self {
        Self { leash, deadline, phase: Phase::Running, cut_short: false, timed_out: false }
    }

    /// Whether the command was stopped because the lock or the runner was lost.
    pub(crate) fn cut_short(&self) -> bool {
        self.cut_short
    }

    /// Whether the command was stopped at its maximum run time.
    pub(crate) fn timed_out(&self) -> bool {
        self.timed_out
    }

    /// Handles the end of `--max-time`.
    pub(crate) fn time_up(&mut self, now: Instant) -> Option<Act> {
        (self.phase == Phase::Running).then(|| {
            self.timed_out = true;
            self.terminate(now)
        })
    }

    /// Starts a graceful stop while the lock is still held.
    fn terminate(&mut self, now: Instant) -> Act {
        self.phase = Phase::Stopping { kill_at: now.plus(self.leash.kill_after).min(self.kill_moment()) };
        Act::Signal(OnLost::TERM)
    }

    pub(crate) fn is_stopping(&self) -> bool {
        matches!(self.phase, Phase::Stopping { .. } | Phase::Killing)
    }

    /// Handles a renewal. It never moves the deadline back or cancels a stop.
    pub(crate) fn renewed(&mut self, deadline: Instant) {
        self.deadline = self.deadline.max(deadline);
    }

    /// Handles the loss of the lock or of the runner.
    pub(crate) fn stop(&mut self, now: Instant) -> Option<Act> {
        if self.is_stopping() && self.leash.on_lost != OnLost::Kill {
            return None;
        }
        let running = self.phase == Phase::Running;
        let act = match self.leash.on_lost {
            OnLost::Ignore if running => return None,
            OnLost::Ignore => Act::Signal(OnLost::TERM),
            OnLost::Kill => Act::Kill,
            OnLost::Signal(number) => Act::Signal(number),
        };
        self.cut_short |= running;
        let kill_at = now.plus(self.leash.kill_after).min(self.kill_moment());
        let too_late = act == Act::Kill || kill_at <= now;
        self.phase = if too_late { Phase::Killing } else { Phase::Stopping { kill_at } };
        Some(if too_late { Act::Kill } else { act })
    }

    pub(crate) fn command_ended(&mut self, now: Instant) {
        if self.phase == Phase::Running {
            self.phase = Phase::Lingering { until: now.plus(self.leash.linger) };
        }
    }

    /// Advances to `now` and returns the action that is due.
    pub(crate) fn due(&mut self, now: Instant) -> Option<Act> {
        match self.phase {
            Phase::Running | Phase::Lingering { .. } if now >= self.stop_moment() => self.stop(now),
            Phase::Lingering { until } if now >= until => Some(self.terminate(now)),
            Phase::Stopping { kill_at } if now >= kill_at => {
                self.phase = Phase::Killing;
                Some(Act::Kill)
            }
            Phase::Killing => Some(Act::Kill),
            _ => None,
        }
    }

    /// When `due` must next be called.
    pub(crate) fn next(&self, now: Instant) -> Instant {
        match self.phase {
            Phase::Running => self.stop_moment(),
            Phase::Lingering { until } => until.min(self.stop_moment()),
            Phase::Stopping { kill_at } => kill_at,
            Phase::Killing => now.plus(Leash::KILL_AGAIN),
        }
    }

    /// The command must not start after this time, whatever `--on-lost` says.
    pub(crate) fn latest_start(&self) -> Instant {
        self.stop_moment().min(self.deadline.minus(self.leash.margin))
    }

    /// When to kill the processes so that they are dead before the lease expires.
    fn kill_moment(&self) -> Instant {
        if self.leash.on_lost == OnLost::Ignore {
            Instant::FAR
        } else {
            self.deadline.minus(self.leash.margin)
        }
    }

    /// The last moment at which the full grace period fits into the lease.
    fn stop_moment(&self) -> Instant {
        match self.leash.on_lost {
            OnLost::Ignore => Instant::FAR,
            OnLost::Kill => self.kill_moment(),
            OnLost::Signal(_) => self.kill_moment().minus(self.leash.kill_after),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn at(seconds: u64) -> Instant {
        Instant::since_boot(Duration::from_secs(seconds))
    }

    fn watch(on_lost: OnLost) -> Watch {
        let leash = Leash {
            on_lost,
            kill_after: Duration::from_secs(5),
            margin: Duration::from_secs(1),
            linger: Duration::from_secs(2),
        };
        Watch::new(leash, at(130))
    }

    const TERM: OnLost = OnLost::Signal(OnLost::TERM);

    #[test]
    fn signals_then_kills_before_the_deadline() {
        let mut watch = watch(TERM);
        assert_eq!((watch.due(at(123)), watch.next(at(123))), (None, at(124)));
        assert_eq!(watch.due(at(124)), Some(Act::Signal(15)));
        assert_eq!((watch.due(at(128)), watch.next(at(128))), (None, at(129)));
        assert_eq!(watch.due(at(129)), Some(Act::Kill));
        assert!(watch.cut_short());
    }

    #[test]
    fn renewal_only_moves_the_deadline_forward() {
        let mut watch = watch(TERM);
        watch.renewed(at(160));
        watch.renewed(at(150));
        assert_eq!((watch.due(at(153)), watch.next(at(153))), (None, at(154)));
    }

    #[test]
    fn renewal_does_not_cancel_or_delay_a_stop() {
        let mut watch = watch(TERM);
        assert_eq!(watch.stop(at(100)), Some(Act::Signal(15)));
        assert_eq!(watch.stop(at(101)), None);
        watch.renewed(at(200));
        assert_eq!(watch.due(at(105)), Some(Act::Kill));
    }

    #[test]
    fn max_time_stops_only_a_running_command_and_loss_still_kills() {
        let mut watch = watch(OnLost::Kill);
        assert_eq!((watch.time_up(at(100)), watch.next(at(100))), (Some(Act::Signal(15)), at(105)));
        assert!(watch.timed_out() && !watch.cut_short());
        assert_eq!(watch.stop(at(101)), Some(Act::Kill));
        let mut watch = self::watch(TERM);
        watch.command_ended(at(99));
        assert_eq!((watch.time_up(at(100)), watch.timed_out()), (None, false));
    }

    #[test]
    fn late_wake_up_kills_immediately() {
        let mut watch = watch(TERM);
        assert_eq!(watch.due(at(140)), Some(Act::Kill));
        assert!(watch.cut_short());
    }

    #[test]
    fn late_loss_shortens_the_grace_period() {
        let mut watch = watch(OnLost::Signal(10));
        assert_eq!(watch.stop(at(123)), Some(Act::Signal(10)));
        assert_eq!(watch.next(at(123)), at(128));
        let mut watch = self::watch(TERM);
        watch.stop(at(127));
        assert_eq!(watch.next(at(127)), at(129));
    }

    #[test]
    fn kill_acts_at_the_last_moment_and_ignore_never_acts() {
        let mut watch = watch(OnLost::Kill);
        assert_eq!((watch.due(at(128)), watch.next(at(128))), (None, at(129)));
        assert_eq!(watch.due(at(129)), Some(Act::Kill));
        let mut watch = self::watch(OnLost::Ignore);
        assert_eq!(watch.stop(at(100)), None);
        assert_eq!((watch.due(at(1000)), watch.next(at(1000))), (None, Instant::FAR));
        assert!(!watch.cut_short());
    }

    #[test]
    fn stopping_leftovers_does_not_count_as_a_loss() {
        for on_lost in [TERM, OnLost::Kill, OnLost::Ignore] {
            let mut watch = watch(on_lost);
            watch.command_ended(at(100));
            assert_eq!((watch.due(at(101)), watch.next(at(101))), (None, at(102)));
            assert_eq!(watch.due(at(102)), Some(Act::Signal(15)), "{on_lost:?}");
            assert_eq!(watch.due(at(107)), Some(Act::Kill));
            assert!(!watch.cut_short());
        }
    }
}
