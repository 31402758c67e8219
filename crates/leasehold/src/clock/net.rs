//! Connections: the system's, or simulated ones.
#![expect(clippy::disallowed_types, reason = "the one permitted use")]

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
#[cfg(any(feature = "consul", feature = "kubernetes", feature = "redis-plain"))]
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::host::{self, Socket};

/// The addresses of a host.
pub(crate) async fn resolve(name: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = name.parse() {
        return Ok(vec![SocketAddr::new(address, port)]);
    }
    if let Some(lookup) = host::current().map(|host| host.resolve(name)) {
        return lookup.await;
    }
    Ok(tokio::net::lookup_host((name, port)).await?.collect())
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

/// Without keepalive and the user timeout, a vanished peer goes unnoticed for 15 minutes. Only Linux has the
/// latter; elsewhere, the timeouts of requests must do.
#[cfg(feature = "redis-plain")]
#[cfg_attr(not(target_os = "linux"), expect(unused_variables, reason = "no user timeout"))]
pub(crate) fn watch_peer(stream: &TcpStream, user_timeout: Duration) -> io::Result<()> {
    use redis::io::tcp::socket2::{SockRef, TcpKeepalive};
    let TcpStream::System(stream) = stream else { return Ok(()) };
    let socket = SockRef::from(stream);
    #[cfg(target_os = "linux")]
    socket.set_tcp_user_timeout(Some(user_timeout))?;
    let keepalive = TcpKeepalive::new().with_time(Duration::from_secs(10));
    socket.set_tcp_keepalive(&keepalive.with_interval(Duration::from_secs(3)))
}

/// An HTTP client that notices a vanished peer, with a user timeout on Linux.
#[cfg(any(feature = "consul", feature = "kubernetes"))]
#[cfg_attr(not(target_os = "linux"), expect(unused_variables, reason = "no user timeout"))]
pub(crate) fn http_client(user_timeout: Duration) -> reqwest::ClientBuilder {
    let builder = reqwest::Client::builder();
    #[cfg(target_os = "linux")]
    let builder = builder.tcp_user_timeout(user_timeout);
    builder.tcp_nodelay(true).tcp_keepalive(Duration::from_secs(10))
}

#[derive(Debug)]
pub(crate) enum TcpStream {
    System(tokio::net::TcpStream),
    Simulated(Arc<dyn Socket>),
}

impl TcpStream {
    /// Connects without Nagle's algorithm, under which a small request would wait for the previous reply.
    pub(crate) async fn connect(address: SocketAddr) -> io::Result<Self> {
        if let Some(dialling) = host::current().map(|host| host.dial(address)) {
            return Ok(Self::Simulated(dialling.await?));
        }
        let stream = tokio::net::TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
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
