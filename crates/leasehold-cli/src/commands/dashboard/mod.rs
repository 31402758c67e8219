//! `leasehold dashboard`: polls the store, and serves what it saw. No request reaches the store.

mod access;
pub(crate) mod args;
mod format;
mod losses;
mod metrics;
mod pages;
mod poll;
mod routes;
mod snapshot;

use std::io;
use std::net::TcpListener;
use std::sync::Arc;

use self::access::Access;
use self::args::DashboardArgs;
use self::poll::News;
use crate::exit::{self, Failure};
use crate::http;
use crate::output::print;
use crate::runtime::block_on;

/// A browser opens up to six.
const MAX_CONNECTIONS: usize = 128;

/// Returns only if it fails.
pub(crate) async fn run(store: &str, args: &DashboardArgs) -> Result<u8, Failure> {
    let access = Access::new(args).map_err(Failure::usage)?;
    let news = News::new(&leasehold::internal::describe_url(store)?, args.interval);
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
