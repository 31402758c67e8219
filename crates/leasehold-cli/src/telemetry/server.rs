//! The thread that serves metrics over HTTP and runs the recorder's upkeep.

use std::io;
use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;

use hyper::StatusCode;
use leasehold::clock;
use metrics_exporter_prometheus::PrometheusHandle;

use crate::http::{self, Request, Response};

/// Each connection uses a descriptor that the store may need.
const MAX_CONNECTIONS: usize = 16;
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
                let handle = handle.clone();
                tokio::spawn(http::serve(
                    listener,
                    MAX_CONNECTIONS,
                    Arc::new(move |it| response(it, &handle)),
                ));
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

fn response(request: &Request, handle: &PrometheusHandle) -> Response {
    match request.uri().path() {
        "/metrics" => http::ok(http::PROMETHEUS, handle.render()),
        _ => http::refusal(StatusCode::NOT_FOUND, "metrics are at /metrics"),
    }
}
