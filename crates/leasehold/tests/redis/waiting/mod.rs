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
