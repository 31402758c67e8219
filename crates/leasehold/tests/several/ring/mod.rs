//! Locks sharded over several nodes.

mod helpers;
mod migration;
mod processes;
mod store;
