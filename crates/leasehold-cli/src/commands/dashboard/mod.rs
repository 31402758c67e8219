//! `leasehold dashboard`: polls the store, and serves what it saw. No request reaches the store.

mod access;
mod format;
mod metrics;
mod pages;
mod poll;
mod routes;

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;

use self::access::Access;
use self::poll::News;
use crate::exit::{self, Failure};
use crate::output::print;
use crate::runtime::block_on;
use crate::{http, parse};

/// A browser opens up to six.
const MAX_CONNECTIONS: usize = 128;

#[derive(Args, Debug)]
#[command(after_help = HELP)]
pub(crate) struct DashboardArgs {
    /// Where to serve. An address that other hosts can reach needs a password. Port 0 picks a free port
    #[arg(long, value_name = "[ADDRESS:]PORT", default_value = "127.0.0.1:9465", value_parser = address)]
    listen: SocketAddr,

    /// Ask visitors for the password in this file [default: the value of LEASEHOLD_DASHBOARD_PASSWORD]
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,

    /// Admit everybody who can reach the address
    #[arg(long, conflicts_with = "password_file")]
    no_password: bool,

    /// The pause between two reads of the store, from 100ms to 5m
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = interval)]
    interval: Duration,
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

/// Returns only if it fails.
pub(crate) async fn run(store: &str, args: &DashboardArgs) -> Result<u8, Failure> {
    let access = Access::new(args).map_err(Failure::usage)?;
    let news = News::new(&leasehold::Connector::new(store).location()?, args.interval);
    let (publisher, news) = tokio::sync::watch::channel(news);
    let listener = TcpListener::bind(args.listen).map_err(|error| {
        Failure::Exit(exit::FAILURE, format!("cannot listen on {}: {error}; see --listen", args.listen))
    })?;
    listener.set_nonblocking(true)?;
    print(&format!("http://{}/\n", listener.local_addr()?))?;

    let serving = async move {
        let respond = move |request: &http::Request| routes::respond(request, &access, &news.borrow());
        http::serve(listener.try_into()?, MAX_CONNECTIONS, Arc::new(respond)).await;
        io::Result::Ok(())
    };
    // A thread of its own, so that reading a large store delays no page.
    let server = std::thread::Builder::new().name("leasehold-http".into()).spawn(|| block_on(serving))?;
    tokio::select! {
        never = poll::forever(store, args.interval, &publisher) => match never {},
        () = publisher.closed() => server.join().map_err(|_| io::Error::other("the server has stopped"))???,
    }
    Ok(exit::FAILURE)
}
