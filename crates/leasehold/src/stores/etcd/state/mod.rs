//! Tracks this process's claims and leases, and reads their keys.

mod attention;
pub(super) mod claims;
pub(super) mod leases;
mod place;
mod raft_term;
mod read;
mod search;
