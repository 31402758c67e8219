//! The promises that every store keeps: the contract, faults, contention, revocation, deadlocks and TLS.

#[path = "../support/mod.rs"]
mod support;

mod breaking;
mod conformance;
mod credentials;
mod deadlock;
mod dialing;
mod faults;
mod frameworks;
mod history;
mod idle;
mod incidents;
mod kubernetes;
mod modes;
mod network;
mod probe;
mod program_order;
mod proxied;
mod recovery;
mod restores;
mod revoke_etcd_consul;
mod revoke_redis;
mod spawned_work;
mod starvation;
mod stores;
mod tls;
mod traces;
mod withdrawal;
