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

use super::family::Family;
use super::guardian::{Orders, ended};
use super::wire::{self, Errand, Line, Message};
use crate::exit::Ended;

/// A command that runs under a guardian.
#[derive(Debug)]
pub(crate) struct Guarded {
    guardian: Child,
    control: Line,
    family: Family,
    main: Option<i32>,
}

impl Guarded {
    /// Starts a guardian. It and the command inherit `lifeline`. With `is_stopped`, the command starts
    /// suspended, as if ^Z had reached it.
    pub(crate) fn start(
        orders: &Orders,
        environment: &[(&str, Option<OsString>)],
        stdin: OwnedFd,
        lifeline: Option<&File>,
        is_stopped: bool,
    ) -> io::Result<Self> {
        let family = Family::found();
        let (here, there) = wire::pair()?;
        wire::hand_over(&here, &[&stdin])?;
        drop(stdin);
        if is_stopped {
            // Queued before the guardian exists, so that it is the first message.
            wire::tell(&here, Message::Signal(SIGTSTP as i32, false));
        }
        let mut command = Command::new(super::SELF);
        command.arg0(super::GUARDIAN).args(orders.arguments());
        super::set_variables(environment, &mut command);
        command.stdin(Stdio::from(there)).process_group(0);
        // The duplicate lacks close-on-exec, unlike every other descriptor that we open.
        let inherited = lifeline.map(rustix::io::dup).transpose()?;
        let guardian = command.spawn()?;
        drop(inherited);
        let nowhere = File::options().read(true).write(true).open("/dev/null")?;
        rustix::stdio::dup2_stdin(&nowhere)?;
        rustix::stdio::dup2_stdout(&nowhere)?;
        let control = Line::new(here)?;
        Ok(Self { guardian, control, family, main: None })
    }

    pub(crate) fn tell(&self, message: Message) {
        self.control.tell(message);
    }

    /// Has the guardian run this beside the command: within the same family, after those that it was asked
    /// for before.
    pub(crate) fn run_beside(&self, errand: &Errand) {
        self.control.ask(errand);
    }

    /// The guardian's next message; `None` once it has died. Cancel safe.
    pub(crate) async fn next(&mut self) -> Option<Message> {
        let said = poll_fn(|context| self.control.poll(context)).await?;
        if let Message::Started(pid) = said {
            self.main = i32::try_from(pid).ok();
        }
        Some(said)
    }

    /// Reaps the guardian after its final message.
    pub(crate) fn part(mut self) {
        let _ = self.guardian.wait();
    }

    /// Kills and reaps the guardian, the command and all descendants. Returns the command's status.
    pub(crate) fn destroy(mut self) -> Ended {
        let _ = self.guardian.kill();
        let status = self.family.destroy(self.main);
        status.map_or(Ended::Signal(9), ended)
    }
}

/// Describes the errno of [`Message::Failed`].
pub(crate) fn not_started(errno: i32) -> String {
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
    const CLOSED_ON_EXEC: u32 = 0o2_000_000;
    let about = std::fs::read_to_string(format!("/proc/self/fdinfo/{number}")).unwrap_or_default();
    let flags =
        about.lines().find_map(|line| u32::from_str_radix(line.strip_prefix("flags:")?.trim(), 8).ok());
    flags.is_some_and(|flags| flags & CLOSED_ON_EXEC == 0)
}
