//! The queue of waiters on a single server.

mod cost;
mod dead_waiters;
mod edge_cases;
mod keys;
mod latency;
mod lost_marks;
mod network;
mod owners;
mod processes;
mod shared_claims;
mod stalled;
mod withdrawal;

/// The channels of the processes that wait, one a line. A holder listens on another, for a flush.
fn waiting_channels(server: &leasehold_chaos::servers::RedisServer) -> String {
    server.cli(&["PUBSUB", "CHANNELS", "leasehold:push:*"])
}
