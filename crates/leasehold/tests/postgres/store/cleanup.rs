//! Removal of unused rows.

use futures_util::future::join_all;
use leasehold::store::{Held, Renewal, Store};
use leasehold::{ErrorKind, FencingToken};
use leasehold_chaos::postgres::PostgresServer;

use super::helpers::{TTL, claim, connect, waiter};
use crate::support::store_calls::{hold, queued, release, renew};

const HOUR: i64 = 3_600_000_000;
const COUNTS: &str = "SET search_path = leasehold; SELECT (SELECT count(*) FROM lock), \
    (SELECT count(*) FROM holder), (SELECT count(*) FROM waiter), (SELECT count(*) FROM tombstone WHERE name <> '')";

fn clean_up(server: &PostgresServer) {
    // The first step may start in the middle.
    server.sql("SET search_path = leasehold; SELECT clean_up(1000); SELECT clean_up(1000)");
}

#[tokio::test]
async fn requests_remove_what_names_used_once_left_behind() {
    let server = PostgresServer::builder().own_clock().start();
    let store = connect(&server.url()).await;
    let mut lasting = claim("lasting");
    lasting.ttl = 1000 * TTL;
    let lasting = hold(&store, &lasting).await;
    let gone = connect(&server.url()).await;
    let leave_behind = async |number: u32| {
        let name = number.to_string();
        hold(&gone, &claim(&name)).await;
        queued(&gone, &waiter(&name)).await;
        gone.release(&Held::unanswered(&claim(&name))).await.unwrap();
    };
    join_all((0..200).map(leave_behind)).await;
    drop(gone);
    assert_eq!(server.sql(COUNTS), "201|201|200|200");
    server.set_clock_offset(2 * HOUR);
    // A full batch always includes a step. The acquires of one claim would take turns, and form no batch.
    let busy: Vec<_> = (0..5 * 64).map(|_| claim("lasting")).collect();
    join_all(busy.iter().map(|claim| store.acquire(claim))).await;
    assert_eq!(server.sql(COUNTS), "1|1|0|0");
    assert!(matches!(renew(&store, &lasting).await, Renewal::Renewed(_)));
}

#[tokio::test]
async fn tokens_grow_after_cleanup_even_if_the_clock_goes_back() {
    let server = PostgresServer::builder().own_clock().start();
    let store = connect(&server.url()).await;
    let (first, withdrawn) = (hold(&store, &claim("a").with_tokens(10)).await, claim("a"));
    store.release(&Held::unanswered(&withdrawn)).await.unwrap();
    server.set_clock_offset(HOUR / 2);
    clean_up(&server);
    server.set_clock_offset(-HOUR / 2);
    let mut last = FencingToken::new(first.token.unwrap().get() + 9);
    for _ in 0..2 {
        assert_eq!(server.sql(COUNTS), "0|0|0|1");
        assert_eq!(store.acquire(&withdrawn).await.unwrap_err().kind(), ErrorKind::Rejected);
        let held = hold(&store, &claim("a").with_ballot(last)).await;
        assert!(held.token > Some(last), "{held:?} after {last}");
        last = held.token.unwrap();
        release(&store, &held).await;
        clean_up(&server);
    }
}

#[tokio::test]
async fn cycles_reuse_their_space_without_a_vacuum() {
    let server = PostgresServer::builder().setting("autovacuum", "off").start();
    let store = connect(&server.url()).await;
    for _ in 0..1000 {
        release(&store, &hold(&store, &claim("a")).await).await;
    }
    let bytes =
        server.sql("SELECT pg_relation_size('leasehold.holder') + pg_relation_size('leasehold.lock')");
    assert!(bytes.parse::<u32>().unwrap() <= 64 << 10, "{bytes}");
}

#[tokio::test]
async fn dead_waiters_do_not_pile_up_under_a_lock_that_stays_held() {
    let server = PostgresServer::start();
    let store = connect(&server.url()).await;
    let _held = hold(&store, &claim("a")).await;
    queued(&store, &waiter("a")).await;
    // Of these, only the first died recently.
    server.sql(
        "INSERT INTO leasehold.waiter (name, claim, mode, ttl, tokens, since, alive_until, channel, attempt, record)
         SELECT 'a', int4send(n), 'x', 1, 1, 0, leasehold.clock() - n * 1e8, '', 0, ''
           FROM generate_series(0, 50) n",
    );
    assert_eq!(queued(&store, &waiter("a")).await.ahead(), Some(2));
    assert_eq!(server.sql(COUNTS), "1|1|3|0");
}
