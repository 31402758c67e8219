//! Stores that combine several others: the quorum and the ring.

#[path = "../support/mod.rs"]
mod support;

mod quorum;
mod ring;
