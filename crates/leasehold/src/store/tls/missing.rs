//! A build without TLS.

use tokio::net::TcpStream;

use super::Options;
use crate::types::{Error, ErrorKind, Result};

/// No value of this exists.
#[derive(Clone, Debug)]
pub(crate) enum Client {}

impl Client {
    pub(crate) fn new(_: &Options, _: &[&[u8]]) -> Result<Self> {
        Err(missing())
    }

    #[expect(clippy::unused_async, reason = "as in a build that has TLS")]
    pub(crate) async fn connect(&self, _: &str, _: TcpStream) -> Result<TcpStream> {
        match *self {}
    }
}

pub(crate) fn failed(_: &(dyn std::error::Error + 'static)) -> Option<Error> {
    None
}

pub(super) fn is_built_in() -> Result<()> {
    Err(missing())
}

fn missing() -> Error {
    Error::new(ErrorKind::Unsupported, "this build of Leasehold has no TLS")
        .advise("add the feature tls-aws-lc-rs or tls-ring of the crate leasehold")
}
