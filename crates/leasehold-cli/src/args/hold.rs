//! The flags of `hold`.

use clap::{Args, ValueEnum};

use super::{MetricsArgs, WantedArgs};

#[derive(Args, Debug)]
#[command(after_help = HOLD_HELP)]
pub(crate) struct HoldArgs {
    #[command(flatten)]
    pub(crate) wanted: WantedArgs,

    /// Let go when this process ends, too: the shell's own is $$
    #[arg(long, value_name = "PID", value_parser = clap::value_parser!(i32).range(1..))]
    pub(crate) parent: Option<i32>,

    /// What to do when somebody asks for the lock (`leasehold ask`), which is told on standard error in any case
    #[arg(long, value_name = "ACTION", default_value = "tell")]
    pub(crate) on_ask: HoldOnAsk,

    #[command(flatten)]
    pub(crate) metrics: MetricsArgs,

    /// Write messages to standard error as JSON objects, one a line
    #[arg(long)]
    pub(crate) json: bool,
}

/// What `hold` does when it is asked for its lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum HoldOnAsk {
    /// Say who asks and why, and hold on
    Tell,
    /// Say so, and release
    Release,
}

const HOLD_HELP: &str = "\
When it has the lock it prints one line for each: the name, a tab, the fencing token. It holds on until it gets INT, TERM, HUP or QUIT, or the
parent has ended, and then releases. It does not stop at ^Z, for the lock would be lost. What is done under the lock is not stopped when the lock is lost: `leasehold run` does
that.

Exit codes:
  0     it was held until it was to end, and released
  64    wrong arguments
  123   the lock was lost
  124   the lock was not acquired in time (see -E)
  125   Leasehold failed, or could not release: then the lock ends by itself

Examples:
  leasehold hold deploy --label 'freeze for the release'
  leasehold hold -n deploy --parent $$ > token & until [ -s token ]; do sleep 0.1; done";
