//! The flags of `hold`.

use clap::{Args, ValueEnum};

use super::{LockArgs, MetricsArgs};

#[derive(Args, Debug)]
#[command(after_help = HOLD_HELP)]
pub(crate) struct HoldArgs {
    #[command(flatten)]
    pub(crate) lock: LockArgs,

    /// Also release when this process exits; a shell's own pid is $$
    #[arg(long, value_name = "PID", value_parser = clap::value_parser!(i32).range(1..))]
    pub(crate) parent: Option<i32>,

    /// Return once the lock is held, and keep it in the background until the --parent exits
    #[arg(long, requires = "parent")]
    pub(crate) detach: bool,

    /// How to respond to `leasehold ask`
    #[arg(long, value_name = "ACTION", default_value = "tell")]
    pub(crate) on_ask: HoldOnAsk,

    #[command(flatten)]
    pub(crate) metrics: MetricsArgs,

    /// Write messages to standard error as JSON objects, one per line
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum HoldOnAsk {
    /// Print the request and keep the lock
    Tell,
    /// Print the request and release the lock
    Release,
}

const HOLD_HELP: &str = "\
Prints the name and the fencing token of each lock, separated by a tab. Releases on INT, TERM, HUP or QUIT, or when the \
parent exits. Unlike `leasehold run`, it stops nothing if the lock is lost.

Exit codes:
  0     the lock was held and released; with --detach: it is held now
  64    invalid arguments
  123   the lock was lost
  124   the lock was not acquired in time (see -E)
  125   Leasehold failed, or could not release: the lock then expires after its TTL

Examples:
  leasehold hold deploy --label 'freeze for the release'
  leasehold hold deploy --parent $$ --detach || exit";
