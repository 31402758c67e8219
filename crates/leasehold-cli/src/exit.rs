//! Leasehold's own exit codes. A command's exit code is passed through.

use std::io;

use serde::{Deserialize, Serialize};

/// The command succeeded, but work that it had left in the background was stopped.
pub(crate) const WORK_STOPPED: u8 = 121;
/// The command was stopped at its `--max-time`.
pub(crate) const TIMED_OUT: u8 = 122;
/// The lock was lost while the command ran, or cannot be shown to have been held.
pub(crate) const LOST: u8 = 123;
/// The lock was not acquired in time; nothing was run.
pub(crate) const BUSY: u8 = 124;
/// Leasehold itself failed; the command was not started.
pub(crate) const FAILURE: u8 = 125;
/// The command was found and cannot be executed.
pub(crate) const CANNOT_RUN: u8 = 126;
/// The command was not found.
pub(crate) const NOT_FOUND: u8 = 127;
/// The arguments are invalid.
pub(crate) const USAGE: u8 = 64;
/// The lock is not in the state that `check` or `break` expected.
pub(crate) const MISMATCH: u8 = 1;
/// `doctor` found a problem that prevents locking.
pub(crate) const UNHEALTHY: u8 = 1;

/// How a process exited, or should exit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ExitStatus {
    Code(u8),
    Signal(u8),
}

impl ExitStatus {
    /// What a shell reports in `$?`.
    pub(crate) fn code(self) -> u8 {
        match self {
            Self::Code(code) => code,
            Self::Signal(number) => signalled(number.into()),
        }
    }
}

impl From<u8> for ExitStatus {
    fn from(code: u8) -> Self {
        Self::Code(code)
    }
}

/// The exit code for a library error.
pub(crate) fn for_error(error: &leasehold::Error) -> u8 {
    if error.kind() == leasehold::ErrorKind::Invalid { USAGE } else { FAILURE }
}

/// The code that shells report for a process killed by this signal.
pub(crate) fn signalled(number: i32) -> u8 {
    u8::try_from(number).map_or(u8::MAX, |number| number.saturating_add(128))
}

/// Why a subcommand failed. `dispatch` prints it and exits accordingly.
#[derive(Debug)]
pub(crate) enum Failure {
    /// Invalid flags. For those set by the configuration, the origin is added to the message.
    Flags(String),
    Io(io::Error),
    /// An exit code and a message.
    Exit(u8, String),
}

impl Failure {
    pub(crate) fn usage(message: impl std::fmt::Display) -> Self {
        Self::Exit(USAGE, message.to_string())
    }
}

impl From<leasehold::Error> for Failure {
    fn from(error: leasehold::Error) -> Self {
        Self::Exit(for_error(&error), error.to_string())
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}
