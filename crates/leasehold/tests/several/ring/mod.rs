//! Locks sharded over several nodes.

mod helpers;
mod processes;
mod store;
