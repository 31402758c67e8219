//! The flags of `run`.

use std::ffi::OsString;
use std::time::Duration;

use clap::{ArgGroup, Args};

use super::{LockArgs, MetricsArgs, OnceArgs, duration, on_ask, on_lost};
use crate::plan::{OnAsk, OnLost};

#[derive(Args, Debug)]
#[command(
    after_help = RUN_HELP,
    override_usage = "leasehold run [OPTIONS] NAME... -- COMMAND...\n       leasehold run [OPTIONS] NAME... -c TEXT",
    group = ArgGroup::new("what").required(true).args(["shell_command", "command"])
)]
#[expect(clippy::struct_excessive_bools, reason = "independent flags")]
pub(crate) struct RunArgs {
    #[command(flatten)]
    pub(crate) lock: LockArgs,

    /// The grace period between signalling the command and killing it [default: 5s, or a sixth of the TTL if
    /// that is shorter]
    #[arg(short, long, value_name = "DURATION", value_parser = duration)]
    pub(crate) kill_after: Option<Duration>,

    /// Stop the command after this long (TERM, then KILL after --kill-after) and exit 122; 0 means no limit
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    pub(crate) max_time: Option<Duration>,

    /// When the command exits, release the lock and leave the services that it started running, like flock -o
    #[arg(short = 'o', long)]
    pub(crate) leave_running: bool,

    /// If enclosing runs already hold all the locks, run the command under them. They must use this version
    /// of Leasehold, without --leave-running
    #[arg(long, conflicts_with_all = ["once_per", "max_time"])]
    pub(crate) reentrant: bool,

    /// Keep the lock at least this long, even if the command ends sooner
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    pub(crate) hold_at_least: Option<Duration>,

    /// How to stop the command if the lock is lost: term, kill, ignore, or a signal name or number. The exit
    /// code is always 123
    #[arg(long, value_name = "ACTION", default_value = "term", value_parser = on_lost)]
    pub(crate) on_lost: OnLost,

    #[command(flatten)]
    pub(crate) once: OnceArgs,

    /// Listen for `leasehold ask`, at a cost of ten requests per TTL. tell: print the request; SIGNAL: send
    /// this signal to the command; exec:TEXT: run TEXT with /bin/sh alongside it
    #[arg(long, value_name = "tell|SIGNAL|exec:TEXT", value_parser = on_ask)]
    pub(crate) on_ask: Option<OnAsk>,

    #[command(flatten)]
    pub(crate) metrics: MetricsArgs,

    /// Write events to this open file descriptor, one JSON object per line
    #[arg(long, value_name = "FD", value_parser = clap::value_parser!(i32).range(1..))]
    pub(crate) status_fd: Option<i32>,

    /// Write messages to standard error as JSON objects, one per line
    #[arg(long)]
    pub(crate) json: bool,

    /// Print the plan (store, lock, lease, action on loss) without running anything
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
  (with --once-per: that of the earlier run, if there was one)
  0     it succeeded, and the lock was held throughout
  64    invalid arguments
  122   the command was stopped at its --max-time
  123   the lock was lost while it ran
  124   the lock was not acquired in time (see -E)
  125   Leasehold failed before the command started, or could not record its run
  126   the command cannot be executed
  127   the command or its interpreter was not found

Environment:
  LEASEHOLD_NAME      the lock
  LEASEHOLD_TOKEN     its fencing token
  LEASEHOLD_OWNER     the id of the claim
  LEASEHOLD_NAMES, LEASEHOLD_TOKENS, LEASEHOLD_OWNERS
                      one line per lock; with several locks only these are set
  LEASEHOLD_TTL_MS    the TTL
  LEASEHOLD_LOST_FD   a descriptor that becomes readable when the lock is lost
  LEASEHOLD_ASK_BY, LEASEHOLD_ASK_WHY
                      for --on-ask exec: the requester and the reason

Examples:
  leasehold run nightly-backup -- ./backup.sh
  leasehold run -w 10s --ttl 1m deploy -- make deploy
  leasehold run account:3 account:17 -- ./transfer.sh
  leasehold run --explain --ttl 10s deploy -- make deploy
  leasehold run -q --once-per 1day --time-zone local nightly-backup -- ./backup.sh
  leasehold run -n --quiet-if-busy report -c 'make-report > report.tmp && mv report.tmp report'";
