//! Process supervision on Windows, with Job Objects.

mod channel;
mod console;
mod cron;
mod guardian;
mod guardian_handle;
mod job;
mod processes;
mod program;
mod user;

use std::ffi::OsString;

use super::role::Role;
use crate::exit;
use crate::output::log;

pub(crate) use self::{
    console::{
        Signals, TerminalSettings, block_signals, close_output, die_if_interrupted, exit_on_signal_as_init,
        is_ancestor, is_termination, open_descriptor, release_stdio, run_front, signal_name, signal_number,
        start_holder, survive_file_size_limit, suspend_job, terminate,
    },
    cron::{CallHandle, Requests, capture_output, has_writer, is_user, reap_children},
    guardian_handle::{GuardianHandle, start_error},
    job::check_system_calls,
    processes::{enclosing_runners, watch_process},
    program::{command_for, exec, find_program, os_string, shell},
    user::{home, is_world_readable, is_world_writable, make_world_readable, user_name},
};
pub(crate) use super::lineage::{identity, own_identity, parent_program, relation_to, waiting_runners};

/// Determines the role from the first argument. The guardian runs to completion here.
pub(crate) fn role(argv: Vec<OsString>) -> Role {
    if argv.get(1).is_none_or(|first| first != guardian::NAME) {
        return Role::Main(argv);
    }
    Role::Finished(guardian::main(&argv[2..]).map_or_else(
        |error| {
            log(&format!("{}: {error}", guardian::NAME));
            exit::FAILURE
        },
        |()| 0,
    ))
}
