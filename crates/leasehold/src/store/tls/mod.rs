//! TLS for all stores: URL parameters, certificate verification and the handshake.

#[cfg(feature = "tls")]
#[path = "handshake.rs"]
mod client;
#[cfg(not(feature = "tls"))]
#[path = "missing.rs"]
mod client;
mod options;

pub(crate) use client::*;
pub(crate) use options::Options;
