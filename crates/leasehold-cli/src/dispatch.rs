//! Parses the arguments, runs the subcommand and reports its failure.

use std::ffi::OsString;
use std::io::{self, Write as _};

use clap::error::{ContextKind, ContextValue, ErrorKind as ClapError};

use crate::child::{self, Role, RunnerContext};
use crate::cli::{Cli, Command};
use crate::config::settings::Settings;
use crate::config::{self, ParseError};
use crate::default_store;
use crate::exit::{self, ExitStatus, Failure};
use crate::lock::connect::DEFAULT_STORE;
use crate::output::{finish, log, password, print};
use crate::runtime::block_on;
use crate::{commands, habits, hints, separator};

pub(crate) fn main(arguments: Vec<OsString>) -> ExitStatus {
    let (argv, context, starter) = match child::role(arguments) {
        Role::Finished(code) => return code.into(),
        Role::Call(context) => return commands::cron::make_call(context),
        Role::Main(argv) => (argv, None, None),
        Role::Holder(argv, starter) => (argv, None, Some(starter)),
        Role::Runner(argv, context) => (argv, Some(context), None),
    };
    let (cli, settings) = match config::parse(&argv) {
        Ok(parsed) => parsed,
        Err(failure) => return report_parse_error(&argv, failure).into(),
    };
    // A helper's parent has already printed the warning.
    if context.is_none() && starter.is_none() {
        config::exposure::warn(&settings);
    }
    dispatch(cli, &settings, &argv, context, starter).unwrap_or_else(|failure| {
        let (code, message) = match failure {
            Failure::Flags(message) => (exit::USAGE, settings.explain(&message)),
            Failure::Io(error) => (exit::FAILURE, error.to_string()),
            Failure::Exit(code, message) => (code, message),
        };
        log(&message);
        code.into()
    })
}

fn dispatch(
    mut cli: Cli,
    settings: &Settings,
    argv: &[OsString],
    context: Option<RunnerContext>,
    starter: Option<i32>,
) -> Result<ExitStatus, Failure> {
    let store = cli.store.as_deref().unwrap_or(DEFAULT_STORE);
    check_store(&cli)?;
    if cli.command.uses_store() && context.is_none() && starter.is_none() {
        for warning in leasehold::Connector::new(store).environment_warnings().unwrap_or_default() {
            log(&format!("warning: {warning}"));
        }
    }
    let misplaced = match &cli.command {
        Command::Run(args) => separator::refusal(argv, &args.lock),
        Command::Hold(args) => habits::command_for_hold(argv, &args.lock.names),
        Command::Acquire(args) => habits::command_for_acquire(&args.lock),
        _ => None,
    };
    if let Some(lock) = cli.command.lock_args() {
        if let Some(why) = misplaced.or_else(|| hints::store_as_name(argv, &lock.names)) {
            return Err(Failure::usage(why));
        }
        lock.warnings.extend(habits::count_after_nonblock(argv, &lock.names));
        if cli.store.is_none() {
            lock.warnings.extend(habits::lock_file(lock));
        }
        // The warnings above are more specific.
        if lock.warnings.is_empty() {
            lock.warnings.extend(habits::relative_path(lock));
        }
    }
    if !cli.command.handles_signals() {
        child::exit_on_signal_as_init()?;
    }
    match cli.command {
        Command::Run(args) => commands::run::run(store, *args, argv, context),
        Command::Hold(args) if args.detach && starter.is_none() => Ok(child::start_holder(argv)?.into()),
        Command::Hold(args) => block_on(commands::hold::run(store, &args, starter))?,
        Command::Acquire(args) => block_on(commands::acquire::run(store, &args))?,
        Command::Renew(args) => buffered(commands::handles::renew(store, &args)),
        Command::Release(args) => buffered(commands::handles::release(store, &args)),
        Command::Ask(args) => buffered(commands::ask::run(store, &args)),
        Command::Ls(args) => buffered(commands::ls::run(store, &args)),
        Command::Show(args) => buffered(commands::show::run(store, &args)),
        Command::Wait(args) => buffered(commands::wait::run(store, &args)),
        Command::Check(args) => buffered(commands::check::run(store, &args)),
        Command::Doctor(args) => buffered(commands::doctor::run(store, &args)),
        Command::Cron(args) => commands::cron::run(store, &args, settings, argv, context),
        Command::Jobs(args) => buffered(commands::jobs::run(store, &args)),
        Command::Once(args) => buffered(commands::once::run(store, &args)),
        Command::Watch(args) => streaming(commands::watch::run(store, &args)),
        Command::Top(args) => streaming(commands::top::run(store, &args)),
        Command::Dashboard(args) => streaming(commands::dashboard::run(store, &args)),
        Command::Break(args) => {
            let (written, code) = block_on(commands::break_lock::run(store, &args))??;
            finish(written, code)
        }
        Command::Schema => finish(print(&commands::schema::sql(cli.store.as_deref())?), 0),
        Command::Config(args) => commands::config::run(&args, cli.config.as_deref(), settings),
        Command::Completions { shell } => finish(commands::generate::completions(shell), 0),
        Command::Man { directory } => finish(commands::generate::man(directory.as_deref()), 0),
    }
}

