//! Decides when to signal and kill the command: a pure state machine, without processes or a clock.

use std::time::Duration;

use leasehold::clock::Instant;

use crate::child::policy::{OnLost, StopPolicy};
use crate::exit::ExitStatus;

/// How long descendants are awaited before the user is told which.
const REMINDER_DELAY: Duration = Duration::from_secs(60);
/// How often to check whether unfinished work remains. Nothing reports that a process has become a daemon.
const WORK_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// What to do to the command's process tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Send this signal to every process.
    Signal(i32),
    /// Send SIGTERM to the processes that have not had one. Many programs abort their cleanup at the second.
    CleanUp,
    /// Kill the processes that are not [shutting down](Phase::ShuttingDown).
    KillOthers,
    /// Kill every process. Repeated until none remain.
    Kill,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Running,
    /// The command has exited, and its descendants continue its work.
    AwaitingChildren,
    /// The command has exited, and its descendants have until then to follow.
    Lingering {
        until: Instant,
    },
    /// The command has exited, and stopping its descendants would fail the run, so they have a little longer.
    Finishing,
    /// The command has exited, and descendants that were forwarded a SIGTERM stand in for it, together with their
    /// children. Any others are signalled and killed at these times, each of which is `None` once that is done.
    ShuttingDown {
        clean_up_at: Option<Instant>,
        kill_at: Option<Instant>,
    },
    /// The processes have been signalled.
    Stopping {
        kill_at: Instant,
    },
    Killing,
}

#[derive(Debug)]
pub(crate) struct StopSchedule {
    policy: StopPolicy,
    deadline: Instant,
    phase: Phase,
    cut_short: bool,
    timed_out: bool,
    /// The signal that ended the wait for the descendants.
    wait_ended_by: Option<i32>,
    /// The last termination signal that reached the running command.
    signalled_with: Option<i32>,
    remind_at: Instant,
    /// When the command exited.
    ended_at: Instant,
}

impl StopSchedule {
    /// For a command that has just started, under a lease valid until `deadline`.
    pub(crate) fn new(policy: StopPolicy, deadline: Instant) -> Self {
        Self {
            policy,
            deadline,
            phase: Phase::Running,
            cut_short: false,
            timed_out: false,
            wait_ended_by: None,
            signalled_with: None,
            remind_at: Instant::FAR,
            ended_at: Instant::FAR,
        }
    }

    /// Whether the command was stopped because the lock or the runner was lost.
    pub(crate) fn cut_short(&self) -> bool {
        self.cut_short
    }

    /// Whether the command was stopped at its maximum run time.
    pub(crate) fn timed_out(&self) -> bool {
        self.timed_out
    }

    /// Whether the command, or the descendants that are waited for, may keep working.
    pub(crate) fn is_working(&self) -> bool {
        matches!(self.phase, Phase::Running | Phase::AwaitingChildren | Phase::ShuttingDown { .. })
    }

    #[cfg_attr(windows, allow(dead_code, reason = "SIGTERM ends the whole job at once"))]
    pub(crate) fn is_shutting_down(&self) -> bool {
        matches!(self.phase, Phase::ShuttingDown { .. })
    }

    /// Begins or ends the wait for the descendants that were forwarded a SIGTERM. `any_remain` looks for them.
    #[cfg_attr(windows, allow(dead_code, reason = "SIGTERM ends the whole job at once"))]
    pub(crate) fn follow_shutdown(&mut self, any_remain: impl Fn() -> bool, now: Instant) {
        self.phase = match self.phase {
            Phase::Lingering { until } if self.policy.waits_for_shutdown && any_remain() => {
                Phase::ShuttingDown { clean_up_at: Some(until), kill_at: None }
            }
            Phase::ShuttingDown { clean_up_at, kill_at } if !any_remain() => match (clean_up_at, kill_at) {
                (Some(until), _) => Phase::Lingering { until },
                (None, Some(kill_at)) => Phase::Stopping { kill_at: kill_at.min(self.kill_time()) },
                // They may have left processes of their own.
                (None, None) => Phase::Lingering { until: now.plus(self.policy.linger) },
            },
            other => other,
        };
    }

    /// Ends that wait, and prevents a later one.
    #[cfg_attr(windows, allow(dead_code, reason = "SIGTERM ends the whole job at once"))]
    pub(crate) fn limit_shutdown(&mut self, now: Instant) {
        self.policy.waits_for_shutdown = false;
        if self.is_shutting_down() {
            self.phase = Phase::Lingering { until: now.plus(self.policy.linger) };
        }
    }

