//! The function for the usual requests, and the ways around it.

use futures_util::future::join_all;
use leasehold::admin::Severity;
use leasehold::store::Store;
use leasehold_chaos::postgres::{PgBouncer, PostgresServer};
use leasehold_chaos::proxy::Proxy;

use super::helpers::{admitted, claim, connect, waiter};
use crate::support::store_calls::{busy, hold, queued, release};

const BREAK_SUBMIT: &str = "CREATE OR REPLACE FUNCTION leasehold.submit(requests json, mirror regclass) \
    RETURNS SETOF leasehold.reply LANGUAGE plpgsql AS $$ BEGIN RAISE 'submit is called'; END $$";

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn free_locks_and_hand_offs_do_without_submit_even_behind_a_pooler() {
    let server = PostgresServer::start();
    let pooler = PgBouncer::start(&server);
    let (direct, pooled) = (connect(&server.url()).await, connect(&pooler.url()).await);
    let (held, next) = (hold(&pooled, &claim("a")).await, waiter("a"));
    queued(&direct, &next).await;
    server.sql(BREAK_SUBMIT);
    release(&pooled, &held).await;
    let handed = admitted(&direct, &next).await;
    assert!(handed.token > held.token);
    release(&direct, &handed).await;
    for store in [direct, pooled] {
        let claims = ["c", "b", "a"].map(claim);
        let held = join_all(claims.iter().map(|claim| hold(&store, claim))).await;
        join_all(held.iter().map(|held| release(&store, held))).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn statement_is_prepared_once_and_not_needed() {
    let server = PostgresServer::start();
    let proxy = Proxy::start_postgres(server.port());
    let store = connect(&proxy.url()).await;
    server.sql(
        "CREATE TABLE runs (count bigint);
         CREATE FUNCTION forget() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
           INSERT INTO public.runs SELECT count(*) FROM pg_prepared_statements;
           EXECUTE 'DEALLOCATE ALL'; RETURN NULL; END $$;
         CREATE TRIGGER forget AFTER INSERT ON leasehold.holder FOR EACH ROW WHEN (new.name = 'b')
           EXECUTE FUNCTION forget()",
    );
    proxy.forget();
    for name in ["a", "b", "c"] {
        release(&store, &hold(&store, &claim(name)).await).await;
    }
    assert_eq!(server.sql("TABLE runs"), "1");
    // Only the request that finds the statement lost is repeated.
    assert_eq!(proxy.count(|command| command.contains(".shortcut(")), 7);
    assert_eq!(proxy.count(|command| command.name() == "PREPARE"), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn locks_work_after_the_function_is_forbidden_or_dropped() {
    let server = PostgresServer::start();
    let _owner = connect(&server.url()).await;
    server.sql(
        "CREATE ROLE app LOGIN; GRANT USAGE ON SCHEMA leasehold TO app;
         GRANT ALL ON ALL TABLES IN SCHEMA leasehold TO app",
    );
    let proxy = Proxy::start_postgres(server.port());
    for (url, change) in [
        (proxy.url().replace("tester", "app"), "REVOKE ALL ON FUNCTION leasehold.shortcut FROM PUBLIC"),
        (proxy.url(), "DROP FUNCTION leasehold.shortcut"),
    ] {
        let store = connect(&url).await;
        let held = hold(&store, &claim("a")).await;
        server.sql(change);
        proxy.forget();
        busy(&store, &claim("a")).await;
        release(&store, &held).await;
        assert_eq!(proxy.count(|command| command.contains(".shortcut($1")), 1, "{change}");
        let findings = store.diagnose().await;
        assert!(findings.iter().all(|finding| finding.severity != Severity::Failure), "{findings:#?}");
    }
}

#[tokio::test]
async fn new_names_alone_drive_the_cleanup_and_respect_its_floor() {
    let server = PostgresServer::start();
    let store = connect(&server.url()).await;
    server.sql("INSERT INTO leasehold.lock SELECT int4send(n), n FROM generate_series(1, 100) n");
    // A full batch always includes a step.
    let claims: Vec<_> = (0..64).map(|number| claim(number.to_string())).collect();
    join_all(claims.iter().map(|claim| hold(&store, claim))).await;
    assert_eq!(server.sql("SELECT count(*) FROM leasehold.lock"), "64");
    server.sql("UPDATE leasehold.cleanup SET token_floor = 1::bigint << 52");
    assert_eq!(hold(&store, &claim("new")).await.token.unwrap().get(), (1 << 52) + 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn functions_of_the_application_are_not_called() {
    let server = PostgresServer::start();
    server.sql(
        "CREATE FUNCTION public.cardinality(text[]) RETURNS integer LANGUAGE plpgsql
         AS $$ BEGIN RAISE 'it is called'; END $$",
    );
    let store = connect(&server.url()).await;
    let held = hold(&store, &claim("a")).await;
    busy(&store, &claim("a")).await;
    release(&store, &held).await;
}
