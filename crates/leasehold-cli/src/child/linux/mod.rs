//! Process supervision on Linux.

mod detach;
mod files;
mod front;
mod guardian;
mod guardian_handle;
mod helper;
mod identity;
mod launcher;
mod process;
mod procfs;
mod program;
mod schedule;
mod signals;
mod socket;
mod terminal;
mod tree;

use std::ffi::OsString;

use self::helper::{GUARDIAN, HOLDER, LAUNCHER, RUNNER};
use super::role::Role;
use crate::exit;
use crate::output::log;

pub(crate) use self::{
    detach::{close_output, start_holder},
    files::{is_world_readable, open_descriptor},
    front::{has_terminal, run_front},
    guardian::{GuardianConfig, check_system_calls},
    guardian_handle::{GuardianHandle, start_error},
    identity::{enclosing_runners, own_identity, user_name},
    process::Process,
    program::{exec, find as find_program},
    signals::{
        SignalEvent, Signals, die_if_interrupted, is_termination, name as signal_name,
        number as signal_number, survive_file_size_limit, suspend_job,
    },
    socket::{Hook, Message, Report},
    terminal::TerminalSettings,
};

/// Finds out, and does the work of a helper.
pub(crate) fn role(arguments: Vec<OsString>) -> Role {
    match arguments.first().and_then(|name| name.to_str()) {
        Some(GUARDIAN | LAUNCHER | RUNNER | HOLDER) => helper(&arguments),
        _ => Role::Main(arguments),
    }
}

fn helper(arguments: &[OsString]) -> Role {
    let (name, rest) = (&arguments[0], &arguments[1..]);
    if name == LAUNCHER {
        return Role::Finished(launcher::main(rest));
    }
    let failure = |error: std::io::Error| {
        log(&format!("{}: {error}", name.display()));
        Role::Finished(exit::FAILURE)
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
