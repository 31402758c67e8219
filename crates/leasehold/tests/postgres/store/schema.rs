//! Creation of the schema, and its version.

use futures_util::future::join_all;
use leasehold::ErrorKind;
use leasehold::store::Renewal;
use leasehold::stores::postgres::{PostgresConfig, schema_sql};
use leasehold_chaos::postgres::PostgresServer;

use super::helpers::{claim, connect, try_connect, waiter};
use crate::support::store_calls::{busy, hold, queued, release, renew};

#[tokio::test]
async fn racing_creators_all_succeed() {
    let server = PostgresServer::builder().setting("default_transaction_isolation", "serializable").start();
    let url = server.url();
    let stores = join_all((0..6).map(|_| connect(&url))).await;
    hold(&stores[0], &claim("a")).await;
    busy(&stores[5], &claim("a")).await;
    hold(&connect(&format!("{url}?lock_schema=user")).await, &claim("a")).await;
}

#[tokio::test]
async fn missing_rights_come_with_sql_that_grants_them() {
    let server = PostgresServer::start();
    // The first role creates the tables, and the second uses them.
    for role in ["first-app", "second"] {
        server.sql(&format!("CREATE ROLE \"{role}\" LOGIN"));
        let error = try_connect(&server.url_as(role)).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Rejected, "{error}");
        server.sql(error.advice().unwrap().split_once("this: ").unwrap().1);
        hold(&connect(&server.url_as(role)).await, &claim(role)).await;
    }
}

#[tokio::test]
async fn printed_schema_works_with_the_printed_grants() {
    let server = PostgresServer::start();
    let sql = schema_sql(&PostgresConfig::from_url(&server.url()).unwrap());
    assert_eq!(server.sql(&format!("{sql}{sql} SHOW search_path")), server.sql("SHOW search_path"));
    let grants: String = sql.lines().take(5).filter_map(|line| line.strip_prefix("--   ")).collect();
    server.sql(&format!("CREATE ROLE the_role LOGIN; {grants}"));
    let store = connect(&server.url_as("the_role")).await;
    let held = hold(&store, &claim("a")).await;
    queued(&store, &waiter("a")).await;
    release(&store, &held).await;
}

#[tokio::test]
async fn newer_schema_is_rejected() {
    let server = PostgresServer::start();
    connect(&server.url()).await;
    server.sql("INSERT INTO leasehold.leasehold_version VALUES (99)");
    let error = try_connect(&server.url()).await.unwrap_err();
    assert_eq!((error.kind(), error.advice()), (ErrorKind::Rejected, Some("upgrade Leasehold")), "{error}");
}

#[tokio::test]
async fn dropped_schema_is_recreated_and_its_locks_are_lost() {
    let server = PostgresServer::start();
    let store = connect(&server.url()).await;
    let held = hold(&store, &claim("a")).await;
    server.sql("DROP SCHEMA leasehold CASCADE");
    assert_eq!(renew(&store, &held).await, Renewal::Lost);
    assert!(hold(&store, &claim("a")).await.token > held.token);
}
