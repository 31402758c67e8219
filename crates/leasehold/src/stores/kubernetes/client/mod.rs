//! Talks to the API server over HTTP.

pub(super) mod config;
pub(super) mod connection;
pub(super) mod error;
mod spares;
