//! The guardian: the command's parent, a single-threaded process that enforces a deadline even if the runner
//! dies.
//!
//! It exits once the command's whole process tree is reaped. It has no access to the store. It never writes
//! to the user's terminal or pipes, because a stalled reader would block it.

use std::collections::{HashSet, VecDeque};
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _, OwnedFd};
use std::os::unix::process::CommandExt as _;
use std::process::Stdio;

use leasehold::clock::{self, Instant};
use nix::sys::signal::{SigSet, SigmaskHow};
use rustix::io::{FdFlags, fcntl_setfd};
use rustix::process::{Pid, Signal, kill_process_group};

use super::files::release_stdio;
use super::launcher::{self, Launcher};
use super::program::shell;
use super::signals::is_termination;
use super::socket::{self, Received};
use super::system::{ProcessTree, Wakeups, ignored_among, is_pending};
use super::wait::{NoChildren, exit_status};
use crate::child::policy::OnLost;
use crate::child::protocol::{GuardianConfig, Hook, Message, Report, SignalTarget};
use crate::child::role::parse_helper;
use crate::child::schedule::{Action, StopSchedule};
use crate::child::survivors::{KillTimer, Survivors};
use crate::exit::ExitStatus;

/// The variable that names the descriptor which becomes readable when the lock is lost.
const LOST_FD: &str = "LEASEHOLD_LOST_FD";

pub(crate) fn main(arguments: &[OsString]) -> io::Result<()> {
    let (config, program) = parse_helper(arguments)?;
    let control = io::stdin().as_fd().try_clone_to_owned()?;
    let stdin = socket::receive_fds(&control)?
        .pop()
        .ok_or_else(|| io::Error::other("no standard input was received"))?;
    let mut guardian = match Guardian::start(&config, program, control.try_clone()?, stdin) {
        Ok(guardian) => guardian,
        Err(error) => {
            socket::send(&control, &Message::Failed(error.raw_os_error().unwrap_or(0)));
            return Ok(());
        }
    };
    drop(control);
    release_stdio()?;
    guardian.serve()
}

#[expect(clippy::struct_excessive_bools, reason = "independent facts")]
struct Guardian {
    control: OwnedFd,
    runner_is_gone: bool,
    tree: ProcessTree,
    schedule: StopSchedule,
    kill_timer: KillTimer,
    wakeups: Wakeups,
    /// The write end of `LEASEHOLD_LOST_FD`, closed when the lock is lost.
    lost: Option<io::PipeWriter>,
    command_pid: i32,
    launcher: Launcher,
    /// Whether the command was executed.
    executed: bool,
    /// The process group that the command shares with the front, if any.
    shared_group: Option<i32>,
    status: Option<ExitStatus>,
    leaves_running: bool,
    signal_to: SignalTarget,
    /// The processes that the command left running, and that had to be signalled.
    leftovers: HashSet<i32>,
    /// The pids and names of those that the last signal spared, once they have been listed.
    spared: Option<Vec<(i32, String)>>,
    has_stopped_work: bool,
    /// Whether any of them has got the longer wait for unfinished work, and is not known to have finished.
    has_awaited_work: bool,
    /// Whether a termination signal has been forwarded.
    was_interrupted: bool,
    /// Queued hooks, which run one at a time.
    hooks: VecDeque<Hook>,
    hook: Option<i32>,
    /// The signals that the user had blocked.
    user_mask: SigSet,
}

impl Guardian {
    fn start(
        config: &GuardianConfig,
        program: &[OsString],
        control: OwnedFd,
        stdin: OwnedFd,
    ) -> io::Result<Self> {
        let mut schedule = StopSchedule::new(config.policy, config.deadline);
        let signals = drain_before_start(&control, &mut schedule)?;
        // Opened first to get a single-digit descriptor, which is all that some shells support.
        let (lost_reader, lost) = io::pipe()?;
        fcntl_setfd(&lost_reader, FdFlags::empty())?;
        let mut tree = ProcessTree::track();
        tree.report_to(&control)?;
        let mut user_mask = SigSet::all().thread_swap_mask(SigmaskHow::SIG_SETMASK)?;
        user_mask.remove(nix::sys::signal::SIGTTOU);
        let must_see_signals =
            config.leaves_running || config.policy.waits_for_children || config.policy.is_scheduled;
        if let Some(group) = config.group.filter(|_| must_see_signals) {
            // The command may exit on ^C before the front forwards it. In the same group, the signal is
            // already pending here by then.
            rustix::process::setpgid(None, Pid::from_raw(group))?;
        }
        let wakeups = Wakeups::new()?;

        let mut command =
            launcher::command(config.policy.on_lost, schedule.latest_start(), &user_mask, signals)?;
        command.args(program);
        command.process_group(config.group.unwrap_or(0)).env(LOST_FD, lost_reader.as_raw_fd().to_string());
        let mut launcher = Launcher::spawn(command)?;
        let pid = launcher.pid;
        socket::send(&control, &Message::Started(pid));
        let command_pid = i32::try_from(pid).map_err(io::Error::other)?;
        tree.adopt(command_pid);
        tree.lend_terminal(&stdin);
        launcher.proceed(stdin);
        Ok(Self {
            control,
            runner_is_gone: false,
            tree,
            schedule,
            kill_timer: KillTimer::default(),
            wakeups,
            lost: Some(lost),
            command_pid,
            launcher,
            executed: true,
            shared_group: config.group,
            status: None,
            leaves_running: config.leaves_running,
            signal_to: config.signal_to,
            leftovers: HashSet::new(),
            spared: None,
            has_stopped_work: false,
            has_awaited_work: false,
            was_interrupted: false,
            hooks: VecDeque::new(),
            hook: None,
            user_mask,
        })
    }