    #[cfg_attr(windows, allow(dead_code, reason = "leftovers never fail a run"))]
    pub(crate) fn is_finishing(&self) -> bool {
        self.phase == Phase::Finishing
    }

    /// Begins or ends the longer wait for descendants whose stop would fail the run. `any_remain` looks for them.
    /// Call it before [`due`](Self::due), with the same time.
    #[cfg_attr(windows, allow(dead_code, reason = "leftovers never fail a run"))]
    pub(crate) fn follow_work(&mut self, any_remain: impl Fn() -> bool, now: Instant) {
        let may_wait = || now < self.finish_by() && any_remain();
        self.phase = match self.phase {
            // Any other command may have exited because of a signal that has yet to be forwarded.
            Phase::Lingering { until } if (now >= until || self.policy.is_scheduled) && may_wait() => {
                Phase::Finishing
            }
            Phase::Finishing if !may_wait() => {
                Phase::Lingering { until: self.ended_at.plus(self.policy.linger) }
            }
            other => other,
        };
    }

    fn finish_by(&self) -> Instant {
        self.ended_at.plus(self.policy.linger_for_work)
    }

    /// The status to report. The command's success does not count if the wait for its descendants was cut short.
    pub(crate) fn result(&self, command: ExitStatus) -> ExitStatus {
        match (command, self.wait_ended_by) {
            (ExitStatus::Code(0), Some(signal)) => {
                ExitStatus::Signal(u8::try_from(signal).unwrap_or(u8::MAX))
            }
            _ => command,
        }
    }

    /// The termination signal that reached the running command, if that then exited 0.
    pub(crate) fn signal_before_success(&self, command: ExitStatus) -> Option<u8> {
        if command != ExitStatus::Code(0) {
            return None;
        }
        self.signalled_with.map(|signal| u8::try_from(signal).unwrap_or(u8::MAX))
    }

    /// Remembers a termination signal, unless the command has already exited.
    pub(crate) fn note_signal(&mut self, signal: i32) {
        if self.phase == Phase::Running {
            self.signalled_with = Some(signal);
        }
    }

    /// Handles a termination signal. It cancels the wait for descendants, because it does not reach a daemon, and a
    /// shell's background jobs ignore ^C.
    pub(crate) fn interrupt(&mut self, signal: i32, now: Instant) {
        self.note_signal(signal);
        // Even a command that handles the signal and exits 0 cannot vouch for its background work.
        if self.policy.waits_for_children && self.is_working() {
            self.wait_ended_by = Some(signal);
        }
        self.policy.waits_for_children = false;
        if self.phase == Phase::AwaitingChildren {
            self.phase = Phase::Lingering { until: now.plus(self.policy.linger) };
        }
    }

    fn end_wait(&mut self, signal: i32) {
        if self.phase == Phase::AwaitingChildren {
            self.wait_ended_by = Some(signal);
        }
    }

    /// Handles the end of `--max-time`.
    pub(crate) fn time_up(&mut self, now: Instant) -> Option<Action> {
        self.is_working().then(|| {
            self.end_wait(OnLost::TERM);
            self.timed_out = true;
            self.begin_stop(now);
            Action::Signal(OnLost::TERM)
        })
    }

    /// Starts a graceful stop while the lock is still held.
    fn begin_stop(&mut self, now: Instant) {
        self.phase = Phase::Stopping { kill_at: now.plus(self.policy.kill_after).min(self.kill_time()) };
    }

    pub(crate) fn is_stopping(&self) -> bool {
        matches!(self.phase, Phase::Stopping { .. } | Phase::Killing)
    }

    /// Handles a renewal. It never moves the deadline back or cancels a stop.
    pub(crate) fn renewed(&mut self, deadline: Instant) {
        self.deadline = self.deadline.max(deadline);
    }

