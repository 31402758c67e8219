//! The embedded store: one file, many processes.

#[path = "../support/mod.rs"]
mod support;

mod common;
mod files;
mod gate;
mod modes;
mod processes;
mod queue;
mod store;
