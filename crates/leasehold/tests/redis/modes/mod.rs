//! Readers and permit holders. Tests that need Sentinel, a cluster or release 1 are with the other tests of those.

mod cost;
mod faults;
mod keys;
mod polling;
