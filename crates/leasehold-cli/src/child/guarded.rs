//! The runner's handle to its guardian.

use std::ffi::OsString;
use std::fs::File;
use std::future::poll_fn;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

use nix::sys::signal::SIGTSTP;
use rustix::process::{PidfdFlags, PidfdGetfdFlags, getpid, pidfd_getfd, pidfd_open};

use super::family::ProcessTree;
use super::guardian::{GuardianConfig, exit_status};
use super::wire::{self, Channel, Hook, Message};
use crate::exit::ExitStatus;

/// A command that runs under a guardian.
#[derive(Debug)]
pub(crate) struct GuardianHandle {
    guardian: Child,
    control: Channel,
    tree: ProcessTree,
    command_pid: Option<i32>,
}

impl GuardianHandle {
    /// Starts a guardian. It and the command inherit `liveness_file`. With `is_suspended`, the command starts
    /// suspended, as if ^Z had reached it.
    pub(crate) fn start(
        config: &GuardianConfig,
        environment: &[(&str, Option<OsString>)],
        stdin: OwnedFd,
        liveness_file: Option<&File>,
        is_suspended: bool,
    ) -> io::Result<Self> {
        let tree = ProcessTree::track();
        let (local, remote) = wire::pair()?;
        wire::send_fds(&local, &[&stdin])?;
        drop(stdin);
        if is_suspended {
            // Queued before the guardian exists, so that it is the first message.
            wire::send(&local, Message::Signal(SIGTSTP as i32, false));
        }
        let mut command = Command::new(super::SELF);
        command.arg0(super::GUARDIAN).args(config.arguments());
        super::set_variables(environment, &mut command);
        command.stdin(Stdio::from(remote)).process_group(0);
        // The duplicate lacks close-on-exec, unlike every other descriptor that we open.
        let inherited = liveness_file.map(rustix::io::dup).transpose()?;
        let guardian = command.spawn()?;
        drop(inherited);
        let null = File::options().read(true).write(true).open("/dev/null")?;
        rustix::stdio::dup2_stdin(&null)?;
        rustix::stdio::dup2_stdout(&null)?;
        let control = Channel::new(local)?;
        Ok(Self { guardian, control, tree, command_pid: None })
    }

    pub(crate) fn send(&self, message: Message) {
        self.control.send(message);
    }

    /// Has the guardian run this beside the command: within the same tree, after those that it was asked
    /// for before.
    pub(crate) fn run_hook(&self, hook: &Hook) {
        self.control.ask(hook);
    }

    /// The guardian's next message; `None` once it has died. Cancel safe.
    pub(crate) async fn next(&mut self) -> Option<Message> {
        let message = poll_fn(|context| self.control.poll(context)).await?;
        if let Message::Started(pid) = message {
            self.command_pid = i32::try_from(pid).ok();
        }
        Some(message)
    }

    /// Reaps the guardian after its final message.
    pub(crate) fn join(mut self) {
        let _ = self.guardian.wait();
    }

    /// Kills and reaps the guardian, the command and all descendants. Returns the command's status.
    pub(crate) fn destroy(mut self) -> ExitStatus {
        let _ = self.guardian.kill();
        let status = self.tree.destroy(self.command_pid);
        status.map_or(ExitStatus::Signal(9), exit_status)
    }
}

/// Describes the errno of [`Message::Failed`].
pub(crate) fn start_error(errno: i32) -> String {
    if errno == rustix::io::Errno::TIME.raw_os_error() {
        super::start::TOO_LATE.into()
    } else {
        super::cannot_start(&io::Error::from_raw_os_error(errno))
    }
}

/// Duplicates an inherited descriptor. Descriptors that this process opened itself are rejected.
pub(crate) fn open_descriptor(number: i32) -> io::Result<File> {
    if !is_inherited(number) {
        return Err(rustix::io::Errno::BADF.into());
    }
    let this = pidfd_open(getpid(), PidfdFlags::empty());
    match this.and_then(|this| pidfd_getfd(this, number, PidfdGetfdFlags::empty())) {
        Ok(copy) => Ok(copy.into()),
        Err(rustix::io::Errno::BADF) => Err(rustix::io::Errno::BADF.into()),
        // Some containers forbid that call.
        Err(_) => File::options().append(true).open(format!("/dev/fd/{number}")),
    }
}

/// Whether this process was started with the descriptor open. Ours are all close-on-exec, which an inherited
/// one cannot be.
pub(super) fn is_inherited(number: i32) -> bool {
    const O_CLOEXEC: u32 = 0o2_000_000;
    let info = std::fs::read_to_string(format!("/proc/self/fdinfo/{number}")).unwrap_or_default();
    let flags =
        info.lines().find_map(|line| u32::from_str_radix(line.strip_prefix("flags:")?.trim(), 8).ok());
    flags.is_some_and(|flags| flags & O_CLOEXEC == 0)
}
