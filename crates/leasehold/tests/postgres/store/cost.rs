//! The rows that requests read among many waiters or holders, as counted by the server.

use leasehold::admin::{Query, Record};
use leasehold::store::Store;
use leasehold_chaos::postgres::{PostgresServer, Session, Version};

use super::helpers::{claim, connect, stop_the_clock, waiter};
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

/// Leaves the statistics that autovacuum finds between two rushes: empty tables, whose indexes have been used.
fn vacuum_after_a_short_queue(admin: &mut Session) {
    admin.sql(&FILL.replace("10000", "60"));
    admin.sql("DELETE FROM leasehold.waiter");
    admin.sql("VACUUM ANALYZE");
}

/// A server of each version, with the schema. Only the test changes its statistics.
async fn servers() -> [PostgresServer; 2] {
    let start = |version| PostgresServer::builder().version(version).setting("autovacuum", "off").start();
    let servers = [Version::System, Version::Newest].map(start);
    for server in &servers {
        connect(&server.url()).await;
        stop_the_clock(server);
    }
    servers
}

/// The buffers that a call uses. Unlike rows, they show a search of the wrong index.
fn buffers(admin: &mut Session, call: &str) -> u64 {
    let plan =
        admin.sql(&format!("EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) SELECT count(*) FROM leasehold.{call}"));
    let plan: serde_json::Value = serde_json::from_str(&plan).unwrap();
    ["Shared Hit Blocks", "Shared Read Blocks"]
        .iter()
        .map(|kind| plan[0]["Plan"][kind].as_u64().unwrap())
        .sum()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn joining_heartbeats_and_deadlock_checks_do_not_read_the_whole_queue() {
    for server in servers().await {
        let (store, mut admin) = (connect(&server.url()).await, server.session());
        let _held = hold(&store, &claim("a")).await;
        admin.sql(ROWS_READ);
        // The planner's statistics describe first an empty table, then a full one, and then a vacuumed empty one.
        for statement in ["ANALYZE", FILL, "ANALYZE", "TRUNCATE leasehold.waiter", FILL, "VACUUM ANALYZE"] {
            admin.sql("DELETE FROM leasehold.waiter WHERE record = ''");
            admin.sql(statement);
            if statement.starts_with("TRUNCATE") {
                vacuum_after_a_short_queue(&mut admin);
            }
            let rows = [JOIN, HEARTBEAT, WAITS].map(|call| {
                admin.sql(&format!("SELECT rows_read($call${call}$call$)")).parse::<u64>().unwrap()
            });
            assert!(rows[0] < 1_100 && rows[1] < 1_100 && rows[2] < 10, "{rows:?} after {statement}");
        }
    }
}

#[tokio::test]
async fn refreshing_and_admitting_readers_is_linear_after_a_vacuum() {
    const RELEASE: &str =
        r#"submit('[{"item": 0, "verb": "release", "name": "a", "claim": "writer"}]', NULL)"#;
    for server in servers().await {
        let mut admin = server.session();
        vacuum_after_a_short_queue(&mut admin);
        // The session makes its plans for the first, short queue.
        let [_, costs] = [2, 1000].map(|readers| {
            admin.sql("DELETE FROM leasehold.holder");
            admin.sql("INSERT INTO leasehold.holder VALUES ('a', 'writer', 'x', 1, 0, 9e15, '')");
            admin.sql(&FILL.replace("10000", &readers.to_string()).replace("'x'", "'s'"));
            let all = |column| format!("ARRAY(SELECT {column} FROM leasehold.waiter)");
            let heartbeat =
                format!("heartbeat({}, 'none', 0)", ["name", "claim", "9000000::bigint"].map(all).join(", "));
            [&heartbeat, RELEASE].map(|call| buffers(&mut admin, call) / readers)
        });
        assert_eq!(admin.sql("SELECT count(*) FROM leasehold.holder"), "1000");
        assert!(costs.iter().all(|cost| *cost < 30), "{costs:?} buffers for each reader");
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
    for server in servers().await {
        compare_renewals(&server);
        server.sql("VACUUM ANALYZE");
        compare_renewals(&server);
    }
}

fn compare_renewals(server: &PostgresServer) {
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
