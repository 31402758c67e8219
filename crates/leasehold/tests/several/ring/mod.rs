//! Locks sharded over several nodes.

mod helpers;
mod migration;
mod modes;
mod processes;
mod store;
