//! The thread that serves metrics over HTTP and runs the recorder's upkeep.

use std::convert::Infallible;
use std::io;
use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;

use hyper::body::Incoming;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use leasehold::clock;
use metrics_exporter_prometheus::PrometheusHandle;
use tokio::sync::Semaphore;

/// Each connection uses a descriptor that the store may need. Further ones wait in the listen backlog.
const MAX_CONNECTIONS: usize = 16;
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay after a failed accept, for example when descriptors are exhausted.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(500);
/// How often samples are folded into buckets, which frees their memory.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

/// Starts a dedicated thread, so that scrapes never delay renewals or the command.
pub(super) fn spawn(listener: Option<TcpListener>, handle: PrometheusHandle) -> io::Result<()> {
    if let Some(listener) = &listener {
        listener.set_nonblocking(true)?;
    }
    // The runtime is built after its thread has started: dropping one here, in async code, would panic.
    let (sender, receiver) = std::sync::mpsc::channel::<tokio::runtime::Runtime>();
    let run = move || {
        let Ok(runtime) = receiver.recv() else { return };
        runtime.block_on(async {
            if let Some(listener) = listener.and_then(|it| tokio::net::TcpListener::from_std(it).ok()) {
                tokio::spawn(serve(listener, handle.clone()));
            }
            loop {
                clock::sleep(UPKEEP_INTERVAL).await;
                handle.run_upkeep();
            }
        });
    };
    std::thread::Builder::new().name("leasehold-metrics".into()).spawn(run)?;
    let _ = sender.send(tokio::runtime::Builder::new_current_thread().enable_all().build()?);
    Ok(())
}

async fn serve(listener: tokio::net::TcpListener, handle: PrometheusHandle) {
    let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    // The semaphore is never closed.
    while let Ok(permit) = permits.clone().acquire_owned().await {
        let Ok((stream, _)) = listener.accept().await else {
            clock::sleep(ACCEPT_BACKOFF).await;
            continue;
        };
        let handle = handle.clone();
        tokio::spawn(async move {
            let service = service_fn(|request| {
                let response = response(&request, &handle);
                async { Ok::<_, Infallible>(response) }
            });
            let connection = http1::Builder::new().serve_connection(TokioIo::new(stream), service);
            // The client sees an error as a closed connection.
            let _ = clock::timeout_at(clock::now().plus(CONNECTION_TIMEOUT), connection).await;
            drop(permit);
        });
    }
}

fn response(request: &Request<Incoming>, handle: &PrometheusHandle) -> Response<String> {
    if request.uri().path() != "/metrics" {
        let mut response = Response::new("metrics are at /metrics\n".to_owned());
        *response.status_mut() = StatusCode::NOT_FOUND;
        return response;
    }
    let mut response = Response::new(handle.render());
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; version=0.0.4"));
    response
}
