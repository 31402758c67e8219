//! One Redis or Valkey server, with Sentinel, with replicas, and as a cluster.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

#[path = "../support/mod.rs"]
mod support;

mod batching;
mod capabilities;
mod cluster;
mod direct;
mod errors;
mod helpers;
mod holder;
mod modes;
mod network;
mod outage;
mod peers;
mod release_1;
mod replicas;
mod restarts;
mod sentinel;
mod store;
mod waiting;
