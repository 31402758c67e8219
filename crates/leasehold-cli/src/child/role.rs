//! The roles in which this executable is started.

use std::ffi::OsString;
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};

/// What this process was started as.
#[derive(Debug)]
pub(crate) enum Role {
    /// The command that the user typed, with these arguments.
    Main(Vec<OsString>),
    /// The runner behind a front, with the arguments that the user typed.
    #[cfg_attr(not(target_os = "linux"), expect(dead_code, reason = "only Linux has fronts"))]
    Runner(Vec<OsString>, RunnerContext),
    /// The holder of `hold --detach`, with the arguments that the user typed and the pid of the process that
    /// started it.
    #[cfg_attr(not(target_os = "linux"), expect(dead_code, reason = "only Linux has holders"))]
    Holder(Vec<OsString>, i32),
    /// A helper, which has done its work.
    Finished(u8),
}

/// What a runner inherits from the process that started it.
#[derive(Debug)]
pub(crate) struct RunnerContext {
    /// The command's standard input.
    pub(crate) stdin: OwnedFd,
    /// The process group for the command to join; `None` creates a new one.
    pub(crate) group: Option<i32>,
    /// The connection to the front.
    pub(crate) front: Option<OwnedFd>,
}

impl RunnerContext {
    /// For a runner that the user started directly, without a terminal.
    pub(crate) fn direct() -> io::Result<Self> {
        Ok(Self { stdin: io::stdin().as_fd().try_clone_to_owned()?, group: None, front: None })
    }
}
