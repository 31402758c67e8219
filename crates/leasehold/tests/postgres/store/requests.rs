//! Round trips, batches, flushes and row locks.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use leasehold::ErrorKind;
use leasehold::admin::Query;
use leasehold::store::{Claim, Held, Mode, Renewal, Store};
use leasehold::stores::postgres::PostgresStore;
use leasehold_chaos::eventually;
use leasehold_chaos::postgres::{PgBouncer, PostgresServer};
use leasehold_chaos::proxy::Proxy;

use super::helpers::{TTL, claim, connect, waiter};
use crate::support::store_calls::{busy, hold, queued, release, renew, view};

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn each_operation_is_one_round_trip_on_one_connection() {
    let server = PostgresServer::start();
    let proxy = Proxy::start_postgres(server.port());
    let store = connect(&proxy.url()).await;
    eventually("the probe's connection is closed", || proxy.open_connections() == 1);
    for mode in [Mode::Exclusive, Mode::Shared, Mode::Permit { count: 1, of: 2 }] {
        proxy.forget();
        let held = hold(&store, &claim("a").with_mode(mode)).await;
        busy(&store, &claim("a")).await;
        assert_eq!(renew(&store, &held).await, Renewal::Renewed(TTL));
        view(&store, &held.name).await;
        release(&store, &held).await;
        assert_eq!((proxy.round_trips(), proxy.open_connections()), (5, 1), "{:?}", proxy.commands());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn grace_costs_a_free_lock_no_round_trip() {
    let server = PostgresServer::start();
    let proxy = Proxy::start_postgres(server.port());
    let store = connect(&format!("{}?grace=60m", proxy.url())).await;
    assert!(store.acquire(&claim("a")).await.unwrap_err().grace_left().is_some());
    server.sql(
        "UPDATE leasehold.grace SET ends = 0, incarnation = leasehold.incarnation(txid_current()::text)",
    );
    eventually("the probe's connection is closed", || proxy.open_connections() == 1);
    proxy.forget();
    release(&store, &hold(&store, &claim("a")).await).await;
    assert_eq!(proxy.round_trips(), 2, "{:?}", proxy.commands());
}

#[tokio::test]
async fn concurrent_requests_share_statements_and_renewals_overtake_them() {
    let server = PostgresServer::start();
    let proxy = Proxy::start_postgres(server.port());
    let store = connect(&proxy.url()).await;
    let held = hold(&store, &claim("renewed")).await;
    proxy.forget();
    let claims: Vec<_> = (0..640).map(|number| claim(number.to_string())).collect();
    let (all, _) = join(join_all(claims.iter().map(|claim| hold(&store, claim))), renew(&store, &held)).await;
    let mut calls = proxy.commands();
    calls.retain(|command| command.contains(".shortcut(") || command.contains(".renew("));
    assert!((11..=12).contains(&calls.len()), "{} statements", calls.len());
    assert!(calls[..2].iter().any(|command| command.contains(".renew(")));
    proxy.forget();
    assert!(store.renew(&all).await.iter().all(|reply| matches!(reply, Ok(Renewal::Renewed(TTL)))));
    assert_eq!(proxy.count(|command| command.contains(".renew(")), 1);
}

#[tokio::test]
async fn repeated_and_invalid_renewals_do_not_affect_the_others() {
    let server = PostgresServer::start();
    let store = connect(&server.url()).await;
    let held = hold(&store, &claim("a")).await;
    let mut invalid = hold(&store, &claim("b")).await;
    invalid.extend = Some(Duration::MAX);
    let replies = store.renew(&[invalid, held.clone(), held]).await;
    let replies: Vec<_> = replies.into_iter().map(|reply| reply.map_err(|error| error.kind())).collect();
    assert_eq!(replies, [Err(ErrorKind::Invalid), Ok(Renewal::Renewed(TTL)), Ok(Renewal::Renewed(TTL))]);
}

#[tokio::test]
async fn batches_in_opposite_orders_do_not_deadlock() {
    let server = PostgresServer::start();
    let churn = async |store: Arc<PostgresStore>, names: Vec<u8>| {
        for _ in 0..10 {
            let claims: Vec<_> = names.iter().map(|name| claim([*name]).with_mode(Mode::Shared)).collect();
            let held = join_all(claims.iter().map(|claim| hold(&store, claim))).await;
            assert!(store.renew(&held).await.iter().all(|reply| matches!(reply, Ok(Renewal::Renewed(_)))));
            join_all(held.iter().map(|held| release(&store, held))).await;
        }
    };
    let (one, other) = (connect(&server.url()).await, connect(&server.url()).await);
    join(churn(one, (0..30).collect()), churn(other, (0..30).rev().collect())).await;
}

#[tokio::test]
async fn only_a_plain_release_skips_the_flush() {
    let server = PostgresServer::builder().setting("synchronous_commit", "off").start();
    let store = connect(&server.url()).await;
    let mut admin = server.session();
    admin.sql(
        "CREATE TABLE public.commits (setting text);
         CREATE FUNCTION log() RETURNS trigger LANGUAGE plpgsql AS $$
           BEGIN INSERT INTO public.commits VALUES (current_setting('synchronous_commit')); RETURN NULL; END $$;
         CREATE CONSTRAINT TRIGGER log AFTER INSERT OR UPDATE OR DELETE ON leasehold.holder
           INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION log()",
    );
    let mut settings = || admin.sql("WITH c AS (DELETE FROM commits RETURNING *) SELECT DISTINCT * FROM c");
    let mut held = Vec::new();
    for name in ["w", "x", "y", "z"] {
        held.push(hold(&store, &claim(name)).await);
    }
    assert_eq!(settings(), "on", "grants");
    let _ = renew(&store, &held[0]).await;
    assert_eq!(settings(), "on", "a renewal");
    release(&store, &held[0]).await;
    assert_eq!(settings(), "off", "a plain release");
    join(hold(&store, &claim("a")), release(&store, &held[1])).await;
    assert_eq!(settings(), "on", "a grant in the same batch as a release");
    join(hold(&store, &claim("b")), busy(&store, &claim("z"))).await;
    assert_eq!(settings(), "on", "a grant in the same batch as a refusal");
    queued(&store, &waiter("y")).await;
    release(&store, &held[2]).await;
    assert_eq!(settings(), "on", "a hand-off");
    held[3].suspect = true;
    release(&store, &held[3]).await;
    assert_eq!(settings(), "on", "a tombstone");
    release(&store, &hold(&store, &Claim::new(held[0].name.clone(), held[0].id, 60 * TTL)).await).await;
    assert_eq!(settings(), "on", "a long lease");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn release_waits_for_an_uncommitted_hand_off_to_its_claim() {
    let server = PostgresServer::start();
    let (store, next) = (connect(&server.url()).await, waiter("a"));
    let holder = hold(&store, &claim("a")).await.id;
    queued(&store, &next).await;
    let mut releaser = server.session();
    let request = format!(r#"[{{"verb": "release", "name": "a", "claim": "\\x{holder}"}}]"#);
    releaser.sql(&format!("BEGIN; SELECT leasehold.submit('{request}', NULL)"));
    let leaving = tokio::spawn(async move {
        release(&store, &Held::queued(&next, 0)).await;
        view(&store, &next.name).await.holder
    });
    eventually("the release waits", || releaser.sql("SELECT bool_and(granted) FROM pg_locks") == "f");
    releaser.sql("COMMIT");
    assert_eq!(leaving.await.unwrap(), None);
}

#[tokio::test]
async fn listing_pages_through_arbitrary_bytes() {
    let server = PostgresServer::start();
    let store = connect(&server.url()).await;
    let names: [&[u8]; 6] = [b"a", b"b", b"b\0", b"b%", b"b\xff\xff", b"c"];
    for name in names.iter().chain(&names) {
        hold(&store, &claim(name).with_mode(Mode::Shared)).await;
    }
    let mut after = None;
    for expected in names[1..5].chunks(2) {
        let page = store.inspect(&Query::Prefix { prefix: b"b".into(), after, limit: 2 }).await.unwrap();
        assert_eq!(page.items.iter().map(|view| view.name.as_bytes()).collect::<Vec<_>>(), expected);
        after = page.next;
    }
    assert_eq!(after, None);
}

#[tokio::test]
async fn batch_of_readers_reads_the_holders_once() {
    let server = PostgresServer::start();
    let _store = connect(&server.url()).await;
    let rows_read: u32 = {
        let mut session = server.session();
        session.sql(
            "BEGIN;
             INSERT INTO leasehold.holder
               SELECT 'a', int4send(n), 's', n, 0, 9e15, '' FROM generate_series(1, 1000) n;
             SELECT leasehold.submit(json_agg(r), NULL) FROM (
               SELECT item, verb, 'a' AS name, item::text AS claim, 's' AS mode, 60000000 AS ttl,
                      1 AS tokens, '' AS record
                 FROM generate_series(1, 32) item, unnest('{acquire, release}'::text[]) verb) r",
        );
        let sql =
            "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables WHERE relname = 'holder'";
        session.sql(sql).parse().unwrap()
    };
    assert!(rows_read < 2_000, "{rows_read} rows");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn grant_is_unknown_if_its_wait_for_a_standby_is_cancelled() {
    let server = PostgresServer::builder().setting("client_min_messages", "error").start();
    let pooler = PgBouncer::start(&server);
    let (direct, pooled) = (connect(&server.url()).await, connect(&pooler.url()).await);
    server.set("synchronous_standby_names", "absent");
    // Commits start to wait once the checkpointer has loaded the setting.
    server.sql("CHECKPOINT");
    let cancel = "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep' \
                  AND backend_type = 'client backend'";
    // The second request finds the grant, which only the primary has.
    let claim = claim("a");
    for store in [direct, pooled] {
        let claim = claim.clone();
        let request = tokio::spawn(async move { store.acquire(&claim).await });
        eventually("the commit waits", || server.sql(cancel) == "t");
        assert_eq!(request.await.unwrap().unwrap_err().kind(), ErrorKind::Unknown);
    }
}

#[tokio::test]
async fn hand_off_to_many_readers_reserves_their_tokens_in_one_update() {
    let server = PostgresServer::start();
    let _store = connect(&server.url()).await;
    let mut session = server.session();
    session.sql(
        r#"BEGIN; SET search_path = leasehold;
           INSERT INTO waiter (name, claim, mode, ttl, tokens, since, alive_until, channel, attempt, record)
             SELECT 'a', int4send(n), 's', 6e7, 2, 0, clock() + 1e7, '', 0, '' FROM generate_series(1, 100) n;
           SELECT submit('[{"verb": "release", "name": "a", "claim": "writer"}]', NULL)"#,
    );
    assert_eq!(session.sql("SELECT n_tup_upd FROM pg_stat_xact_user_tables WHERE relname = 'lock'"), "1");
    let in_order = "SELECT count(*) FROM lock, holder, generate_series(1, 100) n \
                    WHERE claim = int4send(n) AND token = last_token - 201 + 2 * n";
    assert_eq!(session.sql(in_order), "100");
}
