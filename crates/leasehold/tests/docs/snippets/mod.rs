//! Runs the Rust code of the pages, with one module for each page.
//!
//! A page shows excerpts of its module, so it needs no hidden lines and reads the same on a code host. A block with a
//! setting other than `fragment` also needs a test that passes its function to [`crate::sweep`].
#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod cookbook;
mod elections;
mod hot_locks;
mod observability;
mod outages;
mod readme;
mod rust;
mod rustdoc;
mod schedules;
mod semaphores;
mod sentinel;
mod servers;
mod testing;
mod tls;
mod transactions;
mod web_service;
