//! Clients and checks for the fault tests.

use std::time::Duration;

use leasehold::{FencingToken, Guard, Locks, Loss, Mutex, clock};
use leasehold_chaos::postgres::PostgresServer;
use leasehold_chaos::proxy::Proxy;
use leasehold_chaos::{WAIT_TIMEOUT, eventually};
use pollster::block_on;

use crate::support::faults::{Waiter, connect, unlock};

pub(crate) const HOUR_MICROS: i64 = 3_600_000_000;
/// So long that no test can pass because of an expiry or a scheduled renewal.
pub(super) const TTL: Duration = Duration::from_secs(600);

/// A client whose requests do not time out on a busy machine.
pub(crate) fn client(url: &str) -> Locks {
    connect(&format!("{url}?timeout=20s"))
}

/// A client for tests that wait for its timeout.
pub(super) fn impatient_client(url: &str) -> Locks {
    connect(&format!("{url}?timeout=3s"))
}

/// Adds an ordinary role that may create schemas, and returns its URL.
pub(crate) fn add_app_role(server: &PostgresServer) -> String {
    server.sql("CREATE ROLE app LOGIN; GRANT CREATE ON DATABASE postgres TO app");
    server.url_as("app")
}

/// A server, a proxy for it, and a client that bypasses the proxy.
pub(super) fn proxied() -> (PostgresServer, Proxy, Locks) {
    let server = PostgresServer::start();
    let (proxy, direct) = (Proxy::start_postgres(server.port()), client(&server.url()));
    (server, proxy, direct)
}

/// A mutex that retries after transient errors.
pub(super) fn mutex(locks: &Locks, name: &str) -> Mutex {
    locks.mutex(name).ttl(TTL).wait_for_store(true)
}

#[track_caller]
pub(super) fn hold(locks: &Locks, name: &str) -> Guard {
    block_on(mutex(locks, name).lock_for(WAIT_TIMEOUT)).expect("the lock is free in time")
}

#[track_caller]
pub(crate) fn cycle(locks: &Locks, name: &str) -> FencingToken {
    let guard = hold(locks, name);
    let token = guard.fencing_token();
    unlock(guard);
    token
}

/// Waits until the server confirms the guard.
#[track_caller]
pub(super) fn renew(guard: &Guard) {
    eventually("the lock is renewed", || {
        block_on(guard.extend(TTL)).inspect_err(|error| assert!(error.is_transient(), "{error}")).is_ok()
    });
}

#[track_caller]
pub(super) fn loss(guard: &Guard) -> Loss {
    block_on(clock::timeout_at(clock::now().plus(WAIT_TIMEOUT), guard.lost())).expect("the loss is reported")
}

/// Checks that `guard` still holds its lock, and that `waiter` gets it next.
#[track_caller]
pub(super) fn hand_off(guard: Guard, waiter: Waiter) -> Guard {
    renew(&guard);
    assert!(!waiter.has_ended(), "the wait ended while the lock was held");
    let token = guard.fencing_token();
    unlock(guard);
    let next = waiter.guard();
    assert!(next.fencing_token() > token);
    next
}

pub(super) fn holders_token(locks: &Locks, name: &str) -> Option<FencingToken> {
    block_on(locks.show(name)).unwrap().holder?.token
}

/// The number of backends that wait for a row or table.
pub(super) fn blocked_backends(server: &PostgresServer) -> usize {
    server.sql("SELECT count(*) FROM pg_locks WHERE NOT granted").parse().unwrap()
}
