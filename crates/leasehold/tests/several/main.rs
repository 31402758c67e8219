//! Stores that combine several others: the quorum and the ring.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

#[path = "../support/mod.rs"]
mod support;

mod gated;
mod quorum;
mod ring;
