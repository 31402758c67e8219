//! Waiters whose sessions have closed.

use std::sync::Arc;

use leasehold::store::Mode;
use leasehold::stores::postgres::PostgresStore;
use leasehold::{Claim, ClaimId};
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
