//! Other clients that freeze or die at the worst moment.

use leasehold_chaos::eventually;
use leasehold_chaos::postgres::PostgresServer;
use leasehold_chaos::proxy::Fault;
use pollster::block_on;
use rustix::process::Signal;

use super::helpers::{TTL, blocked_backends, client, holders_token, mutex, proxied};
use crate::support::faults::client_process::ClientProcess;
use crate::support::faults::{Waiter, lock};
use crate::support::requests::postgres::notifies;

#[test]
fn waiter_finds_its_grant_when_the_releaser_dies_before_notifying() {
    let (_server, proxy, direct) = proxied();
    let mut releaser = ClientProcess::waiting(&format!("{}?timeout=20s", proxy.url()));
    let token = releaser.hold("a", TTL);
    let waiter = Waiter::start(&mutex(&direct, "a"));
    let notification = proxy.inject(Fault::HoldRequest, notifies);
    releaser.order("unlock");
    notification.wait();
    releaser.kill9();
    let handed_off = holders_token(&direct, "a").unwrap();
    assert!(handed_off.get() > token);
    assert_eq!(waiter.guard().fencing_token(), handed_off);
}

/// The server sends a statement's rows before it commits, so they must fit into the socket's buffer.
#[test]
fn client_frozen_during_a_request_for_many_waiters_does_not_block_the_holder() {
    let server = PostgresServer::start();
    let locks = client(&server.url());
    let names: Vec<_> = (0..500).map(|number| number.to_string()).collect();
    let guards: Vec<_> = names.iter().map(|name| lock(&mutex(&locks, name).label("x".repeat(250)))).collect();
    // A Unix socket has a smaller buffer than TCP on loopback.
    let (socket, port) = (server.folder().display(), server.port());
    let url = format!("postgres:///postgres?user=tester&host={socket}&port={port}&timeout=20s");
    let mut frozen = ClientProcess::waiting(&url);
    for name in &names {
        frozen.queue_waiters(name, 600_000, 2, "pass");
    }
    let mut admin = server.session();
    admin.sql("BEGIN; SELECT FROM leasehold.lock FOR UPDATE");
    eventually("a heartbeat waits for the row", || blocked_backends(&server) > 0);
    frozen.signal(Signal::STOP);
    admin.sql("COMMIT");
    eventually("the heartbeat has the row", || blocked_backends(&server) == 0);
    for guard in guards.iter().step_by(50) {
        block_on(guard.extend(TTL)).unwrap();
    }
}
