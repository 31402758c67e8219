//! Starts helper processes. Each is this executable under a different `argv[0]`.

use std::io;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use serde::Serialize;

pub(super) const GUARDIAN: &str = "leasehold-guardian";
pub(super) const LAUNCHER: &str = "leasehold-start";
#[cfg(all(target_os = "linux", not(leasehold_posix)))]
pub(super) const RUNNER: &str = "leasehold-runner";

/// The process that `hold --detach` leaves behind.
pub(super) const HOLDER: &str = "leasehold-holder";

/// The runner of one job of `leasehold cron`.
pub(super) const CALL: &str = "leasehold-call";

/// The command that starts a helper. Its first argument is `config` as JSON.
pub(super) fn command(name: &str, config: &impl Serialize) -> io::Result<Command> {
    // On Linux, all helpers are of the same version even after an upgrade has replaced the file.
    let mut command = if cfg!(all(target_os = "linux", not(leasehold_posix))) {
        Command::new("/proc/self/exe")
    } else {
        Command::new(std::env::current_exe()?)
    };
    command.arg0(name).arg(serde_json::to_string(config)?);
    Ok(command)
}
