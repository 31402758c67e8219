//! The guardian: the command's parent, which enforces a deadline even if the runner dies or hangs.
//!
//! It shares a job with the command, and has the only handle to it. If it dies, Windows kills the job. No signal
//! can ask a process to stop, so where Unix sends one, it kills.

use std::collections::VecDeque;
use std::ffi::OsString;
use std::io;
use std::mem::ManuallyDrop;
use std::process::{Child, Stdio};

use leasehold::clock;

use super::channel::Channel;
use super::console::Signals;
use super::job::{Job, KILLED};
use super::processes::{names, survivors, watch_process};
use super::program::{command_for, exit_status, report_failure, shell};
use crate::child::policy::{OnLost, StopPolicy};
use crate::child::process::Process;
use crate::child::protocol::{GuardianConfig, Hook, Message, Report};
use crate::child::role::{parse_helper, started_manually};
use crate::child::schedule::StopSchedule;
use crate::child::survivors::KillTimer;
use crate::exit::ExitStatus;

/// The first argument of a guardian.
pub(super) const NAME: &str = "leasehold-guardian";
/// `ERROR_TIMEOUT`: the lease expired before the command could start.
pub(super) const TIMED_OUT: i32 = 1460;

pub(super) fn main(arguments: &[OsString]) -> io::Result<()> {
    let ((config, pipe), program): ((GuardianConfig, String), _) = parse_helper(arguments)?;
    if program.is_empty() {
        return Err(started_manually());
    }
    // The exit closes it. Doing so earlier would kill this process too.
    let job = ManuallyDrop::new(Job::new()?);
    tokio::runtime::Builder::new_current_thread().enable_io().build()?.block_on(async {
        let _survives_interrupts = Signals::listen(None)?;
        let mut control = Channel::connect(&pipe)?;
        let last = match Guardian::start(&config, program, &job, &mut control).await {
            Ok(Start::Running(mut guardian)) => guardian.serve().await.map(Message::Done),
            Ok(Start::Failed(report)) => Ok(Message::Done(report)),
            Err(error) => Ok(Message::Failed(error.raw_os_error().unwrap_or(0))),
        };
        // Without a last message, the runner reports that the guardian died.
        let Ok(last) = last else { return job.set_kills_on_close(true) };
        control.send(&last);
        control.close().await;
        Ok(())
    })
}

enum Start<'a> {
    Running(Box<Guardian<'a>>),
    /// The run was interrupted, or the program cannot be executed and the reason is printed.
    Failed(Report),
}

/// What becomes of the processes in the job.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fate {
    /// They stay if the command exits normally.
    Spared,
    Awaited,
    Killed,
}

struct Guardian<'a> {
    control: &'a mut Channel,
    runner_is_gone: bool,
    job: &'a Job,
    schedule: StopSchedule,
    command: Child,
    exit: Process,
    status: Option<ExitStatus>,
    fate: Fate,
    /// How many processes the command left running.
    leftovers: u32,
    /// Queued hooks, which run one at a time.
    hooks: VecDeque<Hook>,
    hook: Option<Child>,
}

