//! The HTTP/2 transport for gRPC calls to one member.
//!
//! Each call writes its request and reads its response directly, and one task drives the connection.
//!
//! tonic's `Channel` cannot replace it, because that times its pings with tokio's timer, which the simulator
//! does not have. Its queues and tasks also use up to twice the CPU time for requests this small.

use std::fmt;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use h2::client::SendRequest;
use h2::{Ping, PingPong, Reason, RecvStream, SendStream};
use http_body::{Body, Frame};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::runtime::Handle;
use tonic::codegen::http::{Request, Response, Uri};
use tonic::codegen::{BoxFuture, Bytes, Service, StdError};

use super::config::EtcdConfig;
use crate::clock::net::TcpStream;
use crate::clock::task::spawn_boxed;
use crate::clock::{self, host};
use crate::store::connect::tls;
use crate::types::Result;

/// Servers disconnect clients that ping more often than every 5 s or with no call in flight. Call timeouts
/// detect a frozen server sooner.
const PING_INTERVAL: Duration = Duration::from_secs(6);
/// A longer `timeout` in the URL raises this, because an unanswered ping fails every call in flight.
const MIN_PING_TIMEOUT: Duration = Duration::from_secs(2);
/// The flow-control window of one response.
const STREAM_WINDOW: u32 = 2 << 20;
/// The connection's window, large enough that callers that stop reading do not block the others.
const CONNECTION_WINDOW: u32 = 1 << 30;
/// The limit on concurrent calls until the server announces its own.
const INITIAL_MAX_STREAMS: usize = 100;

#[derive(Clone, Debug)]
pub(crate) struct Connector {
    tls: Option<tls::Client>,
    ping_timeout: Duration,
}

impl Connector {
    /// Reads the files named in the URL.
    pub(crate) fn new(config: &EtcdConfig) -> Result<Self> {
        let tls = config.is_tls.then(|| tls::Client::new(&config.tls, &[b"h2"])).transpose()?;
        Ok(Self { tls, ping_timeout: config.timeout.max(MIN_PING_TIMEOUT) })
    }
}

/// A member's host name or IP address.
pub(crate) fn host_of(member: &Uri) -> &str {
    member.host().unwrap_or_default().trim_matches(['[', ']'])
}

/// An HTTP/2 connection. It closes when its last clone and call are dropped.
#[derive(Clone, Debug)]
pub(crate) struct Transport {
    calls: SendRequest<Bytes>,
    pub(crate) member: Uri,
    runtime: Handle,
    /// Cloned by each call in flight, so the reference count shows whether there are any.
    open: Arc<()>,
    /// Held by the task that drives the connection.
    driver: Weak<()>,
}

/// The connection closed before the request was sent.
#[derive(Debug)]
pub(crate) struct NotSent(pub(crate) h2::Error);

impl fmt::Display for NotSent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the connection was already closed")
    }
}

impl std::error::Error for NotSent {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        Some(&self.0)
    }
}

impl Transport {
    /// Takes over a connection to a member. Must be called on `runtime`, which then drives the connection.
    pub(crate) async fn connect(
        connector: &Connector,
        member: &Uri,
        stream: TcpStream,
        runtime: &Handle,
    ) -> Result<Self, StdError> {
        let (host, ping_timeout) = (host_of(member), connector.ping_timeout);
        match &connector.tls {
            Some(tls) => {
                Self::handshake(tls.connect(host, stream).await?, member, ping_timeout, runtime).await
            }
            None => Self::handshake(stream, member, ping_timeout, runtime).await,
        }
    }

    async fn handshake(
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        member: &Uri,
        ping_timeout: Duration,
        runtime: &Handle,
    ) -> Result<Self, StdError> {
        let mut builder = h2::client::Builder::new();
        if host::current().is_some() {
            // h2 would forget reset streams by the real clock.
            builder.reset_stream_duration(Duration::MAX);
        }
        let (calls, mut connection) = builder
            .initial_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .initial_max_send_streams(INITIAL_MAX_STREAMS)
            // h2 counts replies to cancelled calls as the server's errors, and closes the connection after 1,024.
            .max_local_error_reset_streams(None)
            .enable_push(false)
            .handshake(stream)
            .await?;
        let open = Arc::new(());
        let pings = connection.ping_pong();
        let (driving, running) =
            (drive(connection, pings, ping_timeout, Arc::downgrade(&open)), Arc::new(()));
        let driver = Arc::downgrade(&running);
        spawn_boxed(runtime, async move {
            driving.await;
            drop(running);
        });
        Ok(Self { calls, member: member.clone(), runtime: runtime.clone(), open, driver })
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.driver.strong_count() == 0
    }

