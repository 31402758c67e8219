//! The flags of `top`.

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;

#[derive(Args, Debug)]
#[command(after_help = TOP_HELP)]
pub(crate) struct TopArgs {
    /// A name prefix, or a pattern with * (any text) or ? (one character)
    #[arg(default_value = "")]
    pub(crate) pattern: OsString,

    /// Time between polls, at least 100ms
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = super::watch::interval)]
    pub(crate) interval: Duration,
}

const TOP_HELP: &str = "\
Keys: arrows, j, k, PgUp, PgDn, Home and End move; Enter opens a lock and Esc goes back; n, t, h and w sort \
by name, time left, time held and waiters; s cycles the order and r reverses it; / filters; p pauses; \
? shows help; q quits.

Each poll costs as much as `leasehold ls`. Set NO_COLOR to disable colours.

Exit codes:
  0     q
  64    invalid arguments, or no terminal
  125   Leasehold failed; outages after the first answer are tolerated
  130   ^C

Examples:
  leasehold top
  leasehold --store redis://db:6379 top 'tenant:*' --interval 5s";
