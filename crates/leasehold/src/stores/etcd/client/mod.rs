//! Talks to the members of a cluster over gRPC, and limits the load on them.

pub(super) mod backpressure;
pub(super) mod config;
pub(super) mod connection;
pub(super) mod error;
mod repeated_scheme;
pub(super) mod stream;
pub(super) mod transport;
