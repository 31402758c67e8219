//! The library and the command on real clusters, whose servers have hosts of their own on an isolated network.
#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod clock_jumps;
mod consul_sessions;
mod etcd_leaders;
mod history;
mod jobs;
mod machine;
mod network;
mod partitions;
mod postgres_failover;
mod reach;
mod recovery;
mod redis_addresses;
mod redis_successors;
mod sites;
