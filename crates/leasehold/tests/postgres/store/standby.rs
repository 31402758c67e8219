//! Commits that wait for a synchronous standby that is down.

use leasehold::ErrorKind;
use leasehold::store::{Acquired, Store, Ticket, Woken};
use leasehold::stores::postgres::{PostgresConfig, PostgresStore};
use leasehold_chaos::eventually;
use leasehold_chaos::postgres::PostgresServer;
use tokio::runtime::Handle;

use super::helpers::{bounded, claim, connect, waiter};
use crate::support::store_calls::{hold, queued};

const WAITING: &str = "pg_stat_activity WHERE wait_event = 'SyncRep' AND application_name = 'leasehold'";

fn require_standby(server: &PostgresServer, name: &str) {
    server.set("synchronous_standby_names", name);
    // Commits follow the setting once the checkpointer has loaded it.
    server.sql("CHECKPOINT");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn requests_that_time_out_leave_no_backend_waiting() {
    let server = PostgresServer::builder().tls().start();
    let mut stores = Vec::new();
    for transport in ["sslmode=prefer", "sslmode=require", &format!("host={}", server.folder().display())] {
        let url = format!("{}?timeout=3s&connect_timeout=30&{transport}", server.url());
        let config = PostgresConfig::from_url(&url).unwrap();
        stores.push((PostgresStore::connect(config, Handle::current()).await.unwrap(), claim(transport)));
    }
    require_standby(&server, "absent");
    // The resent claims find their grants, and must wait again.
    for _ in 0..2 {
        let requests = stores.iter().map(|(store, claim)| store.acquire(claim));
        for result in futures_util::future::join_all(requests).await {
            assert_eq!(result.unwrap_err().kind(), ErrorKind::Unknown);
        }
        eventually("no backend waits", || server.sql(&format!("SELECT count(*) FROM {WAITING}")) == "0");
    }
    require_standby(&server, "");
    for (store, claim) in &stores {
        hold(store, claim).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn waiter_is_not_told_of_a_hand_off_that_only_the_primary_has() {
    let server = PostgresServer::start();
    let (store, next) = (connect(&server.url()).await, waiter("a"));
    hold(&store, &claim("a")).await;
    queued(&store, &next).await;
    require_standby(&server, "absent");
    server.sql("SET synchronous_commit = local; UPDATE leasehold.holder SET expires = 0");
    let (waiting, claim) = (store.clone(), next.clone());
    let grant = tokio::spawn(async move {
        while !matches!(waiting.wait_for_grant(&Ticket::new(&claim)).await, Woken::Granted { .. }) {
            if waiting.acquire(&claim).await.is_ok_and(|it| matches!(it, Acquired::Granted(_))) {
                break;
            }
        }
    });
    // The first commit makes the hand-off, and the later ones find it.
    for _ in 0..3 {
        let cancel = format!("SELECT pg_cancel_backend(pid) FROM {WAITING}");
        eventually("a commit waits", || grant.is_finished() || !server.sql(&cancel).is_empty());
        assert!(!grant.is_finished(), "granted without the standby");
    }
    require_standby(&server, "");
    bounded(grant).await.unwrap();
}

#[tokio::test]
async fn other_warnings_are_harmless() {
    let server = PostgresServer::start();
    // Makes every login warn.
    server.sql("UPDATE pg_database SET datcollversion = '0'");
    let store = connect(&server.url()).await;
    server.sql(
        "CREATE FUNCTION warn() RETURNS trigger LANGUAGE plpgsql
           AS $$ BEGIN RAISE WARNING 'harmless'; RETURN NULL; END $$;
         CREATE TRIGGER warn AFTER INSERT ON leasehold.holder EXECUTE FUNCTION warn()",
    );
    hold(&store, &claim("a")).await;
    assert!(["collation version", "WARNING:  harmless"].iter().all(|text| server.printed().contains(text)));
}
