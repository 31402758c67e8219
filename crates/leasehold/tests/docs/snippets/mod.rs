//! Runs the Rust code of the pages, with one module for each page.
//!
//! A page shows excerpts of its module, so it needs no hidden lines and reads the same on a code host.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod cookbook;
mod credentials;
mod elections;
mod hot_locks;
mod outages;
mod read_write_locks;
mod readme;
mod rust;
mod schedules;
mod semaphores;
mod sentinel;
mod servers;
mod several;
mod testing;
mod web_service;
