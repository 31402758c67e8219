//! The grace period that a URL without the option `grace` has.

mod callers;
mod doctor;
mod flush;
mod reclaims;
mod servers;

use leasehold::Locks;
use leasehold_chaos::servers::RedisServer;

use crate::support::faults::connect;

/// A client that neither begins a period nor waits for one.
fn observer(server: &RedisServer) -> Locks {
    connect(&(server.url() + "?grace=off"))
}

/// Makes every client connect again, and so ask for the period.
fn disconnect_clients(server: &RedisServer) {
    server.cli(&["CLIENT", "KILL", "TYPE", "normal"]);
    server.cli(&["CLIENT", "KILL", "TYPE", "pubsub"]);
}

fn promote(replica: &RedisServer) {
    assert_eq!(replica.cli(&["REPLICAOF", "NO", "ONE"]), "OK");
}
