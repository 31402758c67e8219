//! Waiters whose sessions have closed.

use std::sync::Arc;
use std::time::Duration;

use leasehold::store::{Claim, ClaimId, Mode};
use leasehold::stores::postgres::PostgresStore;
use leasehold_chaos::eventually;
use leasehold_chaos::postgres::{PgBouncer, PostgresServer};
use leasehold_chaos::proxy::Proxy;

use super::helpers::{claim, connect, stop_the_clock, waiter};
use crate::faults::helpers::add_app_role;
use crate::support::store_calls::{busy, hold, queued, release, view};

/// A store that `proxy` can cut off.
async fn connect_through(proxy: &Proxy, role: &str) -> Arc<PostgresStore> {
    connect(&format!("{}?application_name=doomed", proxy.url().replace("tester", role))).await
}

fn cut_off(server: &PostgresServer, proxy: &Proxy) {
    let mut admin = server.session();
    let pids = admin.sql("SELECT array_agg(pid) FROM pg_stat_activity WHERE application_name = 'doomed'");
    proxy.refuse(true);
    proxy.cut_all();
    let traces = format!(
        "SELECT count(pg_terminate_backend(pid))
           FROM (SELECT pid FROM pg_stat_activity UNION SELECT pid FROM pg_locks) open WHERE pid = ANY ('{pids}')"
    );
    eventually("its sessions have ended", || admin.sql(&traces) == "0");
}

async fn holders(store: &Arc<PostgresStore>, claim: &Claim) -> Vec<ClaimId> {
    view(store, &claim.name).await.holders().filter_map(|holder| holder.id).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn waiter_is_skipped_but_keeps_its_place_and_its_other_locks() {
    for mode in [Mode::Exclusive, Mode::Shared, Mode::Permit { count: 1, of: 2 }] {
        let server = PostgresServer::start();
        let proxy = Proxy::start_postgres(server.port());
        let (store, doomed) = (connect(&server.url()).await, connect_through(&proxy, "tester").await);
        stop_the_clock(&server);
        let held = hold(&store, &claim("a")).await;
        hold(&doomed, &claim("other")).await;
        let (skipped, next) = (waiter("a").with_mode(mode), waiter("a"));
        queued(&doomed, &skipped).await;
        queued(&store, &next).await;
        queued(&store, &waiter("a")).await;
        cut_off(&server, &proxy);
        // `shortcut` hands a lock over only if the time is past the last token.
        server.sql("UPDATE leasehold.lock SET last_token = 1");
        release(&store, &held).await;
        assert_eq!(holders(&store, &next).await, [next.id]);
        busy(&store, &claim("other")).await;

        let returned = connect(&server.url()).await;
        assert_eq!(queued(&returned, &skipped).await.ahead(), Some(0));
        release(&store, &hold(&store, &next).await).await;
        assert_eq!(holders(&store, &next).await, [skipped.id]);
    }
}

/// Queues a waiter, ends its session, and expects that it is still handed the lock.
async fn counts_as_alive(server: &PostgresServer, proxy: &Proxy, releaser: &str, role: &str) {
    let store = connect(&server.url_as(releaser)).await;
    let doomed = connect_through(proxy, role).await;
    stop_the_clock(server);
    let (held, next) = (hold(&store, &claim(role)).await, waiter(role));
    queued(&doomed, &next).await;
    cut_off(server, proxy);
    release(&store, &held).await;
    assert_eq!(holders(&store, &next).await, [next.id]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn waiter_behind_a_pooler_counts_as_alive() {
    let server = PostgresServer::start();
    let pooler = PgBouncer::start(&server);
    counts_as_alive(&server, &Proxy::start_postgres(pooler.port()), "tester", "tester").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn waiter_counts_as_alive_if_either_role_may_not_use_advisory_locks() {
    let server = PostgresServer::start();
    add_app_role(&server);
    server.sql(
        "REVOKE ALL ON FUNCTION pg_try_advisory_lock(integer, integer),
           pg_try_advisory_xact_lock_shared(integer, integer) FROM PUBLIC",
    );
    for (releaser, role) in [("app", "tester"), ("tester", "app")] {
        counts_as_alive(&server, &Proxy::start_postgres(server.port()), releaser, role).await;
    }
}

/// Stops the clock at this many milliseconds after the server's start.
fn set_clock(server: &PostgresServer, millis: i64) {
    let now = server
        .sql(&format!("SELECT (extract(epoch FROM pg_postmaster_start_time()) * 1000 + {millis}) * 1000"));
    server.sql(&format!(
        "CREATE OR REPLACE FUNCTION leasehold.clock() RETURNS bigint LANGUAGE sql AS 'SELECT {now}::bigint'"
    ));
}

/// Queues `first` and another waiter, and ends the session of `first`. Returns whether a release serves it.
/// The times are those of its last request and of the release, as in [`set_clock`].
async fn is_served(server: &PostgresServer, first: &Claim, [heard, released]: [i64; 2], role: &str) -> bool {
    let proxy = Proxy::start_postgres(server.port());
    let (store, doomed) = (connect(&server.url_as(role)).await, connect_through(&proxy, role).await);
    set_clock(server, heard);
    let held = hold(&store, &claim(first.name.as_bytes())).await;
    let next = claim(first.name.as_bytes()).with_queue(true);
    queued(&doomed, first).await;
    cut_off(server, &proxy);
    set_clock(server, released);
    queued(&store, &next).await;
    release(&store, &held).await;
    let holders = holders(&store, first).await;
    assert!(holders == [first.id] || holders == [next.id], "{holders:?}");
    holders == [first.id]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn waiter_from_before_the_servers_start_is_served_until_its_heartbeat_expires() {
    let server = PostgresServer::start();
    for (mode, ttl) in [(Mode::Exclusive, 60), (Mode::Shared, 3)] {
        for (times, expected) in [([-1, 1000], true), ([1, 1000], false), ([-1, 7500], false)] {
            let mut first = waiter(&format!("{ttl} {times:?}")).with_mode(mode);
            first.ttl = Duration::from_secs(ttl);
            assert_eq!(is_served(&server, &first, times, "tester").await, expected, "{mode:?} {times:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn waiter_is_skipped_if_the_role_may_not_ask_when_the_server_started() {
    let server = PostgresServer::start();
    add_app_role(&server);
    server.sql("REVOKE ALL ON FUNCTION pg_postmaster_start_time FROM PUBLIC");
    assert!(!is_served(&server, &waiter("a"), [-1, 1000], "app").await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn upgrade_from_0_1_6_serves_a_waiter_from_before_the_servers_start() {
    let server = PostgresServer::start();
    server.sql(include_str!("../../frozen/0.1.6/postgres.sql"));
    server.sql(
        "CREATE ROLE app LOGIN; GRANT USAGE ON SCHEMA leasehold TO app;
         GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA leasehold TO app;
         ALTER DEFAULT PRIVILEGES REVOKE EXECUTE ON FUNCTIONS FROM PUBLIC",
    );
    // The role may not upgrade the functions, so the old ones decide, and write the rows below.
    assert!(!is_served(&server, &waiter("a"), [-1, 1000], "app").await);
    let proxy = Proxy::start_postgres(server.port());
    let (store, doomed) = (connect(&server.url_as("app")).await, connect_through(&proxy, "app").await);
    set_clock(&server, -1);
    let (held, first) = (hold(&store, &claim("b")).await, waiter("b"));
    queued(&doomed, &first).await;
    cut_off(&server, &proxy);

    connect(&server.url()).await;
    set_clock(&server, 1000);
    release(&store, &held).await;
    assert_eq!(holders(&store, &first).await, [first.id]);
}
