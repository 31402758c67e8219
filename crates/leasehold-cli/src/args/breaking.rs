//! The flags of `break`: a lock is taken from its holder.

use std::ffi::OsString;
use std::time::Duration;

use clap::{ArgGroup, Args};

use super::{duration, reason};

#[derive(Args, Debug)]
#[command(after_help = BREAK_HELP, group = ArgGroup::new("expected").required(true))]
pub(crate) struct BreakArgs {
    /// The lock
    pub(crate) name: OsString,

    /// The holder's fencing token, as `show` prints it; any other holder is left alone
    #[arg(long, value_name = "N", group = "expected")]
    pub(crate) expect_token: Option<u64>,

    /// The holder's --owner, such as the id of a cancelled job; any other holder is left alone
    #[arg(long, value_name = "TEXT", group = "expected")]
    pub(crate) expect_owner: Option<String>,

    /// The reason, shown to the holder and kept for up to thirty days
    #[arg(long, value_name = "TEXT", value_parser = reason)]
    pub(crate) reason: String,

    /// How long the holder has to stop before the lock passes on [default: the rest of its lease, at least
    /// 15s; less for leases over a minute]
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    pub(crate) delay: Option<Duration>,

    /// Print the result as a JSON object
    #[arg(long)]
    pub(crate) json: bool,
}

const BREAK_HELP: &str = "\
For a holder that is stuck; try `leasehold ask` first. The holder notices at its next renewal, and `leasehold run` then stops \
its command. `break` waits for the delay and passes the lock on. If interrupted, the lock passes on two seconds after the delay \
(later on Consul).

A holder that is frozen or cut off stops only when its lease expires. If that is more than a minute away, give it as --delay.

Exit codes:
  0     the lock was taken from that holder
  1     nothing was done: the lock is free or has a different holder
  64    invalid arguments
  125   Leasehold failed

Examples:
  leasehold break deploy --expect-owner job-4711 --reason cancelled
  leasehold break deploy --expect-token 1795273921472126 --reason 'runner-3 hangs, see OPS-42'";
