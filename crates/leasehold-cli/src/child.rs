//! Processes, and the only file of the command that asks which system it is built for.
//!
//! One `leasehold run` is up to four processes:
//!
//! - the **runner** holds the lock and renews it;
//! - the **guardian**, its child, starts the command and stops it in time if the runner dies or falls silent;
//! - the **command**;
//! - on a terminal, the **front**: what the shell has started and what ^Z stops. It shares its process group with the
//!   command, so that the terminal treats the command as if the shell had started it, while the runner goes on renewing.

#[cfg(target_os = "linux")]
mod detach;
#[cfg(target_os = "linux")]
mod family;
#[cfg(target_os = "linux")]
mod front;
#[cfg(target_os = "linux")]
mod guarded;
#[cfg(target_os = "linux")]
mod guardian;
#[cfg(target_os = "linux")]
mod identity;
#[cfg(target_os = "linux")]
mod process;
#[cfg(target_os = "linux")]
mod rights;
#[cfg(target_os = "linux")]
mod signals;
#[cfg(target_os = "linux")]
mod start;
#[cfg(target_os = "linux")]
mod terminal;
#[cfg(target_os = "linux")]
mod watch;
#[cfg(target_os = "linux")]
mod wire;

#[cfg(target_os = "linux")]
pub(crate) use self::{
    detach::{close_output, start_holder},
    front::{Input, RunnerContext, has_terminal, os_string, run_front},
    guarded::{GuardianHandle, open_descriptor, start_error},
    guardian::{GuardianConfig, check_system_calls},
    identity::{enclosing_runners, own_identity, user_name},
    process::Process,
    rights::is_world_readable,
    signals::{
        SignalEvent, Signals, die_if_interrupted, is_termination, name as signal_name,
        number as signal_number, survive_file_size_limit, suspend_job,
    },
    start::{exec, find as find_program},
    terminal::TerminalSettings,
    wire::{Hook, Message, Report},
};

#[cfg(not(target_os = "linux"))]
mod elsewhere;
#[cfg(not(target_os = "linux"))]
pub(crate) use self::elsewhere::*;

use std::ffi::OsString;

/// This executable, even after an upgrade has replaced its file. All helpers are therefore of the same
/// version.
const SELF: &str = "/proc/self/exe";
const GUARDIAN: &str = "leasehold-guardian";
const LAUNCHER: &str = "leasehold-start";
const RUNNER: &str = "leasehold-runner";
/// The process that `hold --detach` leaves behind.
const HOLDER: &str = "leasehold-holder";

/// The message for a process that could not be started.
pub(crate) fn cannot_start(error: &std::io::Error) -> String {
    let is_limit = error.kind() == std::io::ErrorKind::WouldBlock;
    let advice = if is_limit { " (check the process limit: ulimit -u)" } else { "" };
    format!("cannot start a process: {error}{advice}")
}

/// Sets environment variables, and removes those without a value.
pub(crate) fn set_variables(variables: &[(&str, Option<OsString>)], command: &mut std::process::Command) {
    for (name, value) in variables {
        match value {
            Some(value) => command.env(name, value),
            None => command.env_remove(name),
        };
    }
}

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

/// Finds out, and does the work of a helper.
pub(crate) fn role(arguments: Vec<OsString>) -> Role {
    match arguments.first().and_then(|name| name.to_str()) {
        Some(GUARDIAN | LAUNCHER | RUNNER | HOLDER) => helper(&arguments),
        _ => Role::Main(arguments),
    }
}

#[cfg(target_os = "linux")]
fn helper(arguments: &[OsString]) -> Role {
    let (name, rest) = (&arguments[0], &arguments[1..]);
    if name == LAUNCHER {
        return Role::Finished(start::main(rest));
    }
    let failure = |error: std::io::Error| {
        crate::status::log(&format!("{}: {error}", name.display()));
        Role::Finished(crate::exit::FAILURE)
    };
    if name == GUARDIAN {
        return guardian::main(rest).map_or_else(failure, |()| Role::Finished(0));
    }
    if name == HOLDER {
        return detach::become_holder(rest)
            .map_or_else(failure, |(argv, starter)| Role::Holder(argv, starter));
    }
    front::become_runner(rest).map_or_else(failure, |(argv, context)| Role::Runner(argv, context))
}
