//! `leasehold jobs`: the state of every job, and what an operator does about it.

mod control;
mod declare;
mod list;
pub(super) mod records;
mod stop;

use std::ffi::OsString;
use std::time::Duration;

use clap::{Args, Subcommand};
use leasehold::Result;

use self::declare::DeclareArgs;
use self::list::ListArgs;
use self::records::{clear, list_records, open, show_history};
use crate::once::args::OnceArgs;
use crate::{once, parse};

#[derive(Args, Debug)]
#[command(
    after_help = "Examples:\n  leasehold jobs\n  leasehold jobs pause billing --for 2h --reason 'wrong prices'"
)]
pub(crate) struct JobsArgs {
    #[command(subcommand)]
    command: Option<JobsCommand>,

    /// Print one JSON object per line
    #[arg(long, global = true)]
    json: bool,
}

impl JobsArgs {
    /// The schedule of `jobs declare`.
    pub(crate) fn declared(&self) -> Option<&OnceArgs> {
        match &self.command {
            Some(JobsCommand::Declare(args)) => Some(&args.once),
            _ => None,
        }
    }
}

#[derive(Debug, Subcommand)]
enum JobsCommand {
    /// Lists the jobs and their states, failed and overdue ones first. This is the default
    #[command(after_help = "Example:\n  leasehold jobs ls 'nightly-*'")]
    Ls(ListArgs),
    /// Reports the jobs that are overdue, or have failed and not succeeded since, and exits 0 only if there are none
    #[command(after_help = CHECK_HELP)]
    Check(ListArgs),
    /// Shows the last 20 runs of a job and its last failure, newest first
    #[command(after_help = "Example:\n  leasehold jobs history billing")]
    History {
        /// The job
        name: OsString,
    },
    /// Stores a job's schedule without running it, so that it is monitored before its first run
    #[command(after_help = declare::HELP)]
    Declare(Box<DeclareArgs>),
    /// Pauses jobs on all hosts. A run that has already started continues
    #[command(after_help = "Example:\n  leasehold jobs pause 'billing-*' --for 2h --reason 'wrong prices'")]
    Pause {
        /// A job's exact name, or a pattern with * or ?
        pattern: OsString,

        /// How long the pause lasts
        #[arg(long = "for", value_name = "DURATION", value_parser = parse::duration)]
        span: Duration,

        /// The reason, shown in the list and by each skipped run
        #[arg(long, value_name = "TEXT", value_parser = parse::reason)]
        reason: Option<String>,

        /// Print neither the confirmation nor the warning that the store may lose the pause. --json still
        /// prints its result
        #[arg(short, long)]
        quiet: bool,
    },
    /// Ends a pause. Runs of a --cron job that were skipped during the pause are not caught up
    #[command(after_help = "Example:\n  leasehold jobs resume 'billing-*'")]
    Resume {
        /// A job's exact name, or a pattern with * or ?
        pattern: OsString,
    },
    /// Stops the current run of a job, and prevents other hosts from restarting it
    #[command(after_help = stop::HELP)]
    Stop {
        /// The job
        name: OsString,

        /// The reason, shown to the run
        #[arg(long, value_name = "TEXT", value_parser = parse::reason, default_value = "leasehold jobs stop")]
        reason: String,
    },
    /// Lists the records that prevent finished runs from being repeated. On Redis this scans all keys
    #[command(after_help = "Example:\n  leasehold jobs records 'nightly-*'")]
    Records {
        /// A name prefix, or a pattern with * or ?
        #[arg(default_value = "")]
        pattern: OsString,
    },
    /// Deletes the records of a job, so that a finished run can be repeated
    #[command(after_help = "Example:\n  leasehold jobs clear import --slot orders-17.csv")]
    Clear {
        /// The job
        name: OsString,

        /// Only the record of the run with this --slot
        #[arg(long, value_name = "KEY", value_parser = once::args::slot)]
        slot: Option<String>,
    },
    /// Retires jobs: deletes their history, schedule and pause
    #[command(after_help = "Example:\n  leasehold jobs forget old-report")]
    Forget {
        /// A job's exact name, or a pattern with * or ?
        pattern: OsString,
    },
}

const CHECK_HELP: &str = "\
Exit codes:
  0     all matching jobs are healthy; one that is off schedule is reported, but passes
  1     a job is failed, overdue, damaged, or running after a failure; or none matches
  125   the store could not be read

Example:
  leasehold jobs check 'nightly-*'";

pub(crate) async fn run(store: &str, args: &JobsArgs) -> Result<(String, u8)> {
    let json = args.json;
    match &args.command {
        None => list::ls(store, &ListArgs::default(), json).await,
        Some(JobsCommand::Ls(args)) => list::ls(store, args, json).await,
        Some(JobsCommand::Check(args)) => list::check(store, args, json).await,
        Some(JobsCommand::History { name }) => {
            let (name, locks) = open(store, name).await?;
            Ok((show_history(&locks, &name, json).await?, 0))
        }
        Some(JobsCommand::Pause { pattern, span, reason, quiet }) => {
            let reason = reason.as_deref().unwrap_or_default();
            let change = control::Change::Pause { span: *span, reason, is_quiet: *quiet };
            control::change_all(store, pattern, change, json).await
        }
        Some(JobsCommand::Resume { pattern }) => {
            control::change_all(store, pattern, control::Change::Resume, json).await
        }
        Some(JobsCommand::Forget { pattern }) => {
            control::change_all(store, pattern, control::Change::Forget, json).await
        }
        Some(JobsCommand::Stop { name, reason }) => stop::run(store, name, reason, json).await,
        Some(JobsCommand::Declare(args)) => declare::run(store, args, json).await,
        Some(JobsCommand::Records { pattern }) => Ok((list_records(store, pattern, json).await?, 0)),
        Some(JobsCommand::Clear { name, slot }) => clear(store, name, slot.as_deref(), json).await,
    }
}
