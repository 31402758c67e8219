//! Runs the Rust code of the pages, with one module for each page.
//!
//! A page shows excerpts of its module, so it needs no hidden lines and reads the same on a code host.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod cookbook;
mod credentials;
mod elections;
mod fencing;
mod once;
mod read_write_locks;
mod readme;
mod semaphores;
mod sentinel;
mod several;
mod start;
mod testing;
mod web_service;
mod which_store;
