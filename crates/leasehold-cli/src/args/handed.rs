//! The flags of `acquire`, `renew` and `release`: one hold, several processes.

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;

use super::{WantedArgs, duration};

#[derive(Args, Debug)]
#[command(after_help = ACQUIRE_HELP)]
pub(crate) struct AcquireArgs {
    #[command(flatten)]
    pub(crate) wanted: WantedArgs,

    /// Print a JSON object for each lock, and write messages to standard error as such too, one per line
    #[arg(long)]
    pub(crate) json: bool,
}

const ACQUIRE_HELP: &str = "\
It ends and leaves the lock held. It prints one line for each lock: the name, a tab, the fencing token, a tab, and a handle, by
which any process renews it (`leasehold renew`) and releases it (`leasehold release`). Nothing renews it in the background: it
ends a --ttl later, whoever lives. If the line cannot be written, nobody would know the handle: the lock is then released.

Exit codes:
  0     it is held
  64    wrong arguments
  124   the lock was not acquired in time (see -E)
  125   Leasehold failed; nothing is held (if the store does not answer: for a --ttl at most)

Examples:
  handle=$(leasehold acquire deploy --ttl 10m | cut -f3)
  leasehold renew --ttl 10m \"$handle\" && make deploy; leasehold release \"$handle\"";

#[derive(Args, Debug)]
#[command(after_help = RENEW_HELP)]
pub(crate) struct RenewArgs {
    /// What `acquire` printed in its third column; - for standard input, one per line
    #[arg(required = true, value_name = "HANDLE")]
    pub(crate) handles: Vec<OsString>,

    /// How long from now the lock is to last at least: it is never made shorter
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = duration)]
    pub(crate) ttl: Duration,

    /// Print a JSON object for each lock
    #[arg(long)]
    pub(crate) json: bool,
}

const RENEW_HELP: &str = "\
It prints one line for each lock that is still held: the name, a tab, and for how long it lasts from now.

Exit codes:
  0     all are held
  64    wrong arguments
  123   one is lost, and stays so
  125   Leasehold failed: the state of a lock is unknown

Examples:
  leasehold renew --ttl 10m \"$handle\"
  cut -f3 handles | leasehold renew -";

#[derive(Args, Debug)]
#[command(after_help = RELEASE_HELP)]
pub(crate) struct ReleaseArgs {
    /// What `acquire` printed in its third column; - for standard input, one per line
    #[arg(required = true, value_name = "HANDLE")]
    pub(crate) handles: Vec<OsString>,

    /// Print a JSON object for each lock
    #[arg(long)]
    pub(crate) json: bool,
}

const RELEASE_HELP: &str = "\
All are released, also if one of them was not held any more.

Exit codes:
  0     all were held until now, and are free
  64    wrong arguments
  123   one was not held any more: it had been lost before
  125   Leasehold failed: one may be held, until its TTL expires

Examples:
  leasehold release \"$handle\"
  cut -f3 handles | leasehold release -";
