//! The flags of `watch`.

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;

/// Each poll lists all matching locks, so the rate is limited.
const MIN_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Args, Debug)]
#[command(after_help = WATCH_HELP)]
pub(crate) struct WatchArgs {
    /// A name prefix, or a pattern with * (any text) or ? (one character)
    #[arg(default_value = "")]
    pub(crate) pattern: OsString,

    /// Time between polls, at least 100ms
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = interval)]
    pub(crate) interval: Duration,

    /// Exit after this long; by default, run until interrupted
    #[arg(short = 'w', long = "for", value_name = "DURATION", value_parser = super::duration)]
    pub(crate) span: Option<Duration>,

    /// Exit after this many changes
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) count: Option<u64>,

    /// Do not start by listing the locks that are already held
    #[arg(long)]
    pub(crate) changes_only: bool,

    /// Print one JSON object per line
    #[arg(long)]
    pub(crate) json: bool,
}

const WATCH_HELP: &str = "\
Each poll costs as much as `leasehold ls`, and locks held only between two polls are missed. Polling cannot \
show whether a lock was released, so one that becomes free is reported as `ended`. If its lease was seen \
running out, it is reported as `expired` or `taken over`.

Exit codes:
  0     the --for or --count limit was reached
  64    invalid arguments
  125   Leasehold failed; outages after the first answer are tolerated
  130   interrupted

Examples:
  leasehold watch
  leasehold watch 'tenant:*:report' --json | jq .event
  leasehold watch deploy --changes-only --count 1     until something happens to deploy";

pub(super) fn interval(text: &str) -> Result<Duration, String> {
    let interval = super::duration(text)?;
    if interval < MIN_INTERVAL { Err("the minimum is 100ms".into()) } else { Ok(interval) }
}
