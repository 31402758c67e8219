//! The front: the process that the shell sees when there is a terminal.
//!
//! A shell considers a job stopped when its direct child stops, but the runner must keep renewing the lock.
//! So the runner is a child of the front, in a separate process group that the terminal does not signal. The
//! command joins the front's group, where ^C, ^Z, `fg` and `bg` reach it as usual.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, Read as _, Seek as _, Write as _};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};

use leasehold::clock;
use nix::sys::signal::{SIGCHLD, SIGCONT, SIGTSTP, SIGTTOU, SigSet, SigmaskHow};
use nix::sys::signalfd::{SfdFlags, SignalFd, siginfo};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::io::Errno;
use rustix::process::{Signal, getpgid, getpid, kill_process};

use super::helper::{RUNNER, SELF};
use super::signals::{self, FORWARDED};
use super::socket::{self, Message};
use super::tree::{NoChildren, ProcessTree, exit_status};
use crate::child::command::cannot_start;
use crate::child::policy::{OnLost, StopPolicy};
use crate::child::role::RunnerContext;
use crate::commands::run::plan::RunPlan;
use crate::exit::{self, ExitStatus};
use crate::output::{log, text};

/// Whether this process has a controlling terminal.
pub(crate) fn has_terminal() -> bool {
    File::open("/dev/tty").is_ok()
}

/// Starts the runner with the user's arguments and forwards signals to it until it exits.
pub(crate) fn run_front(argv: &[OsString], plan: &RunPlan) -> io::Result<ExitStatus> {
    let (local, remote) = socket::pair()?;
    let stdin = io::stdin().as_fd().try_clone_to_owned()?;
    // Passed in a memfd, so that a password in the store URL does not appear on a second command line.
    let mut arguments = File::from(memfd_create("leasehold arguments", MemfdFlags::CLOEXEC)?);
    for argument in argv {
        arguments.write_all(argument.as_bytes())?;
        arguments.write_all(b"\0")?;
    }
    arguments.rewind()?;
    socket::send_fds(&local, &[&stdin, &arguments.into()])?;
    drop(stdin);

    let tree = ProcessTree::track();
    let group = getpgid(None)?.as_raw_nonzero();
    // Block signals first, so that the runner learns of an early ^Z and does not start the command in a
    // stopped job.
    let (incoming, user_mask) = FrontSignals::block()?;
    let mut command = Command::new(SELF);
    command.arg0(RUNNER).arg(group.to_string()).arg(signals::bits(&user_mask).to_string());
    let runner = command
        .stdin(Stdio::from(remote))
        .process_group(0)
        .spawn()
        .map_err(|error| io::Error::other(cannot_start(&error)))?
        .id();
    let runner = i32::try_from(runner).map_err(io::Error::other)?;
    drop(command);
    let null = File::options().read(true).write(true).open("/dev/null")?;
    rustix::stdio::dup2_stdin(&null)?;
    rustix::stdio::dup2_stdout(&null)?;

    loop {
        if let Some(ended) = reap_runner(&tree, runner) {
            return Ok(handle_runner_exit(&tree, ended, plan));
        }
        if let Some(info) = incoming.next()? {
            forward(&local, &tree, &info)?;
        }
    }
}

/// The front's incoming signals. SIGTSTP is left pending, so that a SIGCONT cancels it.
struct FrontSignals {
    others: SignalFd,
    stops: SignalFd,
    marks: SignalFd,
}

impl FrontSignals {
    /// Blocks the signals. Also returns the previous mask.
    fn block() -> io::Result<(Self, SigSet)> {
        let mut others: SigSet = FORWARDED.into_iter().filter(|&signal| signal != SIGTSTP).collect();
        others.add(SIGCHLD);
        let stops = SigSet::from(SIGTSTP);
        let user_mask = (others | stops).thread_swap_mask(SigmaskHow::SIG_BLOCK)?;
        let open = |signals| SignalFd::with_flags(signals, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK);
        let incoming =
            Self { others: open(&others)?, stops: open(&stops)?, marks: open(&SigSet::from(SIGTTOU))? };
        Ok((incoming, user_mask))
    }