    fn serve(&mut self) -> io::Result<()> {
        loop {
            // Read messages before checking the clock: after a pause, a later deadline may be queued.
            self.read_messages();
            if self.launcher.awaited().is_some() {
                self.launcher.read_messages();
            }
            if self.reap() || self.may_leave() {
                self.notice_interruption();
                self.report();
                return Ok(());
            }
            self.schedule.follow_shutdown(|| self.tree.is_shutting_down(), clock::now());
            let now = clock::now();
            self.follow_work(now);
            if let Some(action) = self.schedule.due(now) {
                self.act(action);
            }
            if self.schedule.take_reminder(clock::now()) {
                self.report_awaited();
            }
            let control = (!self.runner_is_gone).then(|| self.control.as_fd());
            let until = self.schedule.next(clock::now()).min(self.schedule.reminder_time());
            self.wakeups.wait(until, [control, self.launcher.awaited()])?;
        }
    }

    /// Gives the processes of a successful command more time, if stopping them would fail the run.
    fn follow_work(&mut self, now: Instant) {
        if self.status == Some(ExitStatus::Code(0)) && !self.was_interrupted {
            let any_remain = || pending_terminations().next().is_none() && self.tree.has_work(self.hook);
            self.schedule.follow_work(any_remain, now);
            // In this order: work that was gone before any signal came has finished by itself.
            let has_finished = || !self.tree.has_work(self.hook) && pending_terminations().next().is_none();
            self.has_awaited_work = self.schedule.is_finishing() || self.has_awaited_work && !has_finished();
        }
    }

    /// Keeps awaited descendants that were killed from passing for finished ones:
    /// 1. a terminal or a service manager signals all processes at once;
    /// 2. the descendants die, and are reaped here;
    /// 3. only then does the runner forward the signal.
    fn notice_interruption(&mut self) {
        if !self.schedule.is_working() {
            return;
        }
        if let Some(signal) = pending_terminations().next() {
            self.schedule.interrupt(signal as i32, clock::now());
        }
    }

    /// Whether to leave the remaining processes running. The children of a signalled command are unfinished
    /// work, not services.
    fn may_leave(&self) -> bool {
        if !self.leaves_running
            || self.schedule.is_stopping()
            || !matches!(self.status, Some(ExitStatus::Code(_)))
        {
            return false;
        }
        if pending_terminations().next().is_some() {
            return false;
        }
        if let Some(hook) = self.hook.and_then(Pid::from_raw) {
            let _ = kill_process_group(hook, Signal::KILL);
        }
        self.hook.is_none()
    }

    fn read_messages(&mut self) {
        while !self.runner_is_gone {
            match socket::receive(&self.control) {
                Received::Message(Message::Deadline(at)) => self.schedule.renewed(at),
                Received::Message(Message::Stop) => self.stop(),
                Received::Message(Message::LimitShutdown) => self.schedule.limit_shutdown(clock::now()),
                Received::Message(Message::TimeUp) => {
                    // The command may have ended in time without having been reaped yet.
                    if !self.reap()
                        && let Some(action) = self.schedule.time_up(clock::now())
                    {
                        self.act(action);
                    }
                }
                Received::Message(Message::Signal { number, from_terminal }) => {
                    self.forward(number, from_terminal);
                }
                Received::Message(Message::Hook(hook)) => {
                    self.hooks.push_back(hook);
                    self.run_next_hook();
                }
                Received::Message(_) => {}
                Received::Empty => return,
                Received::Closed => {
                    self.runner_is_gone = true;
                    self.stop();
                }
            }
        }
    }

