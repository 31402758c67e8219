//! The rows that requests read among many waiters or holders, as counted by the server.

use leasehold::store::Store;
use leasehold::{Query, Record};
use leasehold_chaos::postgres::PostgresServer;

use super::helpers::{claim, connect, waiter};
use crate::support::store_calls::{hold, queued};

/// 10,000 waiters for `a`, each with its own owner. Their claims are the digests of their numbers.
const FILL: &str = r#"
    INSERT INTO leasehold.waiter (name, claim, mode, ttl, tokens, since, alive_until, channel, attempt, record)
    SELECT 'a', decode(md5(n::text), 'hex'), 'x', 1, 1, 0, leasehold.clock() + 9000000, 'none', 0,
           convert_to(format('{"owner":"%s"}', n), 'UTF8')
      FROM generate_series(1, 10000) n"#;

/// Runs a call, and returns how many entries of `waiter` and its indexes it has read.
const ROWS_READ: &str = "
    CREATE FUNCTION rows_read(call text) RETURNS bigint LANGUAGE plpgsql AS $$
    DECLARE
      total text :=
        $q$ SELECT sum(pg_stat_get_xact_tuples_returned(oid)) FROM pg_class WHERE relname ~ '^waiter' $q$;
      before bigint;
      after bigint;
    BEGIN
      EXECUTE total INTO before;
      EXECUTE 'SELECT count(*) FROM leasehold.' || call;
      EXECUTE total INTO after;
      RETURN after - before;
    END $$";

const JOIN: &str = r#"submit('[{"item": 0, "verb": "acquire", "name": "a", "claim": "0123456789abcdef",
    "mode": "x", "ttl": 1, "tokens": 1, "record": "", "channel": "none", "attempt": 0, "alive_for": 1}]', NULL)"#;
const HEARTBEAT: &str = "heartbeat('{a}', ARRAY[decode(md5('9000'), 'hex')], '{7000000}', 'none', 0)";
const WAITS: &str = r#"list_waits('"owner":"9000"')"#;

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn joining_heartbeats_and_deadlock_checks_do_not_read_the_whole_queue() {
    let server = PostgresServer::start();
    let (store, mut admin) = (connect(&server.url()).await, server.session());
    let _held = hold(&store, &claim("a")).await;
    admin.sql(ROWS_READ);
    // The planner's statistics describe first an empty table, and then a full one.
    for statement in ["ANALYZE", FILL, "ANALYZE"] {
        admin.sql("DELETE FROM leasehold.waiter WHERE record = ''");
        admin.sql(statement);
        let rows = [JOIN, HEARTBEAT, WAITS]
            .map(|call| admin.sql(&format!("SELECT rows_read($call${call}$call$)")).parse::<u64>().unwrap());
        assert!(rows[0] < 1_100 && rows[1] < 1_100 && rows[2] < 10, "{rows:?} after {statement}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn long_queue_caps_positions_but_keeps_its_limit_and_its_owners() {
    let server = PostgresServer::start();
    let store = connect(&server.url()).await;
    let _held = hold(&store, &claim("a")).await;
    server.sql(FILL);
    let record = Record { owner: Some("\"me\"".into()), ..Record::of_this_process() };
    let mut last = waiter("a").with_record(record.encode().into());
    last.queue_limit = Some(10_000);
    assert_eq!(store.acquire(&last).await.unwrap_err().kind(), leasehold::ErrorKind::QueueFull);
    last.queue_limit = Some(10_001);
    assert_eq!(queued(&store, &last).await.ahead(), Some(1_000));
    let views = store.inspect(&Query::Waits { owner: "\"me\"".into() }).await.unwrap().items;
    let [view] = &views[..] else { panic!("{views:?}") };
    assert!(view.holder.is_some() && view.queue.iter().map(|waiter| waiter.id).eq([last.id]), "{view:?}");
}

#[tokio::test]
async fn renewing_ten_thousand_readers_reads_no_more_rows_than_as_many_locks() {
    let server = PostgresServer::start();
    let _store = connect(&server.url()).await;
    let [readers, locks] = ["'a'::bytea", "int4send(n)"].map(|name| {
        let mut session = server.session();
        session.sql(&format!(
            "BEGIN; SET search_path = leasehold;
             INSERT INTO lock (name) SELECT DISTINCT {name} FROM generate_series(1, 10000) n;
             INSERT INTO holder SELECT {name}, int4send(n), 's', n, 0, 9e15, '' FROM generate_series(1, 10000) n"
        ));
        let renew = format!(
            "SELECT count(*) FROM (SELECT renew(array_agg({name}), array_agg(int4send(n)), array_agg(n::bigint),
                                                array_agg(1::bigint)) FROM generate_series(1, 10000) n) renewed"
        );
        assert_eq!(session.sql(&renew), "10000");
        let rows = session.sql("SELECT sum(seq_tup_read + idx_tup_fetch) FROM pg_stat_xact_user_tables");
        session.sql("ROLLBACK");
        rows.parse::<u64>().unwrap()
    });
    assert!((10_000..=locks).contains(&readers), "{readers} rows against {locks}");
}
