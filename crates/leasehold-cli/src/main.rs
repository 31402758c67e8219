//! `leasehold`: runs a command while holding a distributed lock, and shows who holds what.
// They panic where standard error takes nothing: `status::log` does not.
#![warn(clippy::print_stderr)]

mod about;
mod acquire;
mod args;
mod asking;
mod breaking;
mod check;
mod child;
mod cli;
mod config;
mod connect;
mod doctor;
mod environment;
mod exit;
mod explain;
mod generate;
mod graph;
mod handed;
mod hold;
mod looks;
mod ls;
mod nested;
mod once;
mod pattern;
mod plan;
mod run;
mod show;
mod status;
mod telemetry;
mod telling;
mod top;
mod traces;
mod view;
mod wait;
mod watch;

use std::process::ExitCode;

fn main() -> ExitCode {
    std::panic::set_hook(Box::new(report_panic));
    let ended = std::panic::catch_unwind(|| cli::main(std::env::args_os().collect()));
    let ended = ended.unwrap_or(exit::ExitStatus::Code(exit::FAILURE));
    child::die_if_interrupted(ended);
    ExitCode::from(ended.code())
}

/// Some dependencies panic when they cannot start a thread, for example to resolve a host name.
fn report_panic(panic: &std::panic::PanicHookInfo<'_>) {
    let text = panic.to_string().replace('\n', " ");
    if text.contains("Resource temporarily unavailable") {
        status::log("cannot start a thread (check the process limit: ulimit -u)");
    } else {
        status::log(&format!("internal error: {text}"));
    }
}
