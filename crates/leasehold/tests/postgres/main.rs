//! Integration tests of the PostgreSQL store.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod fence;
mod store;
#[path = "../support/mod.rs"]
mod support;
