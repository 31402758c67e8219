//! Integration tests of the Consul store.

#[path = "../support/mod.rs"]
mod support;

mod faults;
mod lazy;
mod common;
mod newer_versions;
mod peers;
mod requests;
mod shared_sessions;
mod store;
mod ingress;
