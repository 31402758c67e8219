//! The front: the process that the shell sees when there is a terminal.
//!
//! A shell considers a job stopped when its direct child stops, but the runner must keep renewing the lock.
//! So the runner is a child of the front, in a separate process group that the terminal does not signal. The
//! command joins the front's group, where ^C, ^Z, `fg` and `bg` reach it as usual.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Seek as _, Write as _};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::process::CommandExt as _;
use std::process::Stdio;

use leasehold::clock;
use nix::sys::signal::{SIGCHLD, SIGCONT, SIGTSTP, SIGTTOU, SigSet, SigmaskHow};
use nix::sys::signalfd::{SfdFlags, SignalFd, siginfo};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::io::Errno;
use rustix::process::{Signal, getpgid, getpid, kill_process};
use serde::{Deserialize, Serialize};

use super::dispositions::{ignored_among, is_pending};
use super::packets::socket_pair;
use super::tree::ProcessTree;
use crate::child::command::cannot_start;
use crate::child::policy::{OnLost, StopPolicy};
use crate::child::protocol::Message;
use crate::child::role::{Role, RunnerContext, parse_helper, started_manually};
use crate::child::unix::files::release_stdio;
use crate::child::unix::helper::{self, RUNNER};
use crate::child::unix::signals::{self, FORWARDED};
use crate::child::unix::socket;
use crate::child::unix::wait::{NoChildren, exit_status};
use crate::exit::{self, ExitStatus};
use crate::output::log;

#[derive(Serialize, Deserialize)]
struct RunnerConfig {
    /// The front's process group.
    group: i32,
    /// The signal mask that the front was started with.
    blocked_signals: u64,
}

/// Starts the runner with the user's arguments and forwards signals to it until it exits. `None` without a
/// controlling terminal, where this process can be the runner. Any other thread must block all signals.
pub(crate) fn run_front(
    argv: &[OsString],
    policy: StopPolicy,
    lock_names: &str,
) -> io::Result<Option<ExitStatus>> {
    if File::open("/dev/tty").is_err() {
        return Ok(None);
    }
    let (local, remote) = socket_pair()?;
    let stdin = io::stdin().as_fd().try_clone_to_owned()?;
    // Passed in a memfd, so that a password in the store URL does not appear on a second command line.
    let mut arguments = File::from(memfd_create("leasehold arguments", MemfdFlags::CLOEXEC)?);
    arguments.write_all(&serde_json::to_vec(argv)?)?;
    arguments.rewind()?;
    socket::send_fds(&local, &[&stdin, &arguments.into()])?;
    drop(stdin);

    let tree = ProcessTree::track();
    let group = getpgid(None)?.as_raw_nonzero().get();
    // Block signals first, so that the runner learns of an early ^Z and does not start the command in a
    // stopped job.
    let (incoming, user_mask) = FrontSignals::block()?;
    let config = RunnerConfig { group, blocked_signals: signals::bits(&user_mask) };
    let mut command = helper::command(RUNNER, &config)?;
    let runner = command
        .stdin(Stdio::from(remote))
        .process_group(0)
        .spawn()
        .map_err(|error| io::Error::other(cannot_start(&error)))?
        .id();
    let runner = i32::try_from(runner).map_err(io::Error::other)?;
    drop(command);
    release_stdio()?;

    loop {
        if let Some(status) = reap_runner(&tree, runner)? {
            return Ok(Some(handle_runner_exit(&tree, status, policy, lock_names)));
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
        // A blocked signal would be received even if it is ignored, as under `nohup`.
        let ignored = ignored_among(&FORWARDED);
        let mut others: SigSet =
            FORWARDED.into_iter().filter(|&signal| signal != SIGTSTP && !ignored.contains(signal)).collect();
        others.add(SIGCONT);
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
    socket::send(runner, &Message::Signal { number, from_terminal: info.ssi_code == SI_KERNEL });
    if number == SIGTSTP as i32 {
        if !tree.has_job_control() {
            // No shell would resume us, so cancel the stop. This SIGCONT is forwarded like any other.
            kill_process(getpid(), Signal::CONT)?;
        }
        let stop: SigSet = [SIGTSTP].into_iter().collect();
        stop.thread_unblock()?;
        stop.thread_block()?;
        if !is_pending(SIGCONT) {
            // The kernel ignored the stop because our group is orphaned. It may still stop the command, whose
            // guardian looks like a shell, and then nothing else would resume it.
            socket::send(runner, &Message::Signal { number: SIGCONT as i32, from_terminal: false });
        }
    }
    Ok(())
}

fn reap_runner(tree: &ProcessTree, runner: i32) -> io::Result<Option<ExitStatus>> {
    let missing = |NoChildren| io::Error::other("the system did not report the exit status of the run");
    while let Some((pid, status)) = tree.reap().map_err(missing)? {
        if pid == runner {
            return Ok(Some(exit_status(status)));
        }
    }
    Ok(None)
}

/// Handles the runner's exit. If the runner was killed, the guardian is now our child and is stopping the
/// command.
fn handle_runner_exit(
    tree: &ProcessTree,
    runner: ExitStatus,
    policy: StopPolicy,
    lock_names: &str,
) -> ExitStatus {
    let number = match runner {
        ExitStatus::Signal(number) if !signals::is_interrupt(number) => number,
        // The runner handles interrupts: it dies of one only before or after its work.
        status => return status,
    };
    log(&format!(
        "the process that held the lock {lock_names} was killed by signal {number}; stopping the command"
    ));
    let deadline = clock::now().plus(policy.kill_after).plus(policy.margin).plus(policy.linger);
    while policy.on_lost == OnLost::Ignore || clock::now() < deadline {
        match tree.reap() {
            Err(NoChildren) => return exit::LOST.into(),
            Ok(Some(_)) => {}
            Ok(None) => pollster::block_on(clock::sleep(StopPolicy::KILL_INTERVAL)),
        }
    }
    tree.destroy(None, |survivors| log(&survivors.warning()));
    exit::LOST.into()
}

/// Initialises a runner that a front started.
pub(crate) fn become_runner(arguments: &[OsString]) -> io::Result<Role> {
    let (RunnerConfig { group, blocked_signals }, _) = parse_helper(arguments)?;
    // Undo the front's signal mask.
    let mut user_mask = signals::mask(blocked_signals);
    // Allow messages to be written from the background, even with `stty tostop`.
    user_mask.add(SIGTTOU);
    user_mask.thread_set_mask()?;
    let front = io::stdin().as_fd().try_clone_to_owned()?;
    let [stdin, argv] =
        <[OwnedFd; 2]>::try_from(socket::receive_fds(&front)?).map_err(|_| started_manually())?;
    let argv = serde_json::from_str(&io::read_to_string(File::from(argv))?)?;
    Ok(Role::Runner(argv, RunnerContext { stdin, group: Some(group), front: Some(front) }))
}
