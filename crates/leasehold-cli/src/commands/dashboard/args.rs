//! The flags of `dashboard`.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;

use crate::{http, parse};

#[derive(Args, Debug)]
#[command(after_help = HELP)]
pub(crate) struct DashboardArgs {
    /// Where to serve. An address that other hosts can reach needs a password. Port 0 picks a free port
    #[arg(long, value_name = "[ADDRESS:]PORT", default_value = "127.0.0.1:9465", value_parser = address)]
    pub(super) listen: SocketAddr,

    /// Ask visitors for the password in this file [default: the value of LEASEHOLD_DASHBOARD_PASSWORD]
    #[arg(long, value_name = "FILE")]
    pub(super) password_file: Option<PathBuf>,

    /// Allow anyone who can reach the address, without a password
    #[arg(long, conflicts_with = "password_file")]
    pub(super) no_password: bool,

    /// The time between reads of the store, from 100ms to 5m
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = interval)]
    pub(super) interval: Duration,
}

const HELP: &str = "\
Serves a page at /, and Prometheus metrics at /metrics. It only reads; no lock or job depends on it.

Examples:
  leasehold dashboard
  leasehold dashboard --listen 0.0.0.0:9465 --password-file /etc/leasehold/dashboard-password";

fn address(text: &str) -> Result<SocketAddr, &'static str> {
    let text = text.trim();
    http::address(text.strip_prefix("localhost:").unwrap_or(text))
        .ok_or("expected [ADDRESS:]PORT, such as 9465, 0.0.0.0:9465 or [::1]:9465")
}

fn interval(text: &str) -> Result<Duration, String> {
    let allowed = Duration::from_millis(100)..=Duration::from_secs(300);
    Some(parse::duration(text)?).filter(|it| allowed.contains(it)).ok_or("expected 100ms to 5m".into())
}