    /// Handles the loss of the lock or of the runner.
    pub(crate) fn stop(&mut self, now: Instant) -> Option<Action> {
        if self.is_stopping() && self.policy.on_lost != OnLost::Kill {
            return None;
        }
        let running = self.is_working();
        let action = match self.policy.on_lost {
            OnLost::Ignore if running => return None,
            OnLost::Ignore => Action::Signal(OnLost::TERM),
            OnLost::Kill => Action::Kill,
            OnLost::Signal(number) => Action::Signal(number),
        };
        self.cut_short |= running;
        self.end_wait(match action {
            Action::Signal(number) => number,
            Action::CleanUp => OnLost::TERM,
            Action::Kill | Action::KillOthers => OnLost::KILL,
        });
        let kill_at = now.plus(self.policy.kill_after).min(self.kill_time());
        let too_late = action == Action::Kill || kill_at <= now;
        self.phase = if too_late { Phase::Killing } else { Phase::Stopping { kill_at } };
        Some(if too_late { Action::Kill } else { action })
    }

    pub(crate) fn command_ended(&mut self, now: Instant) {
        self.phase = match self.phase {
            Phase::Running if self.policy.waits_for_children => Phase::AwaitingChildren,
            Phase::Running => Phase::Lingering { until: now.plus(self.policy.linger) },
            other => other,
        };
        self.remind_at = now.plus(REMINDER_DELAY);
        self.ended_at = now;
    }

    /// When to report the descendants that are still awaited.
    pub(crate) fn reminder_time(&self) -> Instant {
        match self.phase {
            Phase::AwaitingChildren | Phase::ShuttingDown { .. } => self.remind_at,
            _ => Instant::FAR,
        }
    }

    /// Whether to report them now. True at most once.
    pub(crate) fn take_reminder(&mut self, now: Instant) -> bool {
        let is_due = now >= self.reminder_time();
        if is_due {
            self.remind_at = Instant::FAR;
        }
        is_due
    }

    /// Advances to `now` and returns the action that is due.
    pub(crate) fn due(&mut self, now: Instant) -> Option<Action> {
        match self.phase {
            _ if !self.is_stopping() && now >= self.stop_time() => self.stop(now),
            Phase::ShuttingDown { clean_up_at: Some(at), .. } if now >= at => {
                let kill_at = Some(now.plus(self.policy.kill_after));
                self.phase = Phase::ShuttingDown { clean_up_at: None, kill_at };
                Some(Action::CleanUp)
            }
            Phase::ShuttingDown { kill_at: Some(at), .. } if now >= at => {
                self.phase = Phase::ShuttingDown { clean_up_at: None, kill_at: None };
                Some(Action::KillOthers)
            }
            Phase::Lingering { until } if now >= until => {
                self.begin_stop(now);
                Some(Action::CleanUp)
            }
            Phase::Stopping { kill_at } if now >= kill_at => {
                self.phase = Phase::Killing;
                Some(Action::Kill)
            }
            Phase::Killing => Some(Action::Kill),
            _ => None,
        }
    }

    /// When `due` must next be called.
    pub(crate) fn next(&self, now: Instant) -> Instant {
        match self.phase {
            Phase::Running | Phase::AwaitingChildren => self.stop_time(),
            Phase::Lingering { until } => until.min(self.stop_time()),
            Phase::Finishing => now.plus(WORK_CHECK_INTERVAL).min(self.finish_by()).min(self.stop_time()),
            Phase::ShuttingDown { clean_up_at, kill_at } => {
                clean_up_at.or(kill_at).unwrap_or(Instant::FAR).min(self.stop_time())
            }
            Phase::Stopping { kill_at } => kill_at,
            Phase::Killing => now.plus(StopPolicy::KILL_INTERVAL),
        }
    }

    /// The command must not start after this time, whatever `--on-lost` says.
    pub(crate) fn latest_start(&self) -> Instant {
        self.stop_time().min(self.deadline.minus(self.policy.margin))
    }

    /// When to kill the processes so that they are dead before the lease expires.
    fn kill_time(&self) -> Instant {
        if self.policy.on_lost == OnLost::Ignore {
            Instant::FAR
        } else {
            self.deadline.minus(self.policy.margin)
        }
    }

