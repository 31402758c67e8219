//! The flags of `acquire`, `renew` and `release`: one hold, several processes.

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;

use super::{LockArgs, duration};

#[derive(Args, Debug)]
#[command(after_help = ACQUIRE_HELP)]
pub(crate) struct AcquireArgs {
    #[command(flatten)]
    pub(crate) lock: LockArgs,

    /// Print one JSON object per lock, and write messages to standard error as JSON lines
    #[arg(long)]
    pub(crate) json: bool,
}

const ACQUIRE_HELP: &str = "\
Prints one line per lock with three tab-separated columns: name, fencing token and handle. Any process can \
pass the handle to `leasehold renew` or `leasehold release`. Nothing renews the lock in the background, so \
it expires after --ttl. If the handle cannot be printed, the lock is released.

Exit codes:
  0     the lock is held
  64    invalid arguments
  124   the lock was not acquired in time (see -E)
  125   Leasehold failed; any lock that could not be released expires after --ttl

Examples:
  handle=$(leasehold acquire deploy --ttl 10m | cut -f3)
  leasehold renew --ttl 10m \"$handle\" && make deploy; leasehold release \"$handle\"";

#[derive(Args, Debug)]
#[command(after_help = RENEW_HELP)]
pub(crate) struct RenewArgs {
    /// A handle from the third column of `acquire`, or - to read one per line from standard input
    #[arg(required = true, value_name = "HANDLE")]
    pub(crate) handles: Vec<OsString>,

    /// The new TTL, counted from now; a lease is never shortened
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = duration)]
    pub(crate) ttl: Duration,

    /// Print a JSON object for each lock
    #[arg(long)]
    pub(crate) json: bool,
}

const RENEW_HELP: &str = "\
Prints the name and the remaining lease of each lock that is still held, separated by a tab.

Exit codes:
  0     all locks were renewed
  64    invalid arguments
  123   a lock was lost
  125   Leasehold failed: the state of a lock is unknown

Examples:
  leasehold renew --ttl 10m \"$handle\"
  cut -f3 handles | leasehold renew -";

#[derive(Args, Debug)]
#[command(after_help = RELEASE_HELP)]
pub(crate) struct ReleaseArgs {
    /// A handle from the third column of `acquire`, or - to read one per line from standard input
    #[arg(required = true, value_name = "HANDLE")]
    pub(crate) handles: Vec<OsString>,

    /// Print a JSON object for each lock
    #[arg(long)]
    pub(crate) json: bool,
}

const RELEASE_HELP: &str = "\
Releases all the locks, even if one of them was already lost.

Exit codes:
  0     all locks were released
  64    invalid arguments
  123   a lock had already been lost
  125   Leasehold failed: a lock may stay held until its TTL expires

Examples:
  leasehold release \"$handle\"
  cut -f3 handles | leasehold release -";
