//! Readers and permit holders. Tests that need Sentinel or a cluster are with the other tests of those.

mod cost;
mod faults;
mod keys;
mod polling;