    /// The last moment at which the full grace period fits into the lease.
    fn stop_time(&self) -> Instant {
        match self.policy.on_lost {
            OnLost::Ignore => Instant::FAR,
            OnLost::Kill => self.kill_time(),
            OnLost::Signal(_) => self.kill_time().minus(self.policy.kill_after),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Instant {
        Instant::since_boot(Duration::from_secs(seconds))
    }

    fn schedule(on_lost: OnLost) -> StopSchedule {
        let policy = StopPolicy {
            on_lost,
            kill_after: Duration::from_secs(5),
            margin: Duration::from_secs(1),
            linger: Duration::from_secs(2),
            linger_for_work: Duration::from_secs(5),
            waits_for_children: false,
            waits_for_shutdown: true,
            is_scheduled: false,
        };
        StopSchedule::new(policy, at(130))
    }

    const TERM: OnLost = OnLost::Signal(OnLost::TERM);

    #[test]
    fn signals_then_kills_before_the_deadline() {
        let mut schedule = schedule(TERM);
        assert_eq!((schedule.due(at(123)), schedule.next(at(123))), (None, at(124)));
        assert_eq!(schedule.due(at(124)), Some(Action::Signal(15)));
        assert_eq!((schedule.due(at(128)), schedule.next(at(128))), (None, at(129)));
        assert_eq!(schedule.due(at(129)), Some(Action::Kill));
        assert!(schedule.cut_short());
    }

    #[test]
    fn renewal_only_moves_the_deadline_forward() {
        let mut schedule = schedule(TERM);
        schedule.renewed(at(160));
        schedule.renewed(at(150));
        assert_eq!((schedule.due(at(153)), schedule.next(at(153))), (None, at(154)));
    }

    #[test]
    fn renewal_does_not_cancel_or_delay_a_stop() {
        let mut schedule = schedule(TERM);
        assert_eq!(schedule.stop(at(100)), Some(Action::Signal(15)));
        assert_eq!(schedule.stop(at(101)), None);
        schedule.renewed(at(200));
        assert_eq!(schedule.due(at(105)), Some(Action::Kill));
    }

    #[test]
    fn max_time_stops_only_a_running_command_and_loss_still_kills() {
        let mut schedule = schedule(OnLost::Kill);
        assert_eq!((schedule.time_up(at(100)), schedule.next(at(100))), (Some(Action::Signal(15)), at(105)));
        assert!(schedule.timed_out() && !schedule.cut_short());
        assert_eq!(schedule.stop(at(101)), Some(Action::Kill));
        let mut schedule = self::schedule(TERM);
        schedule.command_ended(at(99));
        assert_eq!((schedule.time_up(at(100)), schedule.timed_out()), (None, false));
    }

    #[test]
    fn awaited_children_are_stopped_before_the_lease_expires() {
        let mut schedule = schedule(TERM);
        schedule.policy.waits_for_children = true;
        schedule.command_ended(at(100));
        assert_eq!((schedule.due(at(123)), schedule.next(at(123))), (None, at(124)));
        assert_eq!(schedule.result(ExitStatus::Code(0)), ExitStatus::Code(0));
        assert_eq!(schedule.due(at(124)), Some(Action::Signal(15)));
        assert_eq!(schedule.due(at(129)), Some(Action::Kill));
        assert!(schedule.cut_short());
        assert_eq!(schedule.result(ExitStatus::Code(0)), ExitStatus::Signal(15));
    }

    #[test]
    fn awaited_children_are_reported_once_after_a_minute() {
        let mut schedule = schedule(TERM);
        schedule.policy.waits_for_children = true;
        schedule.command_ended(at(10));
        assert_eq!([69, 70, 71].map(|now| schedule.take_reminder(at(now))), [false, true, false]);
        assert_eq!(schedule.reminder_time(), Instant::FAR);
    }

    #[test]
    fn spared_leftovers_are_killed_before_the_lease_expires() {
        for ended in 115..124 {
            let mut schedule = schedule(TERM);
            schedule.interrupt(OnLost::TERM, at(100));
            assert_eq!(schedule.next(at(100)), at(124), "a forwarded signal starts no timer");
            schedule.command_ended(at(ended));
            assert!((ended..130).any(|now| schedule.due(at(now)) == Some(Action::Kill)), "{ended}");
        }
    }

    /// The command has exited at 100, and a descendant is still handling its SIGTERM.
    fn shutting_down() -> StopSchedule {
        let mut schedule = schedule(TERM);
        schedule.interrupt(OnLost::TERM, at(99));
        schedule.command_ended(at(100));
        schedule.follow_shutdown(|| true, at(100));
        schedule
    }

    fn actions(schedule: &mut StopSchedule, seconds: std::ops::Range<u64>) -> Vec<(u64, Action)> {
        seconds.filter_map(|now| Some((now, schedule.due(at(now))?))).collect()
    }

    #[test]
    fn shutdown_lasts_while_the_lease_does_and_other_leftovers_are_stopped_as_usual() {
        let mut schedule = shutting_down();
        schedule.renewed(at(1000));
        let others = [(102, Action::CleanUp), (107, Action::KillOthers)];
        let all = [(994, Action::Signal(15)), (999, Action::Kill)];
        assert_eq!(actions(&mut schedule, 100..1000), [others, all].concat());
        assert!(schedule.cut_short());

        let mut schedule = shutting_down();
        assert_eq!(schedule.time_up(at(101)), Some(Action::Signal(15)));
        schedule.follow_shutdown(|| true, at(101));
        assert_eq!(actions(&mut schedule, 101..107), [(106, Action::Kill)]);
    }

    #[test]
    fn shutdown_that_has_begun_can_be_limited() {
        let mut schedule = shutting_down();
        schedule.limit_shutdown(at(110));
        schedule.follow_shutdown(|| true, at(110));
        assert_eq!(actions(&mut schedule, 110..118), [(112, Action::CleanUp), (117, Action::Kill)]);
    }

    #[test]
    fn what_a_shutdown_leaves_is_killed_before_the_lease_expires() {
        for ended in 101..129 {
            let mut schedule = shutting_down();
            actions(&mut schedule, 100..ended);
            schedule.follow_shutdown(|| false, at(ended));
            let kills = actions(&mut schedule, ended..130).into_iter().filter(|it| it.1 == Action::Kill);
            assert!(kills.map(|it| it.0).min().is_some_and(|killed| killed <= ended + 7), "{ended}");
        }
    }

    #[test]
    fn only_unfinished_work_gets_the_longer_wait_and_never_beyond_the_lease() {
        for (what, ended, work_until, first) in [
            ("a daemon", 100, 0, (102, Action::CleanUp)),
            ("a daemon beside brief work", 100, 104, (104, Action::CleanUp)),
            ("endless work", 100, 200, (105, Action::CleanUp)),
            ("no renewal", 121, 200, (124, Action::Signal(15))),
        ] {
            let mut schedule = schedule(TERM);
            schedule.command_ended(at(ended));
            let action = (ended..130).find_map(|now| {
                assert!(schedule.next(at(now)) <= at(124), "{what}");
                schedule.follow_work(|| now < work_until, at(now));
                Some((now, schedule.due(at(now))?))
            });
            assert_eq!(action, Some(first), "{what}");
        }
    }

    #[test]
    fn late_wake_up_kills_immediately() {
        let mut schedule = schedule(TERM);
        assert_eq!(schedule.due(at(140)), Some(Action::Kill));
        assert!(schedule.cut_short());
    }

    #[test]
    fn late_loss_shortens_the_grace_period() {
        let mut schedule = schedule(OnLost::Signal(10));
        assert_eq!(schedule.stop(at(123)), Some(Action::Signal(10)));
        assert_eq!(schedule.next(at(123)), at(128));
        let mut schedule = self::schedule(TERM);
        schedule.stop(at(127));
        assert_eq!(schedule.next(at(127)), at(129));
    }

    #[test]
    fn kill_acts_at_the_last_moment_and_ignore_never_acts() {
        let mut schedule = schedule(OnLost::Kill);
        assert_eq!((schedule.due(at(128)), schedule.next(at(128))), (None, at(129)));
        assert_eq!(schedule.due(at(129)), Some(Action::Kill));
        let mut schedule = self::schedule(OnLost::Ignore);
        assert_eq!(schedule.stop(at(100)), None);
        assert_eq!((schedule.due(at(1000)), schedule.next(at(1000))), (None, Instant::FAR));
        assert!(!schedule.cut_short());
    }

    #[test]
    fn stopping_leftovers_does_not_count_as_a_loss() {
        for on_lost in [TERM, OnLost::Kill, OnLost::Ignore] {
            let mut schedule = schedule(on_lost);
            schedule.command_ended(at(100));
            assert_eq!((schedule.due(at(101)), schedule.next(at(101))), (None, at(102)));
            assert_eq!(schedule.due(at(102)), Some(Action::CleanUp), "{on_lost:?}");
            assert_eq!(schedule.due(at(107)), Some(Action::Kill));
            assert!(!schedule.cut_short());
        }
    }
}
