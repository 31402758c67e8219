//! Locks held on a majority of nodes.

mod faults;
mod helpers;
mod store;
