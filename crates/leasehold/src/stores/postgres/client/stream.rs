//! One stream type for TCP, TLS and Unix sockets.

use std::convert::Infallible;
use std::future::{Ready, ready};
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_postgres::tls::{ChannelBinding, TlsConnect, TlsStream};

use crate::stores::postgres::config::LoginMethods;
use crate::types::Error;

pub(super) trait Transport: AsyncRead + AsyncWrite + Send + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + 'static> Transport for T {}

pub(super) struct Stream {
    transport: Pin<Box<dyn Transport>>,
    /// The hash of the server's certificate, for SCRAM's channel binding.
    end_point: Option<Vec<u8>>,
    /// The permitted login methods and the first bytes from the server, until these name its method.
    login: Option<(LoginMethods, Vec<u8>)>,
}

impl Stream {
    pub(super) fn new(end_point: Option<Vec<u8>>, transport: impl Transport) -> Self {
        Self { transport: Box::pin(transport), end_point, login: None }
    }

    pub(super) fn plain(transport: impl Transport) -> Self {
        Self::new(None, transport)
    }

    /// Makes reading fail if the server chooses another login method, so that it never gets the password.
    pub(super) fn permitting(self, methods: Option<LoginMethods>) -> Self {
        Self { login: methods.map(|methods| (methods, Vec::new())), ..self }
    }

    /// The driver accepts only an error or an authentication message first: `R`, a length and the method's code.
    fn check_login(&mut self, read: &[u8]) -> io::Result<()> {
        let Some((methods, start)) = &mut self.login else { return Ok(()) };
        start.extend_from_slice(read);
        let Some(&[tag, _, _, _, _, code @ ..]) = start.first_chunk::<9>() else { return Ok(()) };
        if let (b'R', Some(name)) = (tag, methods.forbidden(u32::from_be_bytes(code))) {
            let what = format!(
                "the server chose the login method {name}, which require_auth or PGREQUIREAUTH forbids"
            );
            return Err(io::Error::other(Error::rejected(what).advise("see its pg_hba.conf")));
        }
        self.login = None;
        Ok(())
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        std::task::ready!(self.transport.as_mut().poll_read(cx, buf))?;
        Poll::Ready(self.check_login(&buf.filled()[before..]))
    }
}

impl AsyncWrite for Stream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.transport.as_mut().poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.transport.as_mut().poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.transport.as_mut().poll_shutdown(cx)
    }
}

impl TlsStream for Stream {
    fn channel_binding(&self) -> ChannelBinding {
        self.end_point.clone().map_or_else(ChannelBinding::none, ChannelBinding::tls_server_end_point)
    }
}

/// Replaces the driver's TLS handshake, for a stream whose encryption is already settled.
pub(super) struct Negotiated;

impl TlsConnect<Stream> for Negotiated {
    type Stream = Stream;
    type Error = Infallible;
    type Future = Ready<Result<Stream, Infallible>>;

    fn connect(self, stream: Stream) -> Self::Future {
        ready(Ok(stream))
    }
}
