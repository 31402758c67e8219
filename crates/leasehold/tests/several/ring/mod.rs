//! Locks sharded over several nodes.

mod helpers;
mod migration;
mod modes;
mod overlaps;
mod processes;
mod store;