    /// Waits for a signal; `None` if it was cancelled. SIGTSTP comes last, so that earlier signals are
    /// forwarded before this process stops.
    fn next(&self) -> io::Result<Option<siginfo>> {
        let mut fds =
            [&self.others, &self.stops].map(|fd| PollFd::from_borrowed_fd(fd.as_fd(), PollFlags::IN));
        match poll(&mut fds, None) {
            Ok(_) if fds[0].revents().is_empty() => self.pending_stop(),
            Ok(_) => Ok(self.others.read_signal()?),
            Err(Errno::INTR) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// The pending SIGTSTP, unless a SIGCONT has cancelled it.
    ///
    /// To learn the sender, the signal must be consumed and raised again. Raising it discards a SIGCONT that
    /// arrived in between, which would leave us stopped forever. Since SIGCONT cancels every pending stop
    /// signal, a pending SIGTTOU serves as a marker to detect this. SIGTTOU is blocked only here: at other
    /// times it must stop the whole job when the command uses the terminal from the background.
    fn pending_stop(&self) -> io::Result<Option<siginfo>> {
        let mask = SigSet::from(SIGTTOU).thread_swap_mask(SigmaskHow::SIG_BLOCK)?;
        kill_process(getpid(), Signal::TTOU)?;
        let stop = self.stops.read_signal()?;
        if stop.is_some() {
            kill_process(getpid(), Signal::TSTP)?;
        }
        let is_marked = self.marks.read_signal()?.is_some();
        mask.thread_set_mask()?;
        if stop.is_none() || !is_marked {
            // Restore the SIGCONT that may have been discarded. It also cancels the re-raised SIGTSTP.
            kill_process(getpid(), Signal::CONT)?;
            return Ok(None);
        }
        Ok(stop)
    }
}

fn forward(runner: &OwnedFd, tree: &ProcessTree, info: &siginfo) -> io::Result<()> {
    /// The `si_code` of a signal generated by the kernel, which here means the terminal.
    const SI_KERNEL: i32 = 0x80;
    let number = i32::try_from(info.ssi_signo).unwrap_or(0);
    if number == SIGCHLD as i32 {
        return Ok(());
    }
    socket::send(runner, Message::Signal(number, info.ssi_code == SI_KERNEL));
    if number == SIGTSTP as i32 {
        if !tree.has_job_control() {
            // No shell would resume us, so cancel the stop. This SIGCONT is forwarded like any other.
            kill_process(getpid(), Signal::CONT)?;
        }
        let stop: SigSet = [SIGTSTP].into_iter().collect();
        stop.thread_unblock()?;
        stop.thread_block()?;
        if !signals::is_pending(SIGCONT) {
            // The kernel ignored the stop because our group is orphaned. It may still stop the command, whose
            // guardian looks like a shell, and then nothing else would resume it.
            socket::send(runner, Message::Signal(SIGCONT as i32, false));
        }
    }
    Ok(())
}

fn reap_runner(tree: &ProcessTree, runner: i32) -> Option<ExitStatus> {
    while let Ok(Some((pid, status))) = tree.reap() {
        if pid == runner {
            return Some(exit_status(status));
        }
    }
    None
}

/// Handles the runner's exit. If the runner was killed, the guardian is now our child and is stopping the
/// command.
fn handle_runner_exit(tree: &ProcessTree, runner: ExitStatus, plan: &RunPlan) -> ExitStatus {
    let number = match runner {
        ExitStatus::Signal(number) if !signals::is_interrupt(number) => number,
        // The runner handles interrupts: it dies of one only before or after its work.
        ended => return ended,
    };
    log(&format!(
        "the process that held the lock {} was killed by signal {number}; stopping the command",
        text::names(&plan.lock.names)
    ));
    let deadline =
        clock::now().plus(plan.policy.kill_after).plus(plan.policy.margin).plus(plan.policy.linger);
    while plan.policy.on_lost == OnLost::Ignore || clock::now() < deadline {
        match tree.reap() {
            Err(NoChildren) => return exit::LOST.into(),
            Ok(Some(_)) => {}
            Ok(None) => pollster::block_on(clock::sleep(StopPolicy::KILL_INTERVAL)),
        }
    }
    tree.destroy(None);
    exit::LOST.into()
}

/// Initialises a runner that a front started. Returns the user's arguments and the context.
pub(crate) fn become_runner(arguments: &[OsString]) -> io::Result<(Vec<OsString>, RunnerContext)> {
    let by_hand = || io::Error::other("started by hand?");
    let number = |at: usize| arguments.get(at).and_then(|digits| digits.to_str()?.parse::<u64>().ok());
    let group = number(0).and_then(|group| i32::try_from(group).ok()).ok_or_else(by_hand)?;
    // Undo the front's signal mask.
    let mut user_mask = number(1).map(signals::mask).ok_or_else(by_hand)?;
    // Allow messages to be written from the background, even with `stty tostop`.
    user_mask.add(SIGTTOU);
    user_mask.thread_set_mask()?;
    let front = io::stdin().as_fd().try_clone_to_owned()?;
    let [stdin, argv] = <[OwnedFd; 2]>::try_from(socket::receive_fds(&front)?).map_err(|_| by_hand())?;
    let mut text = Vec::new();
    File::from(argv).read_to_end(&mut text)?;
    let mut argv: Vec<OsString> =
        text.split(|&byte| byte == 0).map(|bytes| OsStr::from_bytes(bytes).into()).collect();
    argv.pop();
    Ok((argv, RunnerContext { stdin, group: Some(group), front: Some(front) }))
}
