//! `leasehold jobs`: the state of every job, and what an operator does about it.

mod control;
mod list;

use std::ffi::OsString;
use std::time::Duration;

use clap::{Args, Subcommand};
use leasehold::Result;

use self::list::ListArgs;
use super::once::{open, show_history};
use crate::parse;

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

#[derive(Debug, Subcommand)]
enum JobsCommand {
    /// Lists the jobs with their states, trouble first. This is the default
    #[command(after_help = "Example:\n  leasehold jobs ls 'nightly-*'")]
    Ls(ListArgs),
    /// Names the jobs that are failed or overdue, and exits 0 only if there are none
    #[command(after_help = CHECK_HELP)]
    Check(ListArgs),
    /// Shows the last 20 runs of a job, newest first
    #[command(after_help = "Example:\n  leasehold jobs history billing")]
    History {
        /// The job
        name: OsString,
    },
    /// Skips the ticks of jobs for a while. A run that has started goes on
    #[command(after_help = "Example:\n  leasehold jobs pause 'billing-*' --for 2h --reason 'wrong prices'")]
    Pause {
        /// A job's whole name, or a pattern with * or ?
        pattern: OsString,

        /// How long from now
        #[arg(long = "for", value_name = "DURATION", value_parser = parse::duration)]
        span: Duration,

        /// Why, shown in the list and by each skipped run
        #[arg(long, value_name = "TEXT", value_parser = parse::reason)]
        reason: Option<String>,
    },
    /// Ends a pause. The ticks of --cron that fell into it stay skipped
    #[command(after_help = "Example:\n  leasehold jobs resume 'billing-*'")]
    Resume {
        /// A job's whole name, or a pattern with * or ?
        pattern: OsString,
    },
    /// Stops a running job, so that no host repeats its tick
    #[command(after_help = STOP_HELP)]
    Stop {
        /// The job
        name: OsString,

        /// Why, shown to the run
        #[arg(long, value_name = "TEXT", value_parser = parse::reason, default_value = "leasehold jobs stop")]
        reason: String,
    },
    /// Retires jobs: deletes their history, schedule and pause
    #[command(after_help = "Example:\n  leasehold jobs forget old-report")]
    Forget {
        /// A job's whole name, or a pattern with * or ?
        pattern: OsString,
    },
}

const CHECK_HELP: &str = "\
Exit codes:
  0     every matching job is ok, running or paused
  1     one is failed, overdue or damaged, or none matches
  125   the store could not be read

Example:
  leasehold jobs check 'nightly-*'";

const STOP_HELP: &str = "\
The run loses its lock, and stops as its --on-lost says. This waits until it has ended, or its lease has. Later \
ticks run as usual: pause the job first to prevent that.

Exit codes:
  0     the run was stopped
  1     the job is not running
  125   Leasehold failed

Example:
  leasehold jobs stop purge --reason 'deletes the wrong rows'";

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
        Some(JobsCommand::Pause { pattern, span, reason }) => {
            let change = control::Change::Pause(*span, reason.as_deref().unwrap_or_default());
            control::change_all(store, pattern, change, json).await
        }
        Some(JobsCommand::Resume { pattern }) => {
            control::change_all(store, pattern, control::Change::Resume, json).await
        }
        Some(JobsCommand::Forget { pattern }) => {
            control::change_all(store, pattern, control::Change::Forget, json).await
        }
        Some(JobsCommand::Stop { name, reason }) => control::stop(store, name, reason, json).await,
    }
}
