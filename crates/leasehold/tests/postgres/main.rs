//! Integration tests of the PostgreSQL store.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

#[path = "../support/mod.rs"]
mod support;

mod connecting;
mod diagnose;
mod faults;
mod store;
mod urls;
