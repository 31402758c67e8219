//! The flags of `ask`: a holder is asked to give its lock up.

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;

use super::{reason, wait_limit};

#[derive(Args, Debug)]
#[command(after_help = ASK_HELP)]
pub(crate) struct AskArgs {
    /// The lock, or a pattern with * or ?
    pub(crate) name: OsString,

    /// The reason, shown to the holder
    #[arg(long, value_name = "TEXT", value_parser = reason)]
    pub(crate) why: String,

    /// Wait this long for the release, and for a store that is down
    #[arg(short, long, value_name = "DURATION", value_parser = wait_limit)]
    pub(crate) wait: Option<Duration>,

    /// Exit code if the lock was not released in time
    #[arg(short = 'E', long, value_name = "CODE", default_value_t = crate::exit::BUSY)]
    pub(crate) conflict_exit_code: u8,

    /// Print the holder that was asked as a JSON object
    #[arg(long)]
    pub(crate) json: bool,
}

const ASK_HELP: &str = "\
A holder that listens (`run --on-ask`, `hold`, or a program that calls Guard::asked) is notified within a tenth of its TTL, \
and decides what to do. The request lasts an hour.

Exit codes:
  0     the request was sent (with -w: the lock was released), or the lock is free
  64    invalid arguments
  124   the lock was not released in time (see -E)
  125   Leasehold failed, or another library holds the lock

Example:
  leasehold ask deploy --why 'hotfix for OPS-42' -w 10m && leasehold run deploy -- make hotfix";
