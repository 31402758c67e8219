//! The launcher: the helper process that execs the command.
//!
//! It applies the settings that a process can only make for itself, which would otherwise need unsafe code
//! between fork and exec.
//!
//! Its standard input is a socket, over which it receives the command's standard input. It sends `Started`
//! just before the exec, so without that message the command never ran.

use std::ffi::OsString;
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};

use leasehold::clock::{self, Instant};
use nix::sys::signal::{SIGCONT, SIGTSTP, SIGTTIN, SigSet};
use rustix::process::{Signal, getpid, getppid, kill_process, set_parent_process_death_signal};

use super::helper::LAUNCHER;
use super::program::exec;
use super::signals;
use super::socket::{self, Message, Received};
use crate::child::policy::OnLost;
use crate::exit;
use crate::output::log;

pub(crate) const TOO_LATE: &str = "the lease expired before the command could start";

/// The arguments for a guardian to start `command` with, if it is not later than `latest`, and with these
/// signals blocked. The guardian itself has all blocked when it does: it never takes those that came to it,
/// and one of them would end it.
pub(crate) fn arguments(
    on_lost: OnLost,
    latest: Instant,
    blocked: &SigSet,
    command: &[OsString],
) -> Vec<OsString> {
    let guardian = getpid().as_raw_nonzero().to_string();
    // Whoever ignores losses wants the command to go on whatever happens.
    let death = if on_lost == OnLost::Ignore { "stay" } else { "follow" };
    [guardian, death.into(), socket::nanos(latest).to_string(), signals::bits(blocked).to_string()]
        .into_iter()
        .map(OsString::from)
        .chain(command.iter().cloned())
        .collect()
}

/// The guardian's handle to a launcher.
#[derive(Debug)]
pub(crate) struct Launcher {
    pub(crate) pid: u32,
    socket: OwnedFd,
}

impl Launcher {
    /// Starts a launcher, which raises `signals` before it execs `program`.
    pub(crate) fn spawn(
        mut command: Command,
        arguments: Vec<OsString>,
        stdin: &OwnedFd,
        signals: &[i32],
    ) -> io::Result<Self> {
        let (socket, remote) = socket::pair()?;
        socket::send_fds(&socket, &[stdin])?;
        for &number in signals {
            socket::send(&socket, Message::Signal(number, false));
        }
        command.arg0(LAUNCHER).args(arguments).stdin(Stdio::from(remote));
        Ok(Self { pid: command.spawn()?.id(), socket })
    }

    /// Whether a launcher that has exited failed to exec the command. Its last message decides.
    pub(crate) fn never_executed(&self) -> bool {
        let mut executed = false;
        while let Received::Message(message) = socket::receive(&self.socket) {
            executed = matches!(message, Message::Started(_));
        }
        !executed
    }
}

/// Execs the command, or reports the failure and returns an exit code.
pub(crate) fn main(arguments: &[OsString]) -> u8 {
    // The exec closes this copy.
    let Ok(socket) = io::stdin().as_fd().try_clone_to_owned() else { return exit::FAILURE };
    let stdin = socket::receive_fds(&socket).ok().and_then(|mut files| files.pop());
    if stdin.is_none_or(|stdin| rustix::stdio::dup2_stdin(&stdin).is_err()) {
        return exit::FAILURE;
    }
    // All signals are still blocked. If the guardian sent these directly, they could arrive after the exec.
    while let Received::Message(Message::Signal(number, _)) = socket::receive(&socket) {
        if let Some(signal) = Signal::from_named_raw(number) {
            let _ = kill_process(getpid(), signal);
        }
    }
    let code = exec_command(arguments, &socket);
    socket::send(&socket, Message::Failed(0));
    code
}

fn exec_command(arguments: &[OsString], socket: &OwnedFd) -> u8 {
    let [guardian, death, latest, blocked, program, rest @ ..] = arguments else { return exit::FAILURE };
    let number = |text: &OsString| text.to_str().and_then(|digits| digits.parse::<u64>().ok());
    if death == "follow" {
        let _ = set_parent_process_death_signal(Some(Signal::KILL));
    }
    // If the guardian died before that call, nothing would ever stop the command.
    if getppid().map(|pid| OsString::from(pid.as_raw_nonzero().to_string())) != Some(guardian.clone()) {
        return exit::FAILURE;
    }
    // The whole run may have been frozen since the guardian checked the time.
    let latest = number(latest).map(socket::instant);
    if latest.is_none_or(|latest| clock::now() >= latest) {
        log(TOO_LATE);
        return exit::FAILURE;
    }
    let Some(blocked) = number(blocked).map(signals::mask) else { return exit::FAILURE };
    if unblock_signals(&blocked).is_err() {
        return exit::FAILURE;
    }
    socket::send(socket, Message::Started(std::process::id()));
    exec(Command::new(program).args(rest))
}

/// Sets the signal mask to `blocked`, which delivers pending signals.
fn unblock_signals(blocked: &SigSet) -> nix::Result<()> {
    // Job control first: a suspended job stops here, and handles termination signals after it resumes.
    let mut mask = SigSet::all();
    for signal in [SIGTSTP, SIGTTIN, SIGCONT].into_iter().filter(|&signal| !blocked.contains(signal)) {
        mask.remove(signal);
    }
    mask.thread_set_mask()?;
    blocked.thread_set_mask()
}
