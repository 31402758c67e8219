//! Talks to a Consul agent over HTTP.

mod addresses;
pub(super) mod agent;
pub(super) mod config;
pub(super) mod connection;
pub(super) mod error;
mod throttle;