    /// Writes the available part of a request body, and spawns a task for the rest.
    fn send_body(&self, mut body: tonic::body::Body, mut stream: SendStream<Bytes>) {
        if write(&mut body, &mut stream, &mut Context::from_waker(Waker::noop())).is_pending() {
            spawn_boxed(&self.runtime, poll_fn(move |cx| write(&mut body, &mut stream, cx)));
        }
    }
}

impl Service<Request<tonic::body::Body>> for Transport {
    type Response = Response<ResponseBody>;
    type Error = StdError;
    type Future = BoxFuture<Self::Response, Self::Error>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), StdError>> {
        self.calls.poll_ready(cx).map_err(|error| NotSent(error).into())
    }

    fn call(&mut self, request: Request<tonic::body::Body>) -> Self::Future {
        let (head, body) = request.into_parts();
        let sent = self.calls.send_request(Request::from_parts(head, ()), false).map(|(reply, stream)| {
            self.send_body(body, stream);
            reply
        });
        let open = self.open.clone();
        Box::pin(async move {
            let reply = sent.map_err(NotSent)?.await?;
            Ok(reply.map(|stream| ResponseBody { stream, _open: open }))
        })
    }
}

/// Writes the available frames. Ready once the body is complete or the stream is closed.
fn write(body: &mut tonic::body::Body, stream: &mut SendStream<Bytes>, cx: &mut Context<'_>) -> Poll<()> {
    // Hold one frame back, so that the last one can carry the end-of-stream flag.
    let mut part = None;
    loop {
        let next = Pin::new(&mut *body).poll_frame(cx);
        let is_last = matches!(next, Poll::Ready(None));
        if (is_last || part.is_some()) && stream.send_data(part.take().unwrap_or_default(), is_last).is_err()
        {
            return Poll::Ready(());
        }
        match next {
            Poll::Ready(Some(Ok(frame))) => part = frame.into_data().ok(),
            Poll::Ready(Some(Err(_))) => {
                stream.send_reset(Reason::CANCEL);
                return Poll::Ready(());
            }
            Poll::Ready(None) => return Poll::Ready(()),
            Poll::Pending => return stream.poll_reset(cx).map(drop),
        }
    }
}

/// Dropping an unfinished body cancels the call.
#[derive(Debug)]
pub(crate) struct ResponseBody {
    stream: RecvStream,
    _open: Arc<()>,
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = h2::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, h2::Error>>> {
        let Some(part) = ready!(self.stream.poll_data(cx)) else {
            let trailers = ready!(self.stream.poll_trailers(cx));
            return Poll::Ready(trailers.map(|trailers| trailers.map(Frame::trailers)).transpose());
        };
        let part = part?;
        self.stream.flow_control().release_capacity(part.len())?;
        Poll::Ready(Some(Ok(Frame::data(part))))
    }
}

/// Drives a connection until it closes or a ping goes unanswered.
async fn drive(
    connection: impl Future<Output = Result<(), h2::Error>>,
    pings: Option<PingPong>,
    ping_timeout: Duration,
    open: Weak<()>,
) {
    let unresponsive = async {
        match pings {
            Some(pings) => unresponsive(pings, ping_timeout, open).await,
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        biased;
        result = connection => if let Err(error) = result {
            tracing::debug!(%error, "a connection to etcd broke");
        },
        () = unresponsive => tracing::debug!("a connection to etcd stopped responding"),
    }
}

/// Resolves when a ping goes unanswered. Pings only while a call is in flight.
async fn unresponsive(mut pings: PingPong, timeout: Duration, open: Weak<()>) {
    loop {
        clock::sleep(PING_INTERVAL).await;
        // The transport itself holds one reference.
        if open.strong_count() < 2 {
            continue;
        }
        let until = clock::now().plus(timeout);
        if !matches!(clock::timeout_at(until, pings.ping(Ping::opaque())).await, Some(Ok(_))) {
            return;
        }
    }
}