    /// Starts the next hook, unless one is running or the command is finishing. A hook that fails to start is
    /// skipped.
    fn run_next_hook(&mut self) {
        if self.hook.is_some() || !self.schedule.is_working() || self.schedule.is_shutting_down() {
            return;
        }
        let Some(Hook { script, variables }) = self.hooks.pop_front() else { return };
        let latest = self.schedule.latest_start();
        let Ok(mut command) = launcher::command(OnLost::Kill, latest, &self.user_mask, Vec::new()) else {
            return;
        };
        command.args(shell(script)).envs(variables).process_group(0);
        // Standard output is reserved for the command.
        let output = io::stderr().as_fd().try_clone_to_owned();
        command.stdout(output.map_or_else(|_| Stdio::null(), Stdio::from));
        let Ok(null) = File::open("/dev/null") else { return };
        let Ok(mut launcher) = Launcher::spawn(command) else { return };
        let pid = launcher.pid.cast_signed();
        self.tree.adopt(pid);
        self.hook = Some(pid);
        launcher.proceed(null.into());
    }

    fn stop(&mut self) {
        self.notify_lost();
        if let Some(action) = self.schedule.stop(clock::now()) {
            self.act(action);
        }
    }

    fn act(&mut self, action: Action) {
        if self.schedule.cut_short() {
            self.notify_lost();
        } else if !self.schedule.timed_out() {
            self.report_leftovers(action);
        }
        let kill_at = self.schedule.next(clock::now());
        let signal = match action {
            Action::CleanUp if self.schedule.is_shutting_down() => {
                return self.tree.signal_others(Signal::TERM);
            }
            Action::CleanUp => return self.tree.clean_up(kill_at),
            Action::KillOthers => return self.tree.signal_others(Signal::KILL),
            Action::Signal(number) => Signal::from_named_raw(number).unwrap_or(Signal::TERM),
            Action::Kill => Signal::KILL,
        };
        self.tree.terminate(signal, kill_at);
        if signal == Signal::KILL && self.kill_timer.note_kill(clock::now()) {
            let survivors = Survivors::new(&self.tree.running(Instant::FAR));
            socket::send(&self.control, &Message::Survivors(survivors));
        }
    }

    /// Reports the processes that `action` is about to signal for the first time.
    fn report_leftovers(&mut self, action: Action) {
        let mut left = match self.spared.take() {
            // Another search would delay the kill.
            Some(spared) if action == Action::Kill => spared,
            _ => self.tree.leftovers(self.hook),
        };
        let spared = if self.schedule.is_shutting_down() {
            let shutting_down = self.tree.shutting_down();
            left.extract_if(.., |(pid, _)| shutting_down.contains(pid)).collect()
        } else if action == Action::CleanUp {
            let has_had_term = self.tree.has_had_term();
            left.extract_if(.., |(pid, _)| has_had_term(*pid)).collect()
        } else {
            Vec::new()
        };
        self.spared = Some(spared);
        // Last, because a process that has exited since the search is not among the spared ones either.
        left.retain(|&(pid, _)| !self.leftovers.contains(&pid) && !self.tree.has_exited(pid));
        // Work comes first, because only a few processes are named.
        left.sort_by_cached_key(|&(pid, _)| !self.tree.is_work(pid));
        let has_work =
            left.first().map_or_else(|| self.tree.has_unlisted_work(), |&(pid, _)| self.tree.is_work(pid));
        self.has_stopped_work |= has_work && !self.was_interrupted && pending_terminations().next().is_none();
        for (pid, name) in left {
            self.leftovers.insert(pid);
            if self.leftovers.len() <= Message::MAX_LEFTOVERS {
                socket::send(&self.control, &Message::Leftover { pid, name });
            }
        }
    }

    fn notify_lost(&mut self) {
        if let Some(pipe) = self.lost.take() {
            let _ = rustix::io::write(&pipe, b"lost\n");
        }
    }

    fn forward(&mut self, number: i32, from_terminal: bool) {
        let Some(signal) = Signal::from_named_raw(number) else { return };
        let is_fatal = is_termination(number);
        // The command may have ended in time without having been reaped yet.
        if is_fatal {
            self.reap();
            self.follow_work(clock::now());
        }
        // The run ends within seconds anyway. Work that died of this signal would pass for finished.
        if is_fatal && self.schedule.is_finishing() {
            return;
        }
        self.leaves_running &= !is_fatal;
        self.was_interrupted |= is_fatal;
        if is_fatal {
            self.schedule.interrupt(number, clock::now());
        }
        self.tree.keeping_track(is_fatal, self.schedule.next(clock::now()), || {
            self.send(signal, from_terminal);
            if is_fatal {
                // A stopped command handles the signal only once resumed.
                self.send(Signal::CONT, from_terminal);
            }
        });
    }

