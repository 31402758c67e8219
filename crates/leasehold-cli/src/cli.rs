//! The command line: global flags and the list of subcommands.

use std::path::PathBuf;
use std::sync::LazyLock;

use clap::{Parser, Subcommand, ValueEnum};
use clap_complete::Shell;

use crate::commands::acquire::AcquireArgs;
use crate::commands::ask::AskArgs;
use crate::commands::break_lock::BreakArgs;
use crate::commands::check::CheckArgs;
use crate::commands::config::ConfigArgs;
use crate::commands::cron::CronArgs;
use crate::commands::dashboard::args::DashboardArgs;
use crate::commands::doctor::DoctorArgs;
use crate::commands::handles::{ReleaseArgs, RenewArgs};
use crate::commands::hold::HoldArgs;
use crate::commands::jobs::JobsArgs;
use crate::commands::ls::LsArgs;
use crate::commands::once::OnceCommand;
use crate::commands::run::args::RunArgs;
use crate::commands::schema;
use crate::commands::show::ShowArgs;
use crate::commands::top::TopArgs;
use crate::commands::wait::WaitArgs;
use crate::commands::watch::WatchArgs;
use crate::lock::request::LockArgs;

/// Runs commands under a distributed lock, and shows who holds what.
///
/// Locks live in a store: Redis or Valkey, PostgreSQL, etcd, Consul, Kubernetes, or a local file that needs no
/// server. A lock is a lease that is renewed while it is held. Each holder gets a fencing token, a number
/// larger than that of any earlier holder.
///
/// A lock is a mutex by default. `run` can also use it as a semaphore, as a read-write lock, to elect a leader,
/// or to run a scheduled job on one of several hosts.
#[derive(Debug, Parser)]
#[command(name = "leasehold", version, after_help = HELP, max_term_width = 100)]
pub(crate) struct Cli {
    /// The store: redis://host:6379, postgres://user@host/database, etcd://host:2379,
    /// consul://host:8500, kubernetes:, sqlite:/path/to/file and others
    ///
    /// Defaults to LEASEHOLD_STORE, then to the configuration file, then to this user's embedded store, which
    /// cron, --cron, --campaign and PID 1 use only if it is set as sqlite:. So do --once-per and acquire in CI or
    /// in a Kubernetes pod. Keep passwords in the variable or the file, because all local users can read a command line.
    /// `sqlite:~/file` is relative to the home directory. Other relative paths are accepted only on the
    /// command line.
    #[arg(long, global = true, value_name = "URL")]
    pub(crate) store: Option<String>,

    /// Read defaults from this file only [default: LEASEHOLD_CONFIG, or the files listed by `leasehold config
    /// path`]
    #[arg(long, global = true, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,

    /// With deny, reject a store that other hosts cannot see, such as the default file
    #[arg(long, global = true, value_name = "POLICY", default_value = "allow", ignore_case = true)]
    pub(crate) local_store: LocalStore,

    #[command(subcommand)]
    pub(crate) command: Command,
}

impl Cli {
    /// A copy of the parser. A start needs one more for each setting, and copying is cheaper than building.
    pub(crate) fn parser() -> clap::Command {
        static PARSER: LazyLock<clap::Command> =
            LazyLock::new(|| crate::overview::arrange(<Cli as clap::CommandFactory>::command()));
        PARSER.clone()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum LocalStore {
    Allow,
    Deny,
}

const HELP: &str = "\
Exit codes:
  64    invalid arguments
  121   the command left work in the background, which was stopped
  122   the command was stopped at its --max-time
  123   the lock was lost
  124   the lock was not acquired in time
  125   Leasehold failed

Environment:
  LEASEHOLD_STORE     the store, like --store
  LEASEHOLD_CONFIG    the configuration file, like --config
  `leasehold config --help` lists the others

Examples:
  leasehold run backup -- ./backup.sh               one at a time, for this user on this host
  leasehold --store redis://db run deploy -- make   one at a time, for all users and hosts
  leasehold run -n backup -- ./backup.sh            exit 124 if it is already running
  leasehold run --permits 4 resize -- ./resize.sh   a semaphore: at most four at a time
  leasehold ls                                      who holds what
  leasehold doctor                                  check the store

With LEASEHOLD_STORE set:
  leasehold run --campaign worker -- ./worker       one leader, while the others stand by
  leasehold cron ./crontab                          on every host: each job runs on one of them
  leasehold run --cron @daily report -- ./report    in a crontab: once a day across all hosts";

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Runs a command while holding a lock
    Run(Box<RunArgs>),
    /// Holds a lock until it is signalled, another process exits or its input closes
    Hold(Box<HoldArgs>),
    /// Acquires a lock, leaves it held, and prints a handle for renewing and releasing it
    Acquire(AcquireArgs),
    /// Extends locks that were taken by `acquire`
    Renew(RenewArgs),
    /// Releases locks that were taken by `acquire`
    Release(ReleaseArgs),
    /// Asks the holder of a lock to release it
    Ask(AskArgs),
    /// Takes a lock away from a stuck holder
    Break(BreakArgs),
    /// Lists the locks that are held
    Ls(LsArgs),
    /// Shows a lock's holders, tokens and queue, or the wait-for graph
    Show(ShowArgs),
    /// Waits, without locking, until a lock is free, has a given holder or a newer token
    Wait(WaitArgs),
    /// Prints a line whenever a lock's holder or number of waiters changes
    Watch(WatchArgs),
    /// Shows who holds what, live and full-screen
    Top(TopArgs),
    /// Serves a web page and Prometheus metrics with all jobs and held locks
    Dashboard(DashboardArgs),
    /// Checks whether a fencing token is still the newest for its lock
    Check(CheckArgs),
    /// Checks whether the store is suitable for locks, and explains each finding
    Doctor(DoctorArgs),
    /// Prints the SQL that creates or upgrades the schema of a PostgreSQL store
    #[command(after_help = schema::HELP)]
    Schema,
    /// Runs a crontab on several hosts, so that each job runs on only one of them
    Cron(CronArgs),
    /// Lists, checks, declares, pauses and stops scheduled jobs
    Jobs(JobsArgs),
    /// Checks that a job has succeeded recently
    #[command(
        subcommand,
        hide = true,
        after_help = "Example:\n  leasehold once check nightly-backup --within 26h"
    )]
    Once(OnceCommand),
    /// Shows the settings from configuration files and the environment
    Config(ConfigArgs),
    /// Prints the completions for a shell
    #[command(after_help = "Example:\n  leasehold completions bash > /etc/bash_completion.d/leasehold")]
    Completions {
        /// The shell
        shell: Shell,
    },
    /// Prints the manual page, or writes one page per command to a directory
    #[command(after_help = "Examples:\n  leasehold man | man -l -\n  leasehold man /usr/share/man/man1")]
    Man {
        /// The output directory; by default the main page goes to standard output
        directory: Option<PathBuf>,
    },
}

