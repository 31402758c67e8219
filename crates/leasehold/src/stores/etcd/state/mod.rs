//! Tracks this process's claims and leases, and what it has seen of each queue.

mod attention;
pub(super) mod cache;
pub(super) mod claims;
pub(super) mod holders;
pub(super) mod leases;
mod place;
pub(super) mod polling;
pub(super) mod proof;
pub(super) mod queue;
mod raft_term;
mod read;
mod search;
pub(super) mod watches;