    fn send(&self, signal: Signal, from_terminal: bool) {
        // Job control always applies to the whole job.
        let is_private =
            self.signal_to == SignalTarget::Command && ![Signal::TSTP, Signal::CONT].contains(&signal);
        match (self.shared_group, Pid::from_raw(self.command_pid)) {
            // The terminal has sent it to the whole group already.
            (Some(_), _) if from_terminal => {}
            (_, Some(command_pid)) if is_private && self.status.is_none() => {
                let _ = rustix::process::kill_process(command_pid, signal);
            }
            _ => self.send_to_group(signal),
        }
    }

    fn send_to_group(&self, signal: Signal) {
        if signal == Signal::TERM {
            // Before sending, because a process that a handler starts has not had the signal.
            self.tree.note_term(self.shared_group.unwrap_or(self.command_pid));
        }
        match (self.shared_group, Pid::from_raw(self.command_pid)) {
            (Some(group), _) => self.tree.signal(signal, Some(group)),
            // The command's pid cannot be reused for another group until it is reaped.
            (None, Some(command_pid)) if self.status.is_none() => {
                let _ = kill_process_group(command_pid, signal);
            }
            (None, _) => self.tree.signal(signal, Some(self.command_pid)),
        }
    }

    /// Reaps exited children. Returns true once none remain.
    fn reap(&mut self) -> bool {
        self.wakeups.clear();
        loop {
            match self.tree.reap() {
                Ok(Some((pid, status))) if pid == self.command_pid => {
                    self.status = Some(exit_status(status));
                    self.executed = !self.launcher.never_executed();
                    // A terminal or a service manager signals the command directly, before the runner can tell us.
                    if let Some(signal) = pending_terminations().next() {
                        self.schedule.note_signal(signal as i32);
                    }
                    self.schedule.command_ended(clock::now());
                }
                Ok(Some((pid, _))) if Some(pid) == self.hook => {
                    self.hook = None;
                    self.run_next_hook();
                }
                Ok(Some(_)) => {}
                Ok(None) => return false,
                Err(NoChildren) => return true,
            }
        }
    }

    fn report_awaited(&self) {
        let awaited = self.tree.running(self.schedule.next(clock::now()));
        for (pid, name) in awaited.into_iter().take(Message::MAX_LEFTOVERS) {
            socket::send(&self.control, &Message::Awaited { pid, name });
        }
    }

    fn report(&self) {
        if self.status.is_none() {
            // Waiting has failed, so nothing shows that the processes have exited.
            self.tree.terminate(Signal::KILL, clock::now());
        }
        // A terminal or a service manager signals the work directly, so its exit does not show that it has finished.
        let is_work_signalled = self.has_awaited_work && pending_terminations().next().is_some();
        let report = Report {
            status: self.status.map(|status| self.schedule.result(status)),
            executed: self.executed,
            cut_short: self.schedule.cut_short(),
            timed_out: self.schedule.timed_out(),
            leftovers: u32::try_from(self.leftovers.len()).unwrap_or(u32::MAX),
            has_stopped_work: self.has_stopped_work || is_work_signalled,
            signal_before_success: self.status.and_then(|status| self.schedule.signal_before_success(status)),
            reaped_at: clock::now(),
        };
        socket::send(&self.control, &Message::Done(report));
    }
}

/// The termination signals that were sent to the guardian itself, which blocks them.
fn pending_terminations() -> impl Iterator<Item = nix::sys::signal::Signal> {
    // A blocked signal becomes pending even if it is ignored, as under `nohup`.
    nix::sys::signal::Signal::iterator()
        .filter(|&signal| is_termination(signal as i32) && is_pending(signal))
        .filter(|&signal| !ignored_among(&[signal]).contains(signal))
}

/// Reads the messages queued before the start, and returns the signals that the command missed. Fails if the
/// command would run without the lock, however briefly.
fn drain_before_start(control: &OwnedFd, schedule: &mut StopSchedule) -> io::Result<Vec<i32>> {
    let too_late = || io::Error::from(rustix::io::Errno::TIME);
    let mut signals = Vec::new();
    loop {
        match socket::receive(control) {
            Received::Message(Message::Deadline(at)) => schedule.renewed(at),
            Received::Message(Message::Signal { number, .. }) => signals.push(number),
            Received::Message(Message::Stop) | Received::Closed => return Err(too_late()),
            Received::Message(_) => {}
            Received::Empty if clock::now() >= schedule.latest_start() => return Err(too_late()),
            Received::Empty => return Ok(signals),
        }
    }
}
