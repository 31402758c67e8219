//! The launcher: the helper process that execs the command.
//!
//! It applies the settings that a process can only make for itself, which would otherwise need unsafe code
//! between fork and exec.
//!
//! Its standard input is a socket, over which it receives the command's standard input. That comes
//! only once the runner has been told its pid. It sends `Started`
//! just before the exec, so without that message the command never ran.

use std::ffi::OsString;
use std::io;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::process::{Command, Stdio};

use leasehold::clock::{self, Instant};
use nix::sys::signal::{SIGCONT, SIGTSTP, SIGTTIN, SigSet};
use rustix::process::{Signal, getpid, kill_process};
use serde::{Deserialize, Serialize};

use super::helper::{self, LAUNCHER};
use super::program::exec;
use super::signals;
use super::socket::{self, Received};
use super::system::{die_with_parent, socket_pair};
use crate::child::command::{DEFERRED, TOO_LATE};
use crate::child::policy::OnLost;
use crate::child::protocol::{BootTime, Message};
use crate::child::role::parse_helper;
use crate::exit;
use crate::output::log;

/// The pids that the commands of the enclosing runs were started with, separated by spaces. They tell a guardian's
/// command from an orphan that it has adopted.
pub(super) const COMMAND_PIDS: &str = "LEASEHOLD_COMMAND_PIDS";

#[derive(Serialize, Deserialize)]
struct LauncherConfig {
    guardian_pid: u32,
    /// False with `--on-lost ignore`, where the command must keep running whatever happens.
    dies_with_guardian: bool,
    #[serde(with = "BootTime")]
    latest_start: Instant,
    /// The command's signal mask. The guardian cannot pass it on by inheritance: it keeps all signals
    /// blocked, because a pending one could kill it.
    blocked_signals: u64,
    /// To raise before the exec. If the guardian sent them directly, they could arrive after it.
    #[serde(default)]
    missed_signals: Vec<i32>,
}

/// The command for [`Launcher::spawn`]. The caller appends the program and its arguments.
pub(super) fn command(
    on_lost: OnLost,
    latest_start: Instant,
    blocked: &SigSet,
    missed_signals: Vec<i32>,
) -> io::Result<Command> {
    let config = LauncherConfig {
        guardian_pid: std::process::id(),
        dies_with_guardian: on_lost != OnLost::Ignore,
        latest_start,
        blocked_signals: signals::bits(blocked),
        missed_signals,
    };
    helper::command(LAUNCHER, &config)
}

/// The guardian's handle to a launcher.
#[derive(Debug)]
pub(crate) struct Launcher {
    pub(crate) pid: u32,
    socket: OwnedFd,
    /// Kept until the launcher has received it.
    stdin: Option<OwnedFd>,
    is_started: bool,
}

impl Launcher {
    /// Starts a launcher, which waits for [`proceed`](Self::proceed).
    pub(crate) fn spawn(mut command: Command) -> io::Result<Self> {
        let (socket, remote) = socket_pair()?;
        command.stdin(Stdio::from(remote));
        Ok(Self { pid: command.spawn()?.id(), socket, stdin: None, is_started: false })
    }

    /// If this fails, the launcher exits without executing the program.
    pub(crate) fn proceed(&mut self, stdin: OwnedFd) {
        if socket::send_fds(&self.socket, &[&stdin]).is_err() {
            let _ = rustix::net::shutdown(&self.socket, rustix::net::Shutdown::Write);
        }
        self.stdin = Some(stdin);
    }

    /// The socket to wait on, while [`read_messages`](Self::read_messages) has yet to close the standard input.
    pub(crate) fn awaited(&self) -> Option<BorrowedFd<'_>> {
        self.stdin.as_ref().map(|_| self.socket.as_fd())
    }

    /// Closes our copy of the standard input once the launcher has answered or exited, so that the writer of a pipe
    /// notices when the command closes it.
    pub(crate) fn read_messages(&mut self) {
        loop {
            match socket::receive(&self.socket) {
                Received::Message(message) => self.is_started = matches!(message, Message::Started(_)),
                Received::Empty => return,
                Received::Closed => return drop(self.stdin.take()),
            }
            self.stdin = None;
        }
    }

    /// Whether a launcher that has exited failed to exec the command. Its last message decides.
    pub(crate) fn never_executed(&mut self) -> bool {
        self.read_messages();
        !self.is_started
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
    let code = exec_command(arguments, &socket);
    socket::send(&socket, &Message::Failed(0));
    code
}

fn exec_command(arguments: &[OsString], socket: &OwnedFd) -> u8 {
    let Ok((config, [program, rest @ ..])) = parse_helper::<LauncherConfig>(arguments) else {
        return exit::FAILURE;
    };
    // All signals are still blocked.
    for signal in config.missed_signals.into_iter().filter_map(Signal::from_named_raw) {
        let _ = kill_process(getpid(), signal);
    }
    if config.dies_with_guardian {
        die_with_parent();
    }
    // If the guardian died before that call, nothing would ever stop the command.
    if std::os::unix::process::parent_id() != config.guardian_pid {
        return exit::FAILURE;
    }
    // The whole run may have been frozen since the guardian checked the time.
    if clock::now() >= config.latest_start {
        log(TOO_LATE);
        return exit::FAILURE;
    }
    if unblock_signals(&signals::mask(config.blocked_signals)).is_err() {
        return exit::FAILURE;
    }
    socket::send(socket, &Message::Started(std::process::id()));
    let pids = format!("{} {}", std::env::var(COMMAND_PIDS).unwrap_or_default(), std::process::id());
    let mut command = Command::new(program);
    for (name, value) in std::env::vars_os() {
        if let Some(own_name) = name.to_str().and_then(|name| name.strip_prefix(DEFERRED)) {
            command.env_remove(&name).env(own_name, value);
        }
    }
    exec(command.args(rest).env(COMMAND_PIDS, pids.trim_start()))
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
