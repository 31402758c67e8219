//! The front: the process that the shell sees when there is a terminal.
//!
//! A shell considers a job stopped when its direct child stops, but the runner must keep renewing the lock.
//! So the runner is a child of the front, in a separate process group that the terminal does not signal. The
//! command joins the front's group, where ^C, ^Z, `fg` and `bg` reach it as usual.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, Read as _, Seek as _, Write as _};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use leasehold::clock;
use nix::sys::signal::{SIGCHLD, SIGCONT, SIGTSTP, SIGTTOU, SigSet, SigmaskHow};
use nix::sys::signalfd::{SfdFlags, SignalFd, siginfo};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::io::Errno;
use rustix::process::{Signal, getpgid, getpid, kill_process};

use super::family::{Family, NoneLeft};
use super::guardian::ended;
use super::signals::{self, PASSED_ON};
use super::wire::{self, Message};
use crate::exit::{self, Ended};
use crate::plan::RunPlan;
use crate::status::say;

pub(crate) type Input = OwnedFd;

/// Converts bytes to an argument or environment value.
pub(crate) fn os_string(bytes: &[u8]) -> OsString {
    OsStr::from_bytes(bytes).into()
}

/// What a runner inherits from the process that started it.
#[derive(Debug)]
pub(crate) struct Surroundings {
    /// The command's standard input.
    pub(crate) stdin: Input,
    /// The process group for the command to join; `None` creates a new one.
    pub(crate) group: Option<i32>,
    /// The connection to the front.
    pub(crate) front: Option<OwnedFd>,
}

impl Surroundings {
    /// For a runner that the user started directly, without a terminal.
    pub(crate) fn bare() -> io::Result<Self> {
        Ok(Self { stdin: io::stdin().as_fd().try_clone_to_owned()?, group: None, front: None })
    }
}

/// Whether this process has a controlling terminal.
pub(crate) fn has_terminal() -> bool {
    File::open("/dev/tty").is_ok()
}

/// Starts the runner with the user's arguments and forwards signals to it until it exits.
pub(crate) fn as_front(typed: &[OsString], plan: &RunPlan) -> io::Result<Ended> {
    let (here, there) = wire::pair()?;
    let stdin = io::stdin().as_fd().try_clone_to_owned()?;
    // Passed in a memfd, so that a password in the store URL does not appear on a second command line.
    let mut arguments = File::from(memfd_create("leasehold arguments", MemfdFlags::CLOEXEC)?);
    for argument in typed {
        arguments.write_all(argument.as_bytes())?;
        arguments.write_all(b"\0")?;
    }
    arguments.rewind()?;
    wire::hand_over(&here, &[&stdin, &arguments.into()])?;
    drop(stdin);

    let family = Family::found();
    let group = getpgid(None)?.as_raw_nonzero();
    // Block signals first, so that the runner learns of an early ^Z and does not start the command in a
    // stopped job.
    let (arrivals, users_mask) = Arrivals::hold_back()?;
    let mut command = Command::new(super::SELF);
    command.arg0(super::RUNNER).arg(group.to_string()).arg(signals::bits(&users_mask).to_string());
    let runner = command
        .stdin(Stdio::from(there))
        .process_group(0)
        .spawn()
        .map_err(|error| io::Error::other(super::cannot_start(&error)))?
        .id();
    let runner = i32::try_from(runner).map_err(io::Error::other)?;
    drop(command);
    let nowhere = File::options().read(true).write(true).open("/dev/null")?;
    rustix::stdio::dup2_stdin(&nowhere)?;
    rustix::stdio::dup2_stdout(&nowhere)?;

    loop {
        if let Some(ended) = reaped(&family, runner) {
            return Ok(after(&family, ended, plan));
        }
        if let Some(arrival) = arrivals.next()? {
            pass_on(&here, &family, &arrival)?;
        }
    }
}

/// The front's incoming signals. SIGTSTP is left pending, so that a SIGCONT cancels it.
struct Arrivals {
    others: SignalFd,
    stops: SignalFd,
    marks: SignalFd,
}

impl Arrivals {
    /// Blocks the signals. Also returns the previous mask.
    fn hold_back() -> io::Result<(Self, SigSet)> {
        let mut others: SigSet = PASSED_ON.into_iter().filter(|&signal| signal != SIGTSTP).collect();
        others.add(SIGCHLD);
        let stops = SigSet::from(SIGTSTP);
        let users_mask = (others | stops).thread_swap_mask(SigmaskHow::SIG_BLOCK)?;
        let open = |signals| SignalFd::with_flags(signals, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK);
        let arrivals =
            Self { others: open(&others)?, stops: open(&stops)?, marks: open(&SigSet::from(SIGTTOU))? };
        Ok((arrivals, users_mask))
    }

