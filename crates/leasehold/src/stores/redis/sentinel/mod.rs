//! Finds the master through Sentinel on every connect, and watches for failovers.

pub(super) mod client;
pub(super) mod diagnose;
pub(super) mod discover;
pub(super) mod tracker;
pub(super) mod watch;
