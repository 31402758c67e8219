//! From arguments to an exit code.

use std::ffi::OsString;
use std::path::Path;

use clap::error::{ContextKind, ContextValue, ErrorKind as ClapError};

use crate::child::{self, Role, RunnerContext};
use crate::cli::{Command, LocalStore};
use crate::commands;
use crate::commands::break_lock::BreakArgs;
use crate::commands::config::ConfigCommand;
use crate::commands::run::args::RunArgs;
use crate::commands::run::explain;
use crate::commands::run::plan::RunPlan;
use crate::config::password::warn_if_password_exposed;
use crate::config::settings::Settings;
use crate::config::sources::Sources;
use crate::config::{self, ParseError};
use crate::exit::{self, ExitStatus};
use crate::lock::nested::reenter;
use crate::output::text::{self, escaped};
use crate::output::{log, print};

/// The user's embedded store.
const DEFAULT_STORE: &str = "sqlite:";

/// Does what the arguments say.
pub(crate) fn main(arguments: Vec<OsString>) -> ExitStatus {
    let (argv, behind, starter) = match child::role(arguments) {
        Role::Finished(code) => return code.into(),
        Role::Main(argv) => (argv, None, None),
        Role::Holder(argv, starter) => (argv, None, Some(starter)),
        Role::Runner(argv, context) => (argv, Some(context), None),
    };
    let (cli, settings) = match config::parse(&argv) {
        Ok(parsed) => parsed,
        Err(failure) => return report_parse_error(&argv, failure).into(),
    };
    // The process that started this one has printed it.
    if behind.is_none() && starter.is_none() {
        warn_if_password_exposed(&settings);
    }
    let store = cli.store.as_deref().unwrap_or(DEFAULT_STORE);
    let uses_store =
        !matches!(cli.command, Command::Config(_) | Command::Completions { .. } | Command::Man { .. });
    if cli.local_store == LocalStore::Deny
        && uses_store
        && let Some(why) = local_store_error(cli.store.as_deref())
    {
        log(&settings.explain(&why));
        return exit::USAGE.into();
    }
    let code = match cli.command {
        Command::Run(args) => return run_command(*args, store, &settings, &argv, behind),
        Command::Hold(args) if args.detach && starter.is_none() => {
            return or_failure(child::start_holder(&argv).map(ExitStatus::Code));
        }
        Command::Hold(args) => {
            return or_failure(on_runtime(commands::hold::run(store, &settings, args, starter)));
        }
        Command::Acquire(args) => {
            return or_failure(on_runtime(commands::acquire::acquire(store, &settings, args)));
        }
        Command::Once(command) => answer(commands::once::run(store, &command)),
        Command::Renew(args) => answer(commands::handles::renew(store, &args)),
        Command::Release(args) => answer(commands::handles::release(store, &args)),
        Command::Ask(args) => answer(commands::ask::run(store, &args)),
        Command::Break(args) => break_lock(store, &args),
        Command::Ls(args) => answer(commands::ls::run(store, &args)),
        Command::Show(args) => answer(commands::show::run(store, &args)),
        Command::Wait(args) => answer(commands::wait::run(store, &args)),
        Command::Watch(args) => going_on(commands::watch::run(store, &args)),
        Command::Top(args) => going_on(commands::top::run(store, &args)),
        Command::Check(args) => answer(commands::check::run(store, &args)),
        Command::Doctor(args) => answer(commands::doctor::run(store, &args)),
        Command::Config(args) => show_config(&args.command, cli.config.as_deref(), &settings),
        Command::Completions { shell } => output(commands::generate::completions(shell), 0),
        Command::Man { directory } => output(commands::generate::man(directory.as_deref()), 0),
    };
    code.into()
}

/// Prints help or a usage error, and returns the exit code.
fn report_parse_error(argv: &[OsString], failure: ParseError) -> u8 {
    match failure {
        ParseError::Arguments(error) if lacks_command(&error) => {
            log("no command; put -- before it: leasehold run nightly-backup -- ./backup.sh");
        }
        ParseError::Arguments(error) => {
            let is_help = !error.use_stderr();
            let _ = config::printable(argv, error).print();
            if is_help {
                return 0;
            }
        }
        ParseError::Configuration(problem) => log(&problem),
    }
    exit::USAGE
}

/// Why `--local-store deny` rejects this store, if it does.
fn local_store_error(store: Option<&str>) -> Option<String> {
    let Some(store) = store else {
        return Some(
            "no store is set, and --local-store deny forbids the local file: set LEASEHOLD_STORE or --store"
                .into(),
        );
    };
    let location = leasehold::Connector::new(store).location().ok()?;
    let is_local =
        location.split("node=").any(|node| node.starts_with("sqlite:") || node.starts_with("memory:"));
    is_local.then(|| {
        format!("--local-store deny forbids {}: other hosts do not see its locks", escaped(&location))
    })
}

