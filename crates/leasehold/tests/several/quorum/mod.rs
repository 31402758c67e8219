//! Locks held on a majority of nodes.

mod faults;
mod helpers;
mod modes;
mod overlaps;
mod reused_claims;
mod store;
