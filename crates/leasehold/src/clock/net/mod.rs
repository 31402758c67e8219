//! Connections: the system's, or simulated ones.
#![expect(clippy::disallowed_types, reason = "the one permitted use")]

mod lookup;

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::host::{self, Socket};

/// An idle connection is probed after this long, so that firewalls remember it and a vanished peer is noticed.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(10);
/// How soon an unanswered probe is repeated.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(3);
/// How long the peer may acknowledge nothing. Linux applies this to idle connections too, instead of counting
/// probes, so it leaves time for five. Other systems give up after eight to ten.
#[cfg(target_os = "linux")]
const USER_TIMEOUT: Duration = KEEPALIVE_IDLE.saturating_add(KEEPALIVE_INTERVAL.saturating_mul(5));

/// The addresses of a host.
pub(crate) async fn resolve(name: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = name.parse() {
        return Ok(vec![SocketAddr::new(address, port)]);
    }
    if let Some(lookup) = host::current().map(|host| host.resolve(name)) {
        return lookup.await;
    }
    lookup::start(name, port)?.await.map_err(io::Error::other)?
}

/// Whether a connection failed because the system has no route, no source address or no sockets for its address.
#[cfg(feature = "postgres-plain")]
pub(crate) fn has_no_route(error: &io::Error) -> bool {
    // `EAFNOSUPPORT`, which has no `ErrorKind`.
    const UNSUPPORTED_FAMILY: i32 = if cfg!(windows) {
        10047
    } else if cfg!(any(target_os = "linux", target_os = "android")) {
        97
    } else {
        47
    };
    matches!(error.kind(), io::ErrorKind::NetworkUnreachable | io::ErrorKind::AddrNotAvailable)
        || error.raw_os_error() == Some(UNSUPPORTED_FAMILY)
}

#[cfg(unix)]
pub(crate) async fn connect_unix(path: impl AsRef<Path>) -> io::Result<tokio::net::UnixStream> {
    tokio::net::UnixStream::connect(path).await
}

#[cfg(windows)]
pub(crate) fn connect_unix(_: impl AsRef<Path>) -> std::future::Ready<io::Result<TcpStream>> {
    let why = "Unix sockets cannot be used on Windows; put a host and a port into the URL";
    std::future::ready(Err(io::Error::new(io::ErrorKind::Unsupported, why)))
}

/// Turns on keepalive, and turns off Nagle's algorithm, under which a small request would wait for the previous reply.
///
/// A connection works without any of these options, and some kernels refuse one, so errors are ignored.
fn set_options(stream: &tokio::net::TcpStream) {
    let socket = SockRef::from(stream);
    #[cfg(target_os = "linux")]
    let _ = socket.set_tcp_user_timeout(Some(USER_TIMEOUT));
    let keepalive = TcpKeepalive::new().with_time(KEEPALIVE_IDLE).with_interval(KEEPALIVE_INTERVAL);
    let _ = socket.set_tcp_keepalive(&keepalive);
    let _ = stream.set_nodelay(true);
}

/// An HTTP client whose sockets have the options of [`set_options`].
#[cfg(any(feature = "consul-plain", feature = "kubernetes-plain"))]
pub(crate) fn http_client() -> reqwest::ClientBuilder {
    let builder = reqwest::Client::builder().tcp_nodelay(true);
    #[cfg(target_os = "linux")]
    let builder = builder.tcp_user_timeout(USER_TIMEOUT);
    builder
        .tcp_keepalive(KEEPALIVE_IDLE)
        .tcp_keepalive_interval(KEEPALIVE_INTERVAL)
        .tcp_keepalive_retries(None)
}

#[derive(Debug)]
pub(crate) enum TcpStream {
    System(tokio::net::TcpStream),
    Simulated(Arc<dyn Socket>),
}

impl TcpStream {
    pub(crate) async fn connect(address: SocketAddr) -> io::Result<Self> {
        if let Some(dialling) = host::current().map(|host| host.dial(address)) {
            return Ok(Self::Simulated(dialling.await?));
        }
        let stream = tokio::net::TcpStream::connect(address).await?;
        set_options(&stream);
        Ok(Self::System(stream))
    }

    /// Takes the stream out of its runtime. It stays non-blocking.
    pub(crate) fn detach(self) -> io::Result<DetachedStream> {
        Ok(match self {
            Self::System(stream) => DetachedStream::System(stream.into_std()?),
            Self::Simulated(socket) => DetachedStream::Simulated(socket),
        })
    }
}

impl AsyncRead for TcpStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::System(stream) => Pin::new(stream).poll_read(cx, out),
            Self::Simulated(socket) => match socket.read(out.initialize_unfilled()) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    socket.wake_when_readable(cx.waker());
                    Poll::Pending
                }
                read => Poll::Ready(read.map(|len| out.advance(len))),
            },
        }
    }
}

impl AsyncWrite for TcpStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::System(stream) => Pin::new(stream).poll_write(cx, bytes),
            Self::Simulated(socket) => Poll::Ready(socket.write(bytes).map(|()| bytes.len())),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::System(stream) => Pin::new(stream).poll_write_vectored(cx, parts),
            simulated @ Self::Simulated(..) => {
                let bytes: Vec<u8> = parts.iter().flat_map(|part| part.iter().copied()).collect();
                Pin::new(simulated).poll_write(cx, &bytes)
            }
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        // Neither kind of stream has a buffer of its own.
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::System(stream) => Pin::new(stream).poll_shutdown(cx),
            Self::Simulated(..) => Poll::Ready(Ok(())),
        }
    }
}

/// See [`TcpStream::detach`].
#[derive(Debug)]
pub(crate) enum DetachedStream {
    System(std::net::TcpStream),
    Simulated(Arc<dyn Socket>),
}

impl io::Read for DetachedStream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::System(stream) => stream.read(buffer),
            Self::Simulated(socket) => socket.read(buffer),
        }
    }
}

impl io::Write for DetachedStream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::System(stream) => stream.write(bytes),
            Self::Simulated(socket) => socket.write(bytes).map(|()| bytes.len()),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