fn or_failure(done: std::io::Result<ExitStatus>) -> ExitStatus {
    done.unwrap_or_else(|error| output(Err(error), exit::FAILURE).into())
}

/// Whether `run` was given lock names but no command.
fn lacks_command(error: &clap::Error) -> bool {
    let missing =
        error.get(ContextKind::InvalidArg).filter(|_| error.kind() == ClapError::MissingRequiredArgument);
    matches!(missing, Some(ContextValue::Strings(missing)) if matches!(&missing[..], [one] if one.contains("COMMAND")))
}

/// What `leasehold config` prints.
fn show_config(command: &ConfigCommand, file: Option<&Path>, settings: &Settings) -> u8 {
    let text = match command {
        ConfigCommand::Show(how) => {
            commands::config::show(settings, how.json).map_err(|error| error.to_string())
        }
        ConfigCommand::Path(how) => {
            Sources::for_flag(file).map(|sources| commands::config::path(&sources, how.json))
        }
    };
    text.map_or_else(
        |problem| {
            log(&problem);
            exit::USAGE
        },
        |text| output(print(&text), 0),
    )
}

fn run_command(
    args: RunArgs,
    store: &str,
    settings: &Settings,
    argv: &[OsString],
    behind: Option<RunnerContext>,
) -> ExitStatus {
    let explain = args.explain;
    let plan = match RunPlan::check(args) {
        Ok(plan) => plan,
        Err(problem) => {
            log(&settings.explain(&problem));
            return exit::USAGE.into();
        }
    };
    if explain {
        return match explain::run(store, &plan) {
            Ok(text) => output(print(&text), 0),
            Err(error) => {
                log(&error.to_string());
                exit::USAGE
            }
        }
        .into();
    }
    if let Err((code, why)) = child::find_program(&plan.command[0]) {
        log(&why);
        return code.into();
    }
    if plan.is_reentrant && behind.is_none() {
        match on_runtime(reenter(store, &plan)) {
            Ok(Ok(Some(mut command))) => return child::exec(&mut command).into(),
            Ok(Ok(None)) => {}
            Ok(Err(error)) => return failed(&error).into(),
            Err(error) => return or_failure(Err(error)),
        }
    }
    if let Err(why) = child::check_system_calls() {
        log(&why);
        return exit::FAILURE.into();
    }
    let done = match behind {
        None if child::has_terminal() => child::run_front(argv, plan.policy, &text::names(&plan.lock.names)),
        None => RunnerContext::direct()
            .and_then(|direct| on_runtime(commands::run::runner::run(store, &plan, direct))),
        Some(context) => on_runtime(commands::run::runner::run(store, &plan, context)),
    };
    or_failure(done)
}

/// It answers before it is done.
fn break_lock(store: &str, args: &BreakArgs) -> u8 {
    match on_runtime(commands::break_lock::run(store, args)) {
        Ok(Ok((written, code))) => output(written, code),
        Ok(Err(error)) => answer(std::future::ready(Err(error))),
        Err(error) => output(Err(error), exit::FAILURE),
    }
}

/// Runs `work` to completion on this thread.
fn on_runtime<T>(work: impl Future<Output = T>) -> std::io::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let done = runtime.block_on(async {
        child::survive_file_size_limit();
        work.await
    });
    drop(runtime);
    leasehold::stores::sqlite::wait_until_closed();
    Ok(done)
}

/// The exit code of a command that asks the store and prints an answer.
fn answer(work: impl Future<Output = leasehold::Result<(String, u8)>>) -> u8 {
    match on_runtime(work) {
        Ok(Ok((text, code))) => output(print(&text), code),
        Ok(Err(error)) => failed(&error),
        Err(error) => output(Err(error), exit::FAILURE),
    }
}

/// The exit code of a command that shows what goes on.
fn going_on(work: impl Future<Output = Result<u8, exit::Stopped>>) -> u8 {
    match on_runtime(work) {
        Ok(Ok(code)) => code,
        Ok(Err(exit::Stopped::Store(error))) => failed(&error),
        Ok(Err(exit::Stopped::Output(error))) => output(Err(error), 0),
        Err(error) => output(Err(error), exit::FAILURE),
    }
}

fn failed(error: &leasehold::Error) -> u8 {
    log(&error.to_string());
    exit::for_error(error)
}

/// The exit code of a command that has it, whether or not its output was written.
fn output(written: std::io::Result<()>, code: u8) -> u8 {
    match written {
        Ok(()) => code,
        // `| head` has seen enough; what was done or found is as it is.
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => code,
        Err(error) => {
            log(&error.to_string());
            exit::FAILURE
        }
    }
}
