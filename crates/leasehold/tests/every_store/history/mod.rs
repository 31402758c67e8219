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

use run::run;

#[test]
fn on_sqlite() {
    run(stores::sqlite::start);
}

#[test]
fn on_redis() {
    run(stores::redis::single);
}

#[test]
fn on_sentinel() {
    run(stores::sentinel::start);
}

#[test]
fn on_cluster() {
    run(stores::cluster::start);
}

#[test]
fn on_quorum() {
    run(stores::redis::quorum);
}

#[test]
fn on_ring() {
    run(stores::redis::ring);
}

#[test]
fn on_changing_ring() {
    run(stores::redis::changing_ring);
}

#[test]
fn on_postgres() {
    run(stores::postgres::start);
}

#[test]
fn on_etcd() {
    run(stores::etcd::start);
}

#[test]
fn on_consul() {
    run(stores::consul::start);
}

#[test]
#[ignore = "needs kubernetes"]
fn on_kubernetes() {
    run(stores::kubernetes::start);
}
