//! `leasehold`: runs a command while holding a distributed lock, and shows who holds what.
// `eprintln!` panics if standard error is closed; use `output::log`.
#![warn(clippy::print_stderr)]

#[cfg(test)]
mod arbitrary;
mod child;
mod cli;
mod commands;
mod config;
mod default_store;
mod dispatch;
mod exit;
mod habits;
mod hints;
mod http;
mod inspect;
mod lock;
mod once;
#[cfg(test)]
mod options_page;
mod output;
mod overview;
mod parse;
mod runtime;
mod separator;
mod telemetry;

use std::process::ExitCode;

use crate::output::log;

fn main() -> ExitCode {
    std::panic::set_hook(Box::new(report_panic));
    let status = std::panic::catch_unwind(|| dispatch::main(std::env::args_os().collect()));
    let status = status.unwrap_or(exit::ExitStatus::Code(exit::FAILURE));
    child::die_if_interrupted(status);
    ExitCode::from(status.code())
}

/// Some dependencies panic when they cannot open a socket, or start a thread, for example to resolve a host name.
fn report_panic(panic: &std::panic::PanicHookInfo<'_>) {
    let text = panic.to_string().replace('\n', " ");
    if text.contains("Resource temporarily unavailable") {
        log("cannot start a thread (check the process limit: ulimit -u)");
    } else if text.contains("Too many open files") {
        log("Too many open files (check the limit: ulimit -n)");
    } else {
        log(&format!("internal error: {text}"));
    }
}