    /// Waits for a signal; `None` if it was cancelled. SIGTSTP comes last, so that earlier signals are
    /// forwarded before this process stops.
    fn next(&self) -> io::Result<Option<siginfo>> {
        let mut fds =
            [&self.others, &self.stops].map(|fd| PollFd::from_borrowed_fd(fd.as_fd(), PollFlags::IN));
        match poll(&mut fds, None) {
            Ok(_) if fds[0].revents().is_empty() => self.last_stop(),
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
    fn last_stop(&self) -> io::Result<Option<siginfo>> {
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

fn pass_on(runner: &OwnedFd, family: &Family, arrival: &siginfo) -> io::Result<()> {
    /// The `si_code` of a signal generated by the kernel, which here means the terminal.
    const SI_KERNEL: i32 = 0x80;
    let number = i32::try_from(arrival.ssi_signo).unwrap_or(0);
    if number == SIGCHLD as i32 {
        return Ok(());
    }
    wire::tell(runner, Message::Signal(number, arrival.ssi_code == SI_KERNEL));
    if number == SIGTSTP as i32 {
        if !family.has_a_shell() {
            // No shell would resume us, so cancel the stop. This SIGCONT is forwarded like any other.
            kill_process(getpid(), Signal::CONT)?;
        }
        let stop: SigSet = [SIGTSTP].into_iter().collect();
        stop.thread_unblock()?;
        stop.thread_block()?;
        if !signals::waits_here(SIGCONT) {
            // The kernel ignored the stop because our group is orphaned. It may still stop the command, whose
            // guardian looks like a shell, and then nothing else would resume it.
            wire::tell(runner, Message::Signal(SIGCONT as i32, false));
        }
    }
    Ok(())
}

fn reaped(family: &Family, runner: i32) -> Option<Ended> {
    while let Ok(Some((pid, status))) = family.reap() {
        if pid == runner {
            return Some(ended(status));
        }
    }
    None
}

/// Handles the runner's exit. If the runner was killed, the guardian is now our child and is stopping the
/// command.
fn after(family: &Family, runner: Ended, plan: &RunPlan) -> Ended {
    let number = match runner {
        Ended::Signal(number) if !signals::is_interrupt(number) => number,
        // The runner handles interrupts: it dies of one only before or after its work.
        ended => return ended,
    };
    say(&format!(
        "the process that held the lock {} was killed by signal {number}; stopping the command",
        crate::plan::title(&plan.wanted.names)
    ));
    let patience = clock::now().plus(plan.leash.kill_after).plus(plan.leash.margin).plus(plan.leash.linger);
    while plan.leash.on_lost == crate::plan::OnLost::Ignore || clock::now() < patience {
        match family.reap() {
            Err(NoneLeft) => return exit::LOST.into(),
            Ok(Some(_)) => {}
            Ok(None) => pollster::block_on(clock::sleep(crate::plan::Leash::KILL_AGAIN)),
        }
    }
    family.destroy(None);
    exit::LOST.into()
}

/// Initialises a runner that a front started. Returns the user's arguments and the context.
pub(crate) fn behind(arguments: &[OsString]) -> io::Result<(Vec<OsString>, Surroundings)> {
    let by_hand = || io::Error::other("started by hand?");
    let number = |at: usize| arguments.get(at).and_then(|digits| digits.to_str()?.parse::<u64>().ok());
    let group = number(0).and_then(|group| i32::try_from(group).ok()).ok_or_else(by_hand)?;
    // Undo the front's signal mask.
    let mut users_mask = number(1).map(signals::mask).ok_or_else(by_hand)?;
    // Allow messages to be written from the background, even with `stty tostop`.
    users_mask.add(SIGTTOU);
    users_mask.thread_set_mask()?;
    let front = io::stdin().as_fd().try_clone_to_owned()?;
    let [stdin, typed] = <[OwnedFd; 2]>::try_from(wire::take_over(&front)?).map_err(|_| by_hand())?;
    let mut text = Vec::new();
    File::from(typed).read_to_end(&mut text)?;
    let mut typed: Vec<OsString> =
        text.split(|&byte| byte == 0).map(|part| OsStr::from_bytes(part).into()).collect();
    typed.pop();
    Ok((typed, Surroundings { stdin, group: Some(group), front: Some(front) }))
}
