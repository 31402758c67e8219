//! Recognises the requests of each store in the traffic through a proxy.

pub mod consul;
pub mod etcd;
pub mod postgres;
pub mod redis;
