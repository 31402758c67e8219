//! Shares the terminal with the command.
//!
//! The command needs a process group of its own, which begins in the background. On macOS, a call that needs the
//! terminal fails there with EINTR even if the command is resumed in the foreground, and few programs repeat the
//! one that hides a password. So the command gets the terminal before it starts. Only if other processes may need
//! it, as a pager in a pipeline does, it gets it when it first uses it.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, IsTerminal as _};
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::sync::Arc;

use nix::sys::signal::{SIGTTIN, SIGTTOU, SigSet};
use rustix::fs::{FileType, fstat};
use rustix::io::Errno;
use rustix::process::{
    Pid, Signal, WaitStatus, getpgid, getpgrp, getppid, kill_process_group, test_kill_process_group,
};
use rustix::termios::{tcgetpgrp, tcsetpgrp};

use super::witness::Witness;
use crate::child::policy::StopPolicy;
use crate::exit::ExitStatus;

/// There is no front: in its process group, the command could not be told from the rest of the shell's job. The
/// runner is part of that job, and must keep renewing when another part stops for lack of the terminal.
pub(crate) fn run_front(_: &[OsString], _: StopPolicy, _: &str) -> io::Result<Option<ExitStatus>> {
    if File::open("/dev/tty").is_ok() {
        // The command inherits neither: the guardian unblocks the one, and its exec resets the other.
        SigSet::from(SIGTTOU).thread_block()?;
        signal_hook::flag::register(SIGTTIN as i32, Arc::default())?;
    }
    Ok(None)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Loan {
    Unused,
    /// The command is stopped until the runner is in the foreground.
    Wanted,
    Made,
}

/// The guardian's view of the terminal. Dropping it returns the terminal to the runner.
#[derive(Debug)]
pub(super) struct Foreground {
    terminal: File,
    runner: Pid,
    command: Pid,
    loan: Loan,
    witness: Option<Witness>,
    /// Whether the guardian has sent a signal that may end the command.
    is_terminated: bool,
    /// The signal of ^C or ^\, if the command has died of one that the guardian did not send.
    interrupt: Option<Signal>,
}

impl Foreground {
    /// `None` without a controlling terminal.
    pub(super) fn new(command: Pid) -> Option<Self> {
        let (terminal, runner) = (File::open("/dev/tty").ok()?, getpgid(getppid()).ok()?);
        Some(Self {
            terminal,
            runner,
            command,
            loan: Loan::Unused,
            witness: None,
            is_terminated: false,
            interrupt: None,
        })
    }

    /// Standard output and error must still be the user's.
    pub(super) fn lend_at_start(&mut self, stdin: &OwnedFd) {
        // Without one, only a stop of the command itself is noticed.
        self.witness = Witness::join(self.command).ok();
        let kind = |file: BorrowedFd<'_>| fstat(file).map(|stat| FileType::from_raw_mode(stat.st_mode));
        let is_pipe = |file: BorrowedFd<'_>| matches!(kind(file), Ok(FileType::Fifo | FileType::Socket));
        // A script's `&` and `xargs` pass /dev/null, and go on meanwhile.
        let is_awaited = stdin.is_terminal() || kind(stdin.as_fd()) == Ok(FileType::RegularFile);
        if is_awaited && !is_pipe(io::stdout().as_fd()) && !is_pipe(io::stderr().as_fd()) {
            self.lend();
        }
    }

    pub(super) fn note_termination(&mut self) {
        self.is_terminated = true;
    }

    /// Takes note of a child that has stopped or ended.
    pub(super) fn child_changed(&mut self, pid: Pid, status: WaitStatus) {
        if self.witness.as_ref().and_then(Witness::pid) == Some(pid) {
            match status.stopping_signal().and_then(Signal::from_named_raw) {
                Some(Signal::TSTP) => self.resume(),
                Some(_) => {}
                None => self.witness = None,
            }
        }
        if pid != self.command {
            return;
        }
        if let Some(witness) = self.witness.take_if(|_| !status.stopped()) {
            witness.dismiss();
        }
        match status.stopping_signal().or(status.terminating_signal()).and_then(Signal::from_named_raw) {
            Some(Signal::TTIN | Signal::TTOU) => self.loan = Loan::Wanted,
            // The runner must keep renewing, so no shell would notice the stop and offer a prompt.
            Some(Signal::TSTP) => self.resume(),
            Some(signal @ (Signal::INT | Signal::QUIT)) if !self.is_terminated => {
                self.interrupt = Some(signal);
            }
            _ => {}
        }
    }

    pub(super) fn lend_if_wanted(&mut self) {
        if self.loan == Loan::Wanted && self.lend() {
            self.resume();
        }
    }

    /// Returns false unless the runner has the terminal.
    fn lend(&mut self) -> bool {
        let is_lent =
            tcgetpgrp(&self.terminal) == Ok(self.runner) && tcsetpgrp(&self.terminal, self.command).is_ok();
        if is_lent {
            self.loan = Loan::Made;
        }
        is_lent
    }

    fn resume(&self) {
        let _ = kill_process_group(self.command, Signal::CONT);
    }
}

impl Drop for Foreground {
    fn drop(&mut self) {
        // The command may have passed it on. If the runner was killed, the shell has taken it back.
        let is_ours = |group| group == self.command || test_kill_process_group(group) == Err(Errno::SRCH);
        if self.loan == Loan::Made && tcgetpgrp(&self.terminal).is_ok_and(is_ours) {
            let _ = tcsetpgrp(&self.terminal, self.runner);
            // A pager may have stopped meanwhile.
            let _ = kill_process_group(self.runner, Signal::CONT);
            // Without the loan, the key would have reached the runner and the calling script too.
            if let Some(signal) = self.interrupt {
                let _ = kill_process_group(self.runner, signal);
            }
        }
    }
}

/// For the runner: takes the terminal from a command whose guardian has died.
pub(super) fn reclaim(command: Pid) {
    if let Ok(terminal) = File::open("/dev/tty")
        && tcgetpgrp(&terminal) == Ok(command)
    {
        let _ = tcsetpgrp(&terminal, getpgrp());
    }
}
