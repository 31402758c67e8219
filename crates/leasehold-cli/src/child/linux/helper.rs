//! Starts helper processes. Each is this executable under a different `argv[0]`.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use serde::Serialize;
use serde::de::DeserializeOwned;

/// This executable, even after an upgrade has replaced its file. All helpers are therefore of the same
/// version.
const SELF: &str = "/proc/self/exe";
pub(super) const GUARDIAN: &str = "leasehold-guardian";
pub(super) const LAUNCHER: &str = "leasehold-start";
pub(super) const RUNNER: &str = "leasehold-runner";

/// The process that `hold --detach` leaves behind.
pub(super) const HOLDER: &str = "leasehold-holder";

/// The command that starts a helper. Its first argument is `config` as JSON.
pub(super) fn command(name: &str, config: &impl Serialize) -> io::Result<Command> {
    let mut command = Command::new(SELF);
    command.arg0(name).arg(serde_json::to_string(config)?);
    Ok(command)
}

/// Splits a helper's arguments into its configuration and the rest.
pub(super) fn parse<T: DeserializeOwned>(arguments: &[OsString]) -> io::Result<(T, &[OsString])> {
    let (config, rest) = arguments.split_first().ok_or_else(started_manually)?;
    Ok((serde_json::from_slice(config.as_encoded_bytes()).map_err(|_| started_manually())?, rest))
}

pub(super) fn started_manually() -> io::Error {
    io::Error::other("this internal helper cannot be started manually")
}
