//! `hold --detach`: a background process acquires and holds the lock, and the foreground process exits after
//! the grant.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::process::Stdio;

use rustix::fs::{FileType, fstat};
use rustix::process::{Pid, Signal, kill_process};

use super::helper::{self, HOLDER};
use super::system::inherited_descriptors;
use crate::child::command::cannot_start;
use crate::child::role::{Role, parse_helper};
use crate::exit;

/// Starts the holder with the user's arguments and relays its output. Returns the exit code.
pub(crate) fn start_holder(argv: &[OsString]) -> io::Result<u8> {
    let mut command = helper::command(HOLDER, &std::process::id())?;
    let holder = command.args(argv).stdin(Stdio::null()).stdout(Stdio::piped()).spawn();
    let mut holder = holder.map_err(|error| io::Error::other(cannot_start(&error)))?;
    let mut lines = Vec::new();
    holder.stdout.take().map(|mut output| output.read_to_end(&mut lines)).transpose()?;
    if lines.is_empty() {
        return Ok(holder.wait()?.code().and_then(|code| code.try_into().ok()).unwrap_or(exit::FAILURE));
    }
    // As without --detach, the lock is held whether or not the lines are read.
    let _ = io::stdout().write_all(&lines);
    Ok(0)
}

/// Initialises the background process, detaching it from the terminal.
pub(super) fn become_holder(arguments: &[OsString]) -> io::Result<Role> {
    let (starter, argv) = parse_helper(arguments)?;
    rustix::process::setsid()?;
    Ok(Role::Holder(argv.to_vec(), starter))
}

/// Closes the holder's output, which lets the foreground process exit. Standard error is closed too if a
/// reader may be waiting for end of file.
pub(crate) fn close_output() -> io::Result<()> {
    // Other inherited descriptors may be pipes or carry file locks.
    for number in inherited_descriptors()?.into_iter().filter(|&number| number > 2) {
        nix::unistd::close(number)?;
    }
    let null = File::options().write(true).open("/dev/null")?;
    if matches!(FileType::from_raw_mode(fstat(io::stderr())?.st_mode), FileType::Fifo | FileType::Socket) {
        rustix::stdio::dup2_stderr(&null)?;
    }
    Ok(rustix::stdio::dup2_stdout(&null)?)
}

/// Sends SIGTERM to the script for which the holder has held the lock.
pub(crate) fn terminate(pid: i32) -> io::Result<()> {
    Ok(kill_process(Pid::from_raw(pid).ok_or(io::ErrorKind::InvalidInput)?, Signal::TERM)?)
}