impl Command {
    pub(crate) fn uses_store(&self) -> bool {
        match self {
            Self::Config(_) | Self::Schema | Self::Completions { .. } | Self::Man { .. } => false,
            Self::Cron(args) => !args.check,
            _ => true,
        }
    }

    /// Whether it listens for termination signals, because it has something to clean up.
    pub(crate) fn handles_signals(&self) -> bool {
        matches!(self, Self::Run(_) | Self::Hold(_) | Self::Acquire(_) | Self::Cron(_) | Self::Top(_))
    }

    /// The flags that select locks, if the subcommand acquires any.
    pub(crate) fn lock_args(&mut self) -> Option<&mut LockArgs> {
        match self {
            Self::Run(args) => Some(&mut args.lock),
            Self::Hold(args) => Some(&mut args.lock),
            Self::Acquire(args) => Some(&mut args.lock),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flag_definitions_are_consistent() {
        use clap::CommandFactory as _;
        Cli::command().debug_assert();
    }

    /// The source of the integration tests, split after each function and table.
    fn test_chunks() -> Vec<String> {
        let directory = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/command");
        let entries = |path: PathBuf| std::fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path());
        let files = entries(directory)
            .flat_map(|path| if path.is_dir() { entries(path).collect() } else { vec![path] });
        let files = files.filter(|path| path.extension().is_some_and(|extension| extension == "rs"));
        let texts: Vec<String> = files.map(|path| std::fs::read_to_string(path).unwrap()).collect();
        texts
            .iter()
            .flat_map(|text| text.split("\n}\n").flat_map(|chunk| chunk.split("\n];\n")))
            // The help tests name flags without exercising them.
            .filter(|chunk| !chunk.contains("fn help_"))
            .map(str::to_owned)
            .collect()
    }

    /// The flags that no test passes to `command` in either spelling.
    fn untested(command: &clap::Command, calls: &[&str], chunks: &[String]) -> Vec<String> {
        let of_command: Vec<&String> =
            chunks.iter().filter(|chunk| calls.iter().any(|call| chunk.contains(call))).collect();
        let is_given = |flag: &str| {
            of_command.iter().any(|chunk| {
                // As a separate argument, as `--flag=value`, or inside a shell command.
                ["\"", "=", " "].iter().any(|after| chunk.contains(&format!("{flag}{after}")))
            })
        };
        let options = command.get_arguments().filter(|argument| !argument.is_global_set());
        let spellings = options.filter(|option| !option.is_positional()).map(|option| {
            let long = option.get_long().map(|long| format!("--{long}"));
            long.into_iter().chain(option.get_short().map(|short| format!("-{short}"))).collect::<Vec<_>>()
        });
        spellings.filter(|flags| !flags.iter().any(|flag| is_given(flag))).flatten().collect()
    }

    #[test]
    fn every_flag_is_used_by_a_test() {
        use clap::CommandFactory as _;
        let chunks = test_chunks();
        for command in Cli::command().get_subcommands() {
            let name = command.get_name();
            let word = format!("\"{name}\"");
            let calls = match name {
                "run" => vec![&*word, "env.start(", "$L run", "\\\"$0\\\" run"],
                "hold" => vec![&*word, ".hold(", ".hold_listed("],
                _ => vec![&*word],
            };
            assert_eq!(untested(command, &calls, &chunks), [""; 0], "options of {name} without a test");
            for subcommand in command.get_subcommands() {
                let word = format!("\"{}\"", subcommand.get_name());
                assert_eq!(
                    untested(subcommand, &[&word], &chunks),
                    [""; 0],
                    "options of {name} {}",
                    subcommand.get_name()
                );
            }
        }
        for global in ["--store", "--config", "--local-store"] {
            assert!(chunks.iter().any(|chunk| chunk.contains(&format!("\"{global}\""))), "{global}");
        }
    }
}
