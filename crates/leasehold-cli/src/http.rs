//! A small HTTP server, for the metrics and the dashboard.

use std::convert::Infallible;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use http_body_util::Full;
use hyper::StatusCode;
use hyper::body::{Bytes, Incoming};
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use leasehold::clock;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;

pub(crate) type Request = hyper::Request<Incoming>;
pub(crate) type Response = hyper::Response<Full<Bytes>>;

pub(crate) const PROMETHEUS: &str = "text/plain; version=0.0.4";
/// The time for a request and its response together.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// The limit on a request's head, in bytes. A body is never read.
const MAX_HEAD: usize = 64 * 1024;
/// The delay after a failed accept, for example when descriptors are exhausted.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(500);

/// Parses `[ADDRESS:]PORT`.
pub(crate) fn address(text: &str) -> Option<SocketAddr> {
    text.parse().map(|port: u16| (Ipv4Addr::LOCALHOST, port).into()).or_else(|_| text.parse()).ok()
}

/// Answers one request on each connection. Those beyond `max_connections` wait in the listen backlog.
pub(crate) async fn serve(
    listener: TcpListener,
    max_connections: usize,
    respond: Arc<dyn Fn(&Request) -> Response + Send + Sync>,
) {
    let permits = Arc::new(Semaphore::new(max_connections));
    // The semaphore is never closed.
    while let Ok(permit) = permits.clone().acquire_owned().await {
        let Ok((stream, _)) = listener.accept().await else {
            clock::sleep(ACCEPT_BACKOFF).await;
            continue;
        };
        let respond = respond.clone();
        tokio::spawn(async move {
            let service = service_fn(|request| std::future::ready(Ok::<_, Infallible>(respond(&request))));
            let connection = http1::Builder::new()
                .keep_alive(false)
                .max_buf_size(MAX_HEAD)
                .serve_connection(TokioIo::new(stream), service);
            // The client sees an error as a closed connection.
            let _ = clock::timeout_at(clock::now().plus(CONNECTION_TIMEOUT), connection).await;
            drop(permit);
        });
    }
}

pub(crate) fn ok(content_type: &'static str, body: impl Into<Bytes>) -> Response {
    let mut response = Response::new(Full::new(body.into()));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

pub(crate) fn refusal(status: StatusCode, why: &str) -> Response {
    let mut response = ok("text/plain; charset=utf-8", format!("{why}\n"));
    *response.status_mut() = status;
    response
}
