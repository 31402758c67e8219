//! Stubs for a build without TLS.

use super::options::{Options, unsupported};
use crate::clock::net::TcpStream;
use crate::types::{Error, Result};

#[derive(Clone, Debug)]
pub(crate) enum Client {}

impl Client {
    pub(crate) fn new(_: &Options, _: &[&[u8]]) -> Result<Self> {
        Err(unsupported())
    }

    #[expect(clippy::unused_async, reason = "as in a build that has TLS")]
    pub(crate) async fn connect(&self, _: &str, _: TcpStream) -> Result<TcpStream> {
        match *self {}
    }

    #[cfg(feature = "redis-plain")]
    #[expect(clippy::unused_async, reason = "as in a build that has TLS")]
    pub(crate) async fn connect_detached(
        &self,
        _: &str,
        _: TcpStream,
    ) -> std::io::Result<crate::clock::net::DetachedStream> {
        match *self {}
    }
}

#[cfg(feature = "postgres-plain")]
pub(crate) fn server_end_point(_: &TcpStream) -> Option<Vec<u8>> {
    None
}

pub(crate) fn failed(_: &(dyn std::error::Error + 'static)) -> Option<Error> {
    None
}