/// Refuses a store that would not exclude those whom the command is meant to exclude. A dry run only warns.
fn check_store(cli: &Cli) -> Result<(), Failure> {
    if let Some(why) = default_store::denial(cli) {
        if cli.command.uses_store() {
            return Err(Failure::Flags(why));
        }
        if matches!(cli.command, Command::Cron(_)) {
            log(&format!("warning: the cron runner will not start: {why}"));
        }
    }
    match (default_store::refusal(cli), &cli.command) {
        (Some(why), Command::Run(args)) if args.explain => log(&format!("warning: this will not run: {why}")),
        (Some(why), _) => return Err(Failure::usage(why)),
        (None, _) => {}
    }
    Ok(())
}

/// Runs a subcommand that returns its output and exit code.
fn buffered(work: impl Future<Output = leasehold::Result<(String, u8)>>) -> Result<ExitStatus, Failure> {
    let (text, code) = block_on(work)??;
    finish(print(&text), code)
}

/// Runs a subcommand that prints continuously, until it finishes or its reader goes away.
fn streaming(work: impl Future<Output = Result<u8, Failure>>) -> Result<ExitStatus, Failure> {
    match block_on(work)? {
        Err(Failure::Io(error)) => finish(Err(error), 0),
        result => result.map(ExitStatus::Code),
    }
}

/// Prints help or a usage error, and returns the exit code.
fn report_parse_error(argv: &[OsString], failure: ParseError) -> u8 {
    let error = match failure {
        ParseError::Arguments(error) => error,
        ParseError::Configuration(problem) => {
            log(&problem);
            return exit::USAGE;
        }
    };
    let corrected = separator::corrected(argv);
    if !error.use_stderr() {
        let _ = error.print();
        // As for `run job df -h`.
        if let Some(line) = corrected {
            log(&format!("nothing was run; for that, put -- before the command: {line}"));
        }
        return 0;
    }
    let is_misspelt = error.get(ContextKind::SuggestedArg).is_some();
    let may_be_a_command =
        lacks_command(&error) || (error.kind() == ClapError::UnknownArgument && !is_misspelt);
    let corrected = corrected.or_else(|| separator::guessed(argv).filter(|_| may_be_a_command));
    if lacks_command(&error) {
        let line = corrected.as_deref().unwrap_or("leasehold run nightly-backup -- ./backup.sh");
        log(&format!("no command; put -- before it: {line}"));
    } else if let Some(line) = corrected {
        let tip = format!("put -- before the command: {line}");
        print_usage_error(&hints::with_tip(config::printable(argv, error), tip));
    } else if let Some(advice) = habits::instead_of_flock(argv, &error) {
        log(advice);
    } else {
        print_usage_error(&hints::improve(config::printable(argv, error)));
    }
    exit::USAGE
}

/// Prints the error, which loses its colours if it quotes a password.
fn print_usage_error(error: &clap::Error) {
    let text = error.to_string();
    let safe = password::hidden(&text);
    let _ = if safe == text { error.print() } else { io::stderr().write_all(safe.as_bytes()) };
}

/// Whether `run` was given lock names but no command.
fn lacks_command(error: &clap::Error) -> bool {
    let missing =
        error.get(ContextKind::InvalidArg).filter(|_| error.kind() == ClapError::MissingRequiredArgument);
    let Some(ContextValue::Strings(missing)) = missing else { return false };
    matches!(&missing[..], [only] if only.contains("COMMAND"))
}
