//! Claims that a full queue turns away without locking a row, and those that it must not.

use leasehold::ErrorKind;
use leasehold::store::{Claim, Held, Mode, Store};
use leasehold_chaos::postgres::PostgresServer;

use super::helpers::{claim, connect, stop_the_clock, waiter};
use crate::support::store_calls::{hold, queued};

fn limited(name: &str, limit: u32) -> Claim {
    let mut claim = waiter(name);
    claim.queue_limit = Some(limit);
    claim
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn refusal_does_not_wait_for_the_row_in_any_mode() {
    let server = PostgresServer::start();
    let (store, late) = (connect(&server.url()).await, connect(&server.url()).await);
    stop_the_clock(&server);
    let (mut admin, permits) = (server.session(), Mode::Permit { count: 2, of: 3 });
    for (name, mode) in [("mutex", Mode::Exclusive), ("readers", Mode::Shared), ("permits", permits)] {
        hold(&store, &claim(name).with_mode(mode)).await;
        queued(&store, &waiter(name).with_mode(if mode == permits { mode } else { Mode::Exclusive })).await;
        admin.sql("BEGIN; SELECT FROM leasehold.lock ORDER BY name FOR UPDATE");
        let error = late.acquire(&limited(name, 1).with_mode(mode)).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::QueueFull, "{name}: {error}");
        admin.sql("COMMIT");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn resent_and_withdrawn_claims_get_their_own_replies() {
    let server = PostgresServer::start();
    let (store, other) = (connect(&server.url()).await, connect(&server.url()).await);
    stop_the_clock(&server);
    let [holder, next, withdrawn] = [(); 3].map(|()| limited("a", 1));
    let held = hold(&store, &holder).await;
    queued(&store, &next).await;
    other.release(&Held::unanswered(&withdrawn)).await.unwrap();
    assert_eq!(hold(&store, &holder).await.token, held.token);
    assert_eq!(queued(&store, &next).await.ahead(), Some(0));
    assert_eq!(store.acquire(&withdrawn).await.unwrap_err().kind(), ErrorKind::Rejected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn claim_is_not_refused_if_the_queue_can_move() {
    let server = PostgresServer::start();
    let store = connect(&server.url()).await;
    stop_the_clock(&server);
    hold(&store, &claim("a")).await;
    queued(&store, &waiter("a")).await;
    server.sql("UPDATE leasehold.holder SET expires = 0");
    queued(&store, &limited("a", 1)).await;

    hold(&store, &claim("b").with_mode(Mode::Shared)).await;
    hold(&store, &limited("b", 0).with_mode(Mode::Shared)).await;
    queued(&store, &waiter("b")).await;
    queued(&store, &waiter("b").with_mode(Mode::Shared)).await;
    server.sql("DELETE FROM leasehold.waiter WHERE name = 'b' AND mode = 'x'");
    queued(&store, &limited("b", 1)).await;
}

#[tokio::test]
async fn claim_sees_the_earlier_requests_of_its_batch() {
    let server = PostgresServer::start();
    connect(&server.url()).await;
    let outcomes = server.sql(
        "SELECT string_agg(outcome, ', ' ORDER BY item) FROM leasehold.submit((SELECT json_agg(r) FROM (
           SELECT *, 'a' AS name, 'x' AS mode, 9000000 AS ttl, 1 AS tokens, '' AS record, 'none' AS channel,
                  0 AS attempt, 9000000 AS alive_for, 1 AS queue_limit
             FROM unnest('{acquire,acquire,acquire,release,acquire}'::text[], '{1,2,3,1,4}'::text[])
               WITH ORDINALITY given (verb, claim, item)) r), NULL)",
    );
    assert_eq!(outcomes, "granted, queued, queue full, released, queued");
}
