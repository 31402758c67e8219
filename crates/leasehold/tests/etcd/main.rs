//! Integration tests of the etcd store.

#[path = "../support/mod.rs"]
mod support;

mod faults;
mod claims;
mod common;
mod peers;
mod store;
mod rejections;
mod waiting;
