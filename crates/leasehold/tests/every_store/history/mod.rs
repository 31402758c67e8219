//! Processes contend in every mode while clients, servers and the network fail. A seed chooses the calls and
//! the faults, and [`leasehold_chaos::history`] judges what the callers saw.
//!
//! By default each store meets a few of its faults. `LEASEHOLD_TEST_ROUNDS` sets how often it meets all of them
//! instead. `LEASEHOLD_TEST_SEED` repeats a run's schedule, though not the timing of real servers.
#![allow(clippy::unwrap_used, reason = "a test")]

mod callers;
mod client;
mod network;
mod run;
mod schedule;
mod setup;
mod stores;

use leasehold_chaos::on_every_store;
use leasehold_chaos::site::Kind;

on_every_store!([survives_its_faults]; gate sqlite redis sentinel postgres);

fn survives_its_faults(kind: Kind) {
    run::run(match kind {
        Kind::Sqlite => stores::sqlite::start,
        Kind::Redis => stores::redis::single,
        Kind::Rented => stores::redis::rented,
        Kind::Sentinel => stores::sentinel::start,
        Kind::Cluster => stores::cluster::start,
        Kind::Quorum => stores::redis::quorum,
        Kind::Ring => stores::redis::ring,
        Kind::ChangingRing => stores::redis::changing_ring,
        Kind::Postgres => stores::postgres::start,
        Kind::Etcd => stores::etcd::start,
        Kind::Consul => stores::consul::start,
        Kind::Kubernetes => stores::kubernetes::start,
    });
}