impl<'a> Guardian<'a> {
    async fn start(
        config: &GuardianConfig,
        program: &[OsString],
        job: &'a Job,
        control: &'a mut Channel,
    ) -> io::Result<Start<'a>> {
        let mut schedule = StopSchedule::new(config.policy, config.deadline);
        control.send(&Message::Ready);
        loop {
            match control.next().await.unwrap_or(Message::Stop) {
                Message::Ready => break,
                Message::Deadline(at) => schedule.renewed(at),
                Message::Stop => return Err(io::Error::from_raw_os_error(TIMED_OUT)),
                Message::Signal { number, .. } => {
                    let status = ExitStatus::Signal(u8::try_from(number).unwrap_or(u8::MAX));
                    return Ok(Start::Failed(Report { executed: false, ..report(&schedule, status, 0) }));
                }
                _ => {}
            }
        }
        job.set_kills_on_close(config.policy.on_lost != OnLost::Ignore)?;
        job.add_this_process()?;
        let mut command = command_for(program);
        if clock::now() >= schedule.latest_start() {
            return Err(io::Error::from_raw_os_error(TIMED_OUT));
        }
        let command = match command.spawn() {
            Ok(child) => child,
            Err(error) => {
                let status = report_failure(&command, &error).into();
                return Ok(Start::Failed(Report { executed: false, ..report(&schedule, status, 0) }));
            }
        };
        control.send(&Message::Started(command.id()));
        let exit =
            watch_process(command.id().cast_signed()).inspect_err(|_| drop(job.set_kills_on_close(true)))?;
        Ok(Start::Running(Box::new(Self {
            control,
            runner_is_gone: false,
            job,
            schedule,
            command,
            exit,
            status: None,
            fate: if config.leaves_running { Fate::Spared } else { Fate::Awaited },
            leftovers: 0,
            hooks: VecDeque::new(),
            hook: None,
        })))
    }

    /// Returns once the job is empty or may be left. Fails if it cannot kill all members itself.
    async fn serve(&mut self) -> io::Result<Report> {
        let mut kill_timer = KillTimer::default();
        loop {
            // After a pause, a later deadline may be queued.
            while clock::now() >= self.schedule.next(clock::now())
                && let Some(message) = self.control.arrived().await
            {
                self.handle(Some(message))?;
            }
            self.reap()?;
            if let Some(status) = self.status
                && (self.job.is_empty() || self.leave(status)?)
            {
                return Ok(report(&self.schedule, status, self.leftovers));
            }
            if self.schedule.due(clock::now()).is_some() {
                self.condemn();
            }
            if self.fate == Fate::Killed {
                self.job.kill()?;
                if kill_timer.note_kill(clock::now()) {
                    let pids = self.job.members().unwrap_or_default();
                    self.control.send(&Message::Survivors(survivors(pids)));
                }
            }
            if self.schedule.take_reminder(clock::now()) {
                self.report_awaited();
            }
            self.run_next_hook();
            let mut until = self.schedule.next(clock::now());
            // Only the command's exit is reported.
            if self.status.is_some() || self.hook.is_some() || self.fate == Fate::Killed {
                until = until.min(clock::now().plus(StopPolicy::KILL_INTERVAL));
            }
            tokio::select! {
                biased;
                message = self.control.next(), if !self.runner_is_gone => self.handle(message)?,
                () = self.exit.exited(), if self.status.is_none() => {}
                () = clock::sleep_until(until) => {}
            }
        }
    }

    fn handle(&mut self, message: Option<Message>) -> io::Result<()> {
        self.runner_is_gone = message.is_none();
        // The command may have ended in time.
        self.reap()?;
        if let Some(Message::Signal { number, .. }) = &message {
            self.schedule.interrupt(*number, clock::now());
        }
        let is_stopped = match message.unwrap_or(Message::Stop) {
            Message::Stop => self.schedule.stop(clock::now()).is_some(),
            Message::TimeUp => self.schedule.time_up(clock::now()).is_some(),
            // The console has told the command, which may now clean up.
            Message::Signal { from_terminal: true, .. } => {
                if self.fate == Fate::Spared {
                    self.fate = Fate::Awaited;
                }
                false
            }
            Message::Signal { .. } => true,
            Message::Deadline(at) => {
                self.schedule.renewed(at);
                false
            }
            Message::Hook(hook) => {
                self.hooks.push_back(hook);
                false
            }
            _ => false,
        };
        if is_stopped {
            self.condemn();
        }
        Ok(())
    }

    fn reap(&mut self) -> io::Result<()> {
        if self.status.is_none()
            && let Some(status) = self.command.try_wait()?.map(exit_status)
        {
            let was_killed = self.fate == Fate::Killed && status == ExitStatus::Code(KILLED);
            self.status = Some(if was_killed { ExitStatus::Signal(9) } else { status });
            self.schedule.command_ended(clock::now());
        }
        self.hook.take_if(|hook| !matches!(hook.try_wait(), Ok(None)));
        Ok(())
    }

    /// Lets the remaining processes outlive the guardian, if they may.
    fn leave(&mut self, status: ExitStatus) -> io::Result<bool> {
        if self.fate != Fate::Spared || !matches!(status, ExitStatus::Code(_)) {
            return Ok(false);
        }
        if let Some(hook) = &mut self.hook {
            let _ = hook.kill();
        }
        self.job.set_kills_on_close(false).map(|()| true)
    }

    /// Decides to kill the job, and reports what a finished command has left in it.
    fn condemn(&mut self) {
        if std::mem::replace(&mut self.fate, Fate::Killed) == Fate::Killed || self.status.is_none() {
            return;
        }
        let mut left = self.job.members().unwrap_or_default();
        left.retain(|&pid| self.hook.as_ref().is_none_or(|hook| hook.id() != pid));
        self.leftovers = u32::try_from(left.len()).unwrap_or(u32::MAX);
        let mut names = names();
        for pid in left.into_iter().take(Message::MAX_LEFTOVERS) {
            let name = names.remove(&pid).unwrap_or_default();
            self.control.send(&Message::Leftover { pid: pid.cast_signed(), name });
        }
    }

    fn report_awaited(&mut self) {
        let mut names = names();
        for pid in self.job.members().unwrap_or_default().into_iter().take(Message::MAX_LEFTOVERS) {
            let name = names.remove(&pid).unwrap_or_default();
            self.control.send(&Message::Awaited { pid: pid.cast_signed(), name });
        }
    }

    /// Starts the next hook, unless one is running or the command is finishing. A hook that fails to start is
    /// skipped.
    fn run_next_hook(&mut self) {
        if self.hook.is_some() || !self.schedule.is_working() || self.fate == Fate::Killed {
            return;
        }
        let Some(Hook { script, variables }) = self.hooks.pop_front() else { return };
        // Standard output is reserved for the command.
        self.hook = command_for(&shell(script))
            .envs(variables)
            .stdin(Stdio::null())
            .stdout(io::stderr())
            .spawn()
            .ok();
    }
}

fn report(schedule: &StopSchedule, status: ExitStatus, leftovers: u32) -> Report {
    let (cut_short, timed_out) = (schedule.cut_short(), schedule.timed_out());
    let signal_before_success = schedule.signal_before_success(status);
    let status = Some(schedule.result(status));
    // Windows has no sessions, so work cannot be told from a daemon.
    let has_stopped_work = false;
    Report {
        status,
        executed: true,
        cut_short,
        timed_out,
        leftovers,
        has_stopped_work,
        signal_before_success,
        reaped_at: clock::now(),
    }
}
