//! Portable helpers for starting commands.

use std::ffi::{OsStr, OsString};
use std::io;
use std::path::{MAIN_SEPARATOR, Path};

use crate::exit;

pub(super) const TOO_LATE: &str = "the lease expired before the command could start";

/// With this before its name, a variable has no effect on the guardian and the launcher, as `LD_PRELOAD` would. The
/// launcher gives it to the command under its own name.
pub(crate) const DEFERRED: &str = "LEASEHOLD_DEFERRED_";

/// The message for a process that could not be started.
pub(crate) fn cannot_start(error: &io::Error) -> String {
    format!("cannot start a process: {error}{}", limit_advice(error))
}

/// Starts a thread that is never joined. An error names the limit that was reached.
pub(crate) fn start_thread(work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    let started = std::thread::Builder::new().spawn(work).map(drop);
    started
        .map_err(|error| io::Error::other(format!("cannot start a thread: {error}{}", limit_advice(&error))))
}

/// At the limit on processes and threads, the system says only "Resource temporarily unavailable".
fn limit_advice(error: &io::Error) -> &'static str {
    if error.kind() == io::ErrorKind::WouldBlock { " (check the process limit: ulimit -u)" } else { "" }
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

/// The exit code and the message for a program that a search has not found. `can_run` tells whether a path would
/// be found.
pub(super) fn not_found(program: &OsStr, can_run: impl FnOnce(&Path) -> bool) -> (u8, String) {
    let (code, why) = exec_error(program, &io::ErrorKind::NotFound.into());
    if is_for_a_shell(&program.to_string_lossy()) {
        return (code, format!("{why}; if it is meant for a shell, write -c 'TEXT' instead of --"));
    }
    if Path::new(program).components().count() != 1 || !can_run(&Path::new(".").join(program)) {
        return (code, why);
    }
    let program = leasehold::store::Escaped(program.as_encoded_bytes());
    (code, format!("{why}; for the one in the current directory, write .{MAIN_SEPARATOR}{program}"))
}

/// Whether the word looks like a whole line, an assignment, or a command that only a shell has.
fn is_for_a_shell(word: &str) -> bool {
    const BUILT_IN: [&str; 13] = [
        "cd", "command", "eval", "exec", "exit", "export", "for", "if", "set", "source", "ulimit", "umask",
        "while",
    ];
    BUILT_IN.contains(&word) || word.contains([' ', '=', '|', '&', ';', '<', '>', '$'])
}

/// The exit code and the message for a program that cannot be executed.
pub(super) fn exec_error(program: &OsStr, error: &io::Error) -> (u8, String) {
    let program = leasehold::store::Escaped(program.as_encoded_bytes());
    match error.kind() {
        io::ErrorKind::NotFound => (exit::NOT_FOUND, format!("{program}: command not found")),
        io::ErrorKind::PermissionDenied => {
            (exit::CANNOT_RUN, format!("{program}: not executable, or permission denied"))
        }
        _ => (exit::CANNOT_RUN, format!("{program}: cannot be run: {error}")),
    }
}
