//! The process that the shell sees when there is a terminal, and the hand-over to the runner behind it.
//!
//! A shell takes a job for stopped when the process that it started has stopped. The runner must not stop, or nobody
//! would renew the lock. So on a terminal the runner is a child of the front, in a process group of its own, out of reach
//! of the terminal; the command joins the group of the front, and ^C, ^Z, `fg` and `bg` reach it as from the shell.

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

/// A standard input that was taken up.
pub(crate) type Input = OwnedFd;

/// Bytes as the system takes them for an argument or a variable.
pub(crate) fn os_string(bytes: &[u8]) -> OsString {
    OsStr::from_bytes(bytes).into()
}

/// Where a runner finds itself.
#[derive(Debug)]
pub(crate) struct Surroundings {
    /// The standard input meant for the command.
    pub(crate) stdin: Input,
    /// The process group that the command is to join; `None`: one of its own.
    pub(crate) group: Option<i32>,
    /// The connection to the front.
    pub(crate) front: Option<OwnedFd>,
}

impl Surroundings {
    /// Of a runner that the user started, without a terminal.
    pub(crate) fn bare() -> io::Result<Self> {
        Ok(Self { stdin: io::stdin().as_fd().try_clone_to_owned()?, group: None, front: None })
    }
}

/// Whether a shell may control this process by a terminal.
pub(crate) fn has_terminal() -> bool {
    File::open("/dev/tty").is_ok()
}

/// Starts the runner with the arguments that the user typed, and stands in for it until it ends.
pub(crate) fn as_front(typed: &[OsString], plan: &RunPlan) -> io::Result<Ended> {
    let (here, there) = wire::pair()?;
    let stdin = io::stdin().as_fd().try_clone_to_owned()?;
    // Over a file in memory, so that an address with a password does not stand in a second process's arguments.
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
    // Before the runner begins: it is to hear of a ^Z that comes now, and not to start a command for a stopped job.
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

/// The signals that come to the front. A ^Z is only looked at: it stays pending, and who continues us takes it back.
struct Arrivals {
    others: SignalFd,
    stops: SignalFd,
    marks: SignalFd,
}

impl Arrivals {
    /// Has them wait from now on; gives the signals that were held back before, too.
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

    /// Waits for one; `None` if it was taken back. A ^Z comes last: what came before it is not to wait until we are continued.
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

    /// The ^Z that is pending, unless somebody has continued us since.
    ///
    /// It must be taken up to learn who sent it, and then be sent anew: with that the kernel would forget a SIGCONT that came in between, and
    /// nobody would continue us again. But a SIGCONT takes back all kinds of stops, so one of another kind marks the time. That is held back
    /// here only: elsewhere it stops the whole job, when the command touches the terminal from the background.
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
            // It may have been forgotten, and takes back what was sent anew.
            kill_process(getpid(), Signal::CONT)?;
            return Ok(None);
        }
        Ok(stop)
    }
}

fn pass_on(runner: &OwnedFd, family: &Family, arrival: &siginfo) -> io::Result<()> {
    /// The code of a signal that the kernel made: here, the terminal.
    const SI_KERNEL: i32 = 0x80;
    let number = i32::try_from(arrival.ssi_signo).unwrap_or(0);
    if number == SIGCHLD as i32 {
        return Ok(());
    }
    wire::tell(runner, Message::Signal(number, arrival.ssi_code == SI_KERNEL));
    if number == SIGTSTP as i32 {
        if !family.has_a_shell() {
            // So do we. It is passed on as any other.
            kill_process(getpid(), Signal::CONT)?;
        }
        let stop: SigSet = [SIGTSTP].into_iter().collect();
        stop.thread_unblock()?;
        stop.thread_block()?;
        if !signals::waits_here(SIGCONT) {
            // Never stopped, for want of a shell that would continue us. Then the command must not stay
            // stopped, nor begin so: its guardian looks like such a shell to the kernel, and nobody would ever
            // continue it.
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

/// The runner has ended: by itself, or killed, and then the guardian is stopping the command. It is our child now.
fn after(family: &Family, runner: Ended, plan: &RunPlan) -> Ended {
    let number = match runner {
        Ended::Signal(number) if !signals::is_interrupt(number) => number,
        // The runner handles interrupts: it dies of one only before or after its work.
        ended => return ended,
    };
    say(&format!(
        "the process that held the lock {} was ended by signal {number}; stopping the command",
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

/// Takes up the work of a runner behind a front: what the user typed, and the surroundings.
pub(crate) fn behind(arguments: &[OsString]) -> io::Result<(Vec<OsString>, Surroundings)> {
    let by_hand = || io::Error::other("started by hand?");
    let number = |at: usize| arguments.get(at).and_then(|digits| digits.to_str()?.parse::<u64>().ok());
    let group = number(0).and_then(|group| i32::try_from(group).ok()).ok_or_else(by_hand)?;
    // What the front holds back for itself is not held back here.
    let mut users_mask = number(1).map(signals::mask).ok_or_else(by_hand)?;
    // Messages of ours may be written from the background, whatever the terminal is set to.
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
