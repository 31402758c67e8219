//! The tests of the simulator, and the cases that it has found.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod claims;
mod etcd;
mod etcd_model;
mod postgres;
mod seeds;
