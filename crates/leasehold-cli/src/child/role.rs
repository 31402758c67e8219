//! The roles in which this executable is started.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use serde::de::DeserializeOwned;

/// An open file of any kind.
#[cfg(unix)]
pub(crate) type Descriptor = std::os::fd::OwnedFd;
#[cfg(windows)]
pub(crate) type Descriptor = std::os::windows::io::OwnedHandle;

#[derive(Debug)]
pub(crate) enum Role {
    /// Started by the user with these arguments.
    Main(Vec<OsString>),
    /// The runner behind a front, with the user's arguments.
    #[cfg_attr(
        not(all(target_os = "linux", not(leasehold_posix))),
        expect(dead_code, reason = "there is no front")
    )]
    Runner(Vec<OsString>, RunnerContext),
    /// The background process of `hold --detach`, with the user's arguments and the foreground process's pid.
    #[cfg_attr(windows, expect(dead_code, reason = "a hold cannot detach"))]
    Holder(Vec<OsString>, i32),
    /// The process in which `leasehold cron` calls a job.
    #[cfg_attr(windows, expect(dead_code, reason = "`cron` refuses to start"))]
    Call(CallContext),
    /// A helper that has finished with this exit code.
    Finished(u8),
}

/// How this process was started by one of its ancestors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(
    not(all(target_os = "linux", not(leasehold_posix))),
    expect(dead_code, reason = "only Linux can tell")
)]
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
    pub(crate) stdin: Descriptor,
    /// The process group for the command to join; `None` creates a new one.
    pub(crate) group: Option<i32>,
    /// The connection to the front.
    pub(crate) front: Option<Descriptor>,
}

impl RunnerContext {
    /// For a runner that the user started directly, without a terminal.
    pub(crate) fn direct() -> io::Result<Self> {
        #[cfg(unix)]
        let stdin = std::os::fd::AsFd::as_fd(&io::stdin()).try_clone_to_owned()?;
        #[cfg(windows)]
        let stdin = std::os::windows::io::AsHandle::as_handle(&io::stdin()).try_clone_to_owned()?;
        Ok(Self { stdin, group: None, front: None })
    }
}

/// What a call has from the `leasehold cron` that started it.
#[derive(Debug)]
pub(crate) struct CallContext {
    /// What to run, as one line.
    pub(crate) order: String,
    /// Where `cron` reads the events of the run.
    pub(crate) events: File,
    /// Set once `cron` has sent [`WITHDRAW`].
    pub(crate) is_withdrawn: Arc<AtomicBool>,
    /// Its front is `cron`.
    pub(crate) runner: RunnerContext,
}

/// In place of a signal's number, to a call: start no job, but leave a started one alone.
pub(crate) const WITHDRAW: u8 = 0;

/// What a signal asks of `leasehold cron`.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(windows, expect(dead_code, reason = "`cron` refuses to start"))]
pub(crate) enum Request {
    Reload,
    /// With the number of the signal.
    Stop(u8),
}

/// Splits a helper's arguments into its configuration and the rest.
pub(super) fn parse_helper<T: DeserializeOwned>(arguments: &[OsString]) -> io::Result<(T, &[OsString])> {
    let (config, rest) = arguments.split_first().ok_or_else(started_manually)?;
    Ok((serde_json::from_slice(config.as_encoded_bytes()).map_err(|_| started_manually())?, rest))
}

pub(super) fn started_manually() -> io::Error {
    io::Error::other("this internal helper cannot be started manually")
}
