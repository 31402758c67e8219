//! TLS for all stores: URL parameters, certificate verification and the handshake.

#[cfg(feature = "tls")]
#[path = "handshake.rs"]
mod client;
#[cfg(not(feature = "tls"))]
#[path = "missing.rs"]
mod client;
#[cfg(feature = "tls")]
mod files;
mod options;
#[cfg(feature = "tls")]
mod revocation;
#[cfg(all(feature = "tls", feature = "postgres-plain"))]
mod signature;

pub(crate) use client::*;
pub(crate) use options::Options;
#[cfg(any(feature = "postgres-plain", feature = "redis-plain"))]
pub(crate) use options::{Verify, Versions};
