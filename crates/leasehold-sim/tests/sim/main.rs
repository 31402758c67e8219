//! The tests of the simulator, and the cases that it has found.

mod claims;
mod etcd;
mod etcd_model;
mod seeds;
