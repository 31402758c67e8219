//! The flags of `top`.

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;

#[derive(Args, Debug)]
#[command(after_help = TOP_HELP)]
pub(crate) struct TopArgs {
    /// Only locks whose names begin with this; or, if it has a * (any text) or ? (one character), match it as a whole
    #[arg(default_value = "")]
    pub(crate) pattern: OsString,

    /// Time between polls, at least 100ms
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = super::watch::interval)]
    pub(crate) interval: Duration,
}

const TOP_HELP: &str = "\
Keys: arrows, j, k, PgUp, PgDn, Home, End move; Enter opens a lock, Esc goes back; n, t, h, w sort by name, time left, time
held, waiters; s sorts by the next of these, r the other way round; / filters; p pauses; ? helps; q quits.

It polls, and each poll costs the store what `leasehold ls` costs. Colours are left out if NO_COLOR is set.

Exit codes:
  0     q
  64    wrong arguments, or no terminal
  125   Leasehold failed; outages after the first answer are tolerated
  130   ^C

Examples:
  leasehold top
  leasehold --store redis://db:6379 top 'tenant:*' --interval 5s";
