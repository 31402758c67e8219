//! The embedded store: one file, many processes.

#[path = "../support/mod.rs"]
mod support;

mod backup;
mod common;
mod dead_processes;
mod failed_renewals;
mod files;
mod forks;
mod gate;
mod modes;
mod processes;
mod queue;
mod reopening;
mod store;
mod stress;
