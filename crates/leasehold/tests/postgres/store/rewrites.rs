//! Requests that wait while a table is rewritten. The new table looks empty to every older snapshot.

use leasehold::admin::Query;
use leasehold::store::Store;
use leasehold_chaos::eventually;
use leasehold_chaos::postgres::{PgBouncer, PostgresServer};
use pollster::block_on;

use super::helpers::{claim, connect, stop_the_clock, waiter};
use crate::support::store_calls::{busy, hold, queued};

/// Each table, with one of its `bigint` columns.
const TABLES: [(&str, &str); 3] = [("lock", "last_token"), ("holder", "since"), ("waiter", "since")];

fn during_rewrite<T: Send>(
    server: &PostgresServer,
    (table, column): (&str, &str),
    request: impl Future<Output = T> + Send,
) -> T {
    let mut admin = server.session();
    admin.sql(&format!("BEGIN; ALTER TABLE leasehold.{table} ALTER {column} TYPE bigint USING {column} + 0"));
    std::thread::scope(|scope| {
        let reply = scope.spawn(|| block_on(request));
        eventually("the request waits", || admin.sql("SELECT bool_and(granted) FROM pg_locks") == "f");
        admin.sql("COMMIT");
        reply.join().unwrap()
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn requests_see_the_rows_of_a_table_that_was_rewritten_while_they_waited() {
    let server = PostgresServer::builder().setting("default_transaction_isolation", "serializable").start();
    let pooler = PgBouncer::start(&server);
    let owner = connect(&server.url()).await;
    stop_the_clock(&server);
    let held = hold(&owner, &claim("a")).await;
    queued(&owner, &waiter("a")).await;
    // Its heartbeats would wait for the tables too.
    drop(owner);
    let all = Query::Prefix { prefix: Vec::new(), after: None, limit: 10 };

    for url in [server.url(), pooler.url()] {
        let store = connect(&url).await;
        for table in TABLES {
            for query in [&Query::One(held.name.clone()), &all] {
                let views = during_rewrite(&server, table, store.inspect(query)).unwrap().items;
                let seen = views.first().map(|view| (view.last_token, view.holders().count(), view.waiters));
                assert_eq!(seen, Some((held.token, 1, 1)), "{table:?}, {query:?}, {url}");
            }
            assert_eq!(during_rewrite(&server, table, busy(&store, &claim("a"))).id, Some(held.id));
        }
    }
}
