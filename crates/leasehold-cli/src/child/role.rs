//! The roles in which this executable is started.

use std::ffi::OsString;
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};

#[derive(Debug)]
pub(crate) enum Role {
    /// Started by the user with these arguments.
    Main(Vec<OsString>),
    /// The runner behind a front, with the user's arguments.
    Runner(Vec<OsString>, RunnerContext),
    /// The background process of `hold --detach`, with the user's arguments and the foreground process's pid.
    Holder(Vec<OsString>, i32),
    /// A helper that has finished with this exit code.
    Finished(u8),
}

/// How this process was started by one of its ancestors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Relation {
    /// The ancestor presumably waits for it.
    Awaited,
    /// As a shell's background job.
    Background,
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
