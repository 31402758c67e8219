//! Integration tests of the etcd store.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

#[path = "../support/mod.rs"]
mod support;

mod claims;
mod common;
mod faults;
mod modes;
mod moves;
mod peers;
mod rejections;
mod store;
mod versions;
mod waiting;
mod withdrawal;
