//! One Redis or Valkey server, with or without replicas.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

#[path = "../support/mod.rs"]
mod support;

mod batching;
mod capabilities;
mod default_grace;
mod demoted;
mod direct;
mod dropped;
mod errors;
mod grace;
mod holder;
mod imitations;
mod messages;
mod modes;
mod moved;
mod names;
mod network;
mod outage;
mod peers;
mod replicas;
mod retention;
mod scheduled;
mod sharding;
mod shared_sockets;
mod store;
mod waiting;
