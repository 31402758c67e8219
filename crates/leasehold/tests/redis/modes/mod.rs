//! Readers and permit holders. Tests that need Sentinel, a cluster or release 1 are in those directories.

mod cost;
mod faults;
pub(crate) mod helpers;
mod keys;
