//! The promises that every store keeps: the contract, faults, contention, revocation, deadlocks and TLS.

#[path = "../support/mod.rs"]
mod support;

mod bad_days;
mod breaking;
mod conformance;
mod counter;
mod deadlock;
mod revoking;
mod revoking_strict;
mod tls;
mod traces;
