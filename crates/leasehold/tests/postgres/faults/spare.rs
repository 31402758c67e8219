//! The spare connection for slow renewals.

use std::thread;

use leasehold::Guard;
use leasehold_chaos::eventually;
use leasehold_chaos::postgres::{PgBouncer, PostgresServer};
use leasehold_chaos::proxy::{Fault, Proxy};
use pollster::block_on;

use super::helpers::{add_app_role, mutex};
use crate::support::faults::{connect, lock, ms, unlock};
use crate::support::requests::postgres::renews;

/// Holds a lock whose first renewal is over, so that the next is the test's own.
fn hold(proxy: &Proxy) -> Guard {
    let locks = connect(&format!("postgres://app@127.0.0.1:{}/postgres?timeout=60s", proxy.port()));
    let guard = lock(&mutex(&locks, "a"));
    let granted = guard.valid_until();
    eventually("the first renewal", || guard.valid_until() > granted);
    guard
}

/// Delays a renewal until `is_turned_away` shows that the spare connection cannot help.
fn renew_slowly(proxy: &Proxy, guard: Guard, is_turned_away: impl FnMut() -> bool) {
    let (reply, before) = (proxy.inject(Fault::HoldReply, renews), proxy.accepted());
    thread::scope(|scope| {
        let extending = scope.spawn(|| block_on(guard.extend(ms(600))));
        eventually("the spare connection is turned away", is_turned_away);
        assert!(!extending.is_finished());
        reply.release();
        extending.join().unwrap().unwrap();
    });
    assert_eq!(proxy.accepted(), before + 1);
    unlock(guard);
}

#[test]
fn renewal_passes_a_silent_connection_even_if_the_role_may_not_ask_who_the_server_is() {
    let server = PostgresServer::start();
    add_app_role(&server);
    for setup in
        ["SELECT 1", "REVOKE ALL ON FUNCTION pg_control_system FROM PUBLIC; DROP SCHEMA leasehold CASCADE"]
    {
        server.sql(setup);
        let proxy = Proxy::start_postgres(server.port());
        let guard = hold(&proxy);
        proxy.silence_open_connections();
        block_on(guard.extend(ms(600))).unwrap();
        proxy.cut_all();
    }
}

#[test]
fn slow_renewal_succeeds_at_the_connection_limit() {
    let server = PostgresServer::start();
    add_app_role(&server);
    let proxy = Proxy::start_postgres(server.port());
    let guard = hold(&proxy);
    server.sql("ALTER ROLE app CONNECTION LIMIT 1");
    renew_slowly(&proxy, guard, || server.printed().contains("too many connections"));
}

#[test]
fn slow_renewal_succeeds_behind_a_full_pooler() {
    let server = PostgresServer::start();
    add_app_role(&server);
    let pooler = PgBouncer::with_pool(&server, "session", 2);
    let proxy = Proxy::start_postgres(pooler.port());
    let guard = hold(&proxy);
    let _takes_the_last_place = connect(&pooler.url_as("app"));
    proxy.forget();
    renew_slowly(&proxy, guard, || proxy.count(|it| it.contains("pg_is_in_recovery() AS standby")) > 0);
}

/// With a host name in the URL, a spare connection opens only if the server has told who it is.
#[test]
fn server_is_recognised_by_name_with_and_without_the_right_to_use_plpgsql() {
    let server = PostgresServer::start();
    add_app_role(&server);
    for setup in ["SELECT 1", "REVOKE USAGE ON LANGUAGE plpgsql FROM PUBLIC; DELETE FROM leasehold.holder"] {
        server.sql(setup);
        let proxy = Proxy::start_postgres(server.port());
        let locks = connect(&format!("postgres://app@localhost:{}/postgres?timeout=60s", proxy.port()));
        let guard = lock(&mutex(&locks, "a"));
        let granted = guard.valid_until();
        eventually("the first renewal", || guard.valid_until() > granted);
        proxy.silence_open_connections();
        block_on(guard.extend(ms(600))).unwrap();
        proxy.cut_all();
    }
}
