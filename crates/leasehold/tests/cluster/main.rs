//! Redis Cluster.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

#[path = "../support/mod.rs"]
mod support;

mod default_grace;
mod doctor;
mod grace;
mod helpers;
mod identity;
mod messages;
mod migration;
mod modes;
mod outage;
mod store;
mod tls;
