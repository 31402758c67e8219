//! The flags of `run`.

use std::ffi::OsString;
use std::time::Duration;

use clap::{ArgGroup, Args};

use super::{MetricsArgs, OnceArgs, WantedArgs, duration, on_ask, on_lost};
use crate::plan::{OnAsk, OnLost};

#[derive(Args, Debug)]
#[command(
    after_help = RUN_HELP,
    override_usage = "leasehold run [OPTIONS] NAME... -- COMMAND...\n       leasehold run [OPTIONS] NAME... -c TEXT",
    group = ArgGroup::new("what").required(true).args(["shell_command", "command"])
)]
pub(crate) struct RunArgs {
    #[command(flatten)]
    pub(crate) wanted: WantedArgs,

    /// How long a command that was asked to stop has before it is killed [default: 5s, or a sixth of the TTL if that
    /// is shorter]
    #[arg(short, long, value_name = "DURATION", value_parser = duration)]
    pub(crate) kill_after: Option<Duration>,

    /// Keep the lock at least so long, also if the command ends sooner
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    pub(crate) hold_at_least: Option<Duration>,

    /// What to do to the command when the lock is being lost: term, kill, ignore, or the name or number of a signal.
    /// Exit code 123 in any case
    #[arg(long, value_name = "ACTION", default_value = "term", value_parser = on_lost)]
    pub(crate) on_lost: OnLost,

    #[command(flatten)]
    pub(crate) once: OnceArgs,

    /// Listen whether somebody asks for the lock (`leasehold ask`), at the cost of one request to the store each tenth of the
    /// TTL, and say so; SIGNAL: send this signal to the command; exec:TEXT: run this text with /bin/sh beside it
    #[arg(long, value_name = "tell|SIGNAL|exec:TEXT", value_parser = on_ask)]
    pub(crate) on_ask: Option<OnAsk>,

    #[command(flatten)]
    pub(crate) metrics: MetricsArgs,

    /// Write what happens to this open file descriptor, one JSON object a line
    #[arg(long, value_name = "FD", value_parser = clap::value_parser!(i32).range(1..))]
    pub(crate) status_fd: Option<i32>,

    /// Write messages to standard error as JSON objects, one a line
    #[arg(long)]
    pub(crate) json: bool,

    /// Print what would be done (store, lock, lease, what happens on loss), and do nothing
    #[arg(long)]
    pub(crate) explain: bool,

    /// Run this text with /bin/sh instead of a command
    #[arg(short = 'c', value_name = "TEXT")]
    pub(crate) shell_command: Option<OsString>,

    /// The command and its arguments
    #[arg(last = true, value_name = "COMMAND")]
    pub(crate) command: Vec<OsString>,
}

const RUN_HELP: &str = "\
Exit codes:
  the command's own, or 128+N if signal N ended it
  0     it ran, exited 0, and the lock was provably held until it and all its children were gone
        (or --once-per: it has been run already and succeeded; else the exit code of that run)
  64    wrong arguments
  123   the lock was lost while it ran
  124   the lock was not acquired in time (see -E)
  125   Leasehold failed; the command was not started (or --once-per: it ran, and that could not be recorded)
  126   the command cannot be executed
  127   the command was not found, or the interpreter that its first line names

The command finds in its environment LEASEHOLD_NAME, LEASEHOLD_TOKEN (the fencing token), LEASEHOLD_OWNER,
LEASEHOLD_TTL_MS and LEASEHOLD_LOST_FD (a descriptor that becomes readable when the lock is lost). LEASEHOLD_NAMES,
LEASEHOLD_TOKENS and LEASEHOLD_OWNERS have one line for each lock; with several locks the first three are not set.
Processes that it leaves behind are stopped before the lock is released.

What --on-ask exec: runs finds LEASEHOLD_ASK_BY (host and process) and LEASEHOLD_ASK_WHY too, safe to print. Its standard output
goes to standard error. It runs once for each time that somebody asks, and is stopped before the lock is released.

Examples:
  leasehold run nightly-backup -- ./backup.sh
  leasehold run -w 10s --ttl 1m deploy -- make deploy
  leasehold run account:3 account:17 -- ./transfer.sh
  leasehold run --explain --ttl 10s deploy -- make deploy
  leasehold run --once-per 1day nightly-backup -- ./backup.sh
  leasehold run -n --quiet-if-busy report -c 'make-report > report.tmp && mv report.tmp report'";
