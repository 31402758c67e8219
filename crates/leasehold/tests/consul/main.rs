//! Integration tests of the Consul store.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

#[path = "../support/mod.rs"]
mod support;

mod common;
mod ended_sessions;
mod faults;
mod ingress;
mod late_requests;
mod lazy;
mod line;
mod modes;
mod modes_acl;
mod modes_faults;
mod names;
mod newer_versions;
mod peers;
mod requests;
mod shared_sessions;
mod store;
