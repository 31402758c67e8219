//! Process supervision on Linux and macOS. What differs between them is behind `system`.
#![cfg_attr(
    target_os = "macos",
    expect(clippy::trivially_copy_pass_by_ref, reason = "a `SigSet` is large on Linux")
)]

mod cron;
mod detach;
mod files;
mod guardian;
mod guardian_handle;
mod helper;
mod launcher;
#[cfg(all(target_os = "linux", not(leasehold_posix)))]
mod linux;
#[cfg(any(test, not(all(target_os = "linux", not(leasehold_posix)))))]
#[cfg_attr(
    all(target_os = "linux", not(leasehold_posix)),
    expect(dead_code, unused_imports, reason = "only its tests run")
)]
mod posix;
mod program;
mod session;
mod signals;
mod socket;
mod system;
mod terminal;
mod user;
mod wait;

use std::ffi::OsString;

use self::helper::{CALL, GUARDIAN, HOLDER, LAUNCHER};
use super::role::Role;
use crate::exit;
use crate::output::log;

pub(crate) use self::{
    cron::{CallHandle, Requests, capture_output, has_writer, reap_children},
    detach::{close_output, start_holder, terminate},
    files::{is_world_readable, is_world_writable, make_world_readable, release_stdio},
    guardian_handle::{GuardianHandle, start_error},
    program::{command_for, exec, find as find_program, os_string, shell},
    signals::{
        Signals, block_signals, die_if_interrupted, exit_on_signal_as_init, is_termination,
        name as signal_name, number as signal_number, survive_file_size_limit, suspend_job,
    },
    system::{
        check_system_calls, enclosing_runners, identity, is_ancestor, open_descriptor, own_identity,
        parent_program, relation_to, run_front, waiting_runners, watch_process,
    },
    terminal::TerminalSettings,
    user::{home, is_user, user_name},
};

/// Determines the role from `argv[0]`. The guardian and the launcher run to completion here.
pub(crate) fn role(argv: Vec<OsString>) -> Role {
    system::note_inherited_descriptors();
    let role = match argv.first().and_then(|name| name.to_str()) {
        Some(LAUNCHER) => Ok(Role::Finished(launcher::main(&argv[1..]))),
        Some(GUARDIAN) => guardian::main(&argv[1..]).map(|()| Role::Finished(0)),
        Some(CALL) => cron::become_call().map(Role::Call),
        Some(HOLDER) => detach::become_holder(&argv[1..]),
        #[cfg(all(target_os = "linux", not(leasehold_posix)))]
        Some(helper::RUNNER) => system::become_runner(&argv[1..]),
        _ => {
            signals::keep_exit_statuses();
            return Role::Main(argv);
        }
    };
    role.unwrap_or_else(|error| {
        log(&format!("{}: {error}", argv[0].display()));
        Role::Finished(exit::FAILURE)
    })
}
