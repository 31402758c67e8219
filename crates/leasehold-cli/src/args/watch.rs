//! The flags of `watch`.

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;

/// Between two looks lies no less: each costs the store a listing.
const LEAST_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Args, Debug)]
#[command(after_help = WATCH_HELP)]
pub(crate) struct WatchArgs {
    /// Only locks whose names begin with this; or, if it has a * (any text) or ? (one character), match it as a whole
    #[arg(default_value = "")]
    pub(crate) pattern: OsString,

    /// Time between polls, at least 100ms
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = interval)]
    pub(crate) interval: Duration,

    /// Exit after this long; without it, go on until interrupted
    #[arg(short = 'w', long = "for", value_name = "DURATION", value_parser = super::duration)]
    pub(crate) span: Option<Duration>,

    /// Exit after this many changes
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) count: Option<u64>,

    /// Do not begin with what is held already
    #[arg(long)]
    pub(crate) changes_only: bool,

    /// Print one JSON object per line
    #[arg(long)]
    pub(crate) json: bool,
}

const WATCH_HELP: &str = "\
It polls, and each poll costs the store what `leasehold ls` costs. What came and went between two looks is
not seen. A lock that nobody holds any more has `ended`: whether it was released, a look cannot tell. It has `expired`, or was
`taken over`, if its lease was seen running down, and had run out by then.

Exit codes:
  0     the time was up (--for), or so many changes were seen (--count)
  64    wrong arguments
  125   Leasehold failed; outages after the first answer are tolerated
  130   it was interrupted

Examples:
  leasehold watch
  leasehold watch 'tenant:*:report' --json | jq .event
  leasehold watch deploy --changes-only --count 1     until something happens to deploy";

/// A pause between looks that a store can bear.
pub(super) fn interval(text: &str) -> Result<Duration, String> {
    let interval = super::duration(text)?;
    if interval < LEAST_INTERVAL { Err("the minimum is 100ms".into()) } else { Ok(interval) }
}
