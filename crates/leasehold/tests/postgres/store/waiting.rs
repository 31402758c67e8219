//! Hand-offs and heartbeats.

use std::sync::Mutex;
use std::time::Duration;

use futures_util::future::{join, join_all};
use leasehold::clock;
use leasehold::store::{HAND_OFF_TTL, Held, Mode, Store, Woken};
use leasehold_chaos::eventually;
use leasehold_chaos::postgres::{PgBouncer, PostgresServer};
use leasehold_chaos::proxy::{Proxy, PushFault};

use super::helpers::{admitted, bounded, claim, connect, waiter};
use crate::support::store_calls::{hold, queued, release, view};

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn hand_off_is_announced_before_the_release_returns_and_counts_from_the_request() {
    let server = PostgresServer::start();
    let proxy = Proxy::start_postgres(server.port());
    let (releaser, store) = (connect(&proxy.url()).await, connect(&proxy.url()).await);
    let (held, asked) = (hold(&releaser, &claim("a")).await, clock::now());
    let ticket = queued(&store, &waiter("a")).await;
    let answered = clock::now();
    proxy.forget();
    let releasing = async {
        release(&releaser, &held).await;
        assert_eq!(proxy.count(|command| command.contains("pg_notify")), 1);
    };
    let (woken, ()) = bounded(join(store.wait_for_grant(&ticket), releasing)).await;
    let Woken::Granted { grant, sent } = woken else { panic!("{woken:?}") };
    assert_eq!(grant.ttl, HAND_OFF_TTL, "the grant was not pushed");
    assert!((asked..answered).contains(&sent.boot));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn late_message_about_an_earlier_grant_is_not_a_grant() {
    let server = PostgresServer::start();
    let store = connect(&server.url()).await;
    let (_held, next) = (hold(&store, &claim("a")).await, waiter("a"));
    queued(&store, &next).await;
    let late = server.sql(&format!(
        "SELECT format('NOTIFY %I, %L', split_part(channel, ' ', 1), '{} 1 30000000 ' || attempt) FROM leasehold.waiter",
        next.id
    ));
    let ticket = queued(&store, &next).await;
    server.sql(&late);
    let woken = bounded(store.wait_for_grant(&ticket)).await;
    assert!(matches!(woken, Woken::Look), "{woken:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn heartbeat_reports_a_grant_a_move_and_a_removal() {
    let server = PostgresServer::start();
    let proxy = Proxy::start_postgres(server.port());
    let (releaser, store) = (connect(&server.url()).await, connect(&proxy.url()).await);
    let (held, mut admin) = (hold(&releaser, &claim("a")).await, server.session());
    let claims = [(); 3].map(|()| waiter("a"));
    let tickets = join_all(claims.iter().map(|claim| queued(&store, claim))).await;
    let lost = proxy.inject_push(PushFault::Drop, |_| true);
    admin.sql("DELETE FROM leasehold.waiter WHERE place = (SELECT max(place) FROM leasehold.waiter)");
    release(&releaser, &held).await;
    let woken = bounded(join_all(tickets.iter().map(|ticket| store.wait_for_grant(ticket)))).await;
    let [Woken::Granted { .. }, Woken::Waiting(moved), Woken::Look] = &woken[..] else { panic!("{woken:?}") };
    assert_eq!(moved.ahead(), Some(0));
    assert!(lost.happened());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn abandoned_waiter_is_skipped() {
    let server = PostgresServer::start();
    let store = connect(&server.url()).await;
    let (held, mut abandoned) = (hold(&store, &claim("a")).await, waiter("a"));
    abandoned.ttl = Duration::from_millis(600);
    queued(&store, &abandoned).await;
    let is_dead = "SELECT alive_until < leasehold.clock() FROM leasehold.waiter";
    let mut admin = server.session();
    eventually("its heartbeats stop", || admin.sql(is_dead) == "t");
    // A heartbeat that was delayed on this connection would revive it.
    view(&store, &held.name).await;
    eventually("it stays dead", || admin.sql(is_dead) == "t");
    release(&store, &held).await;
    assert_eq!(view(&store, &held.name).await.last_token, held.token);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn reconnect_revalidates_holders_and_restores_push() {
    let server = PostgresServer::start();
    let proxy = Proxy::start_postgres(server.port());
    let (releaser, store) = (connect(&server.url()).await, connect(&proxy.url()).await);
    let (held, next) = (hold(&releaser, &claim("a")).await, waiter("a"));
    queued(&store, &next).await;
    proxy.forget();
    proxy.cut_all();
    bounded(store.revalidation_needed()).await;
    let waiting = tokio::spawn(async move { (admitted(&store, &next).await, store) });
    eventually("the test notification arrives", || proxy.messages().len() == 1);
    release(&releaser, &held).await;
    let (next, _store) = waiting.await.unwrap();
    assert!(next.token > held.token);
    eventually("the hand-off is pushed", || proxy.messages().len() == 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn thousand_waiters_share_one_heartbeat_and_are_served_in_order() {
    let server = PostgresServer::start();
    let proxy = Proxy::start_postgres(server.port());
    let store = connect(&proxy.url()).await;
    let held = hold(&store, &claim("a")).await;
    let served = Mutex::<Vec<(Option<u64>, Held)>>::default();
    let waiters = join_all((0..1000).map(|_| async {
        let claim = waiter("a");
        let ahead = queued(&store, &claim).await.ahead();
        let held = admitted(&store, &claim).await;
        served.lock().unwrap().push((ahead, held.clone()));
        release(&store, &held).await;
    }));
    let holder = async {
        while view(&store, &held.name).await.waiters < 1000 {
            clock::sleep(Duration::from_millis(200)).await;
        }
        proxy.forget();
        let start = clock::now();
        clock::sleep(Duration::from_secs(4)).await;
        let calls = proxy.count(|command| command.contains("SELECT")) as u64;
        assert!(calls <= clock::now().since(start).as_secs() / 3 + 1, "{calls} statements");
        assert_eq!(proxy.open_connections(), 1);
        release(&store, &held).await;
    };
    join(waiters, bounded(holder)).await;
    let served = served.into_inner().unwrap();
    assert!(served.iter().map(|(ahead, _)| *ahead).eq((0..1000).map(Some)));
    assert!(served.is_sorted_by(|(_, one), (_, other)| one.token < other.token));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn waiters_that_poll_behind_pgbouncer_keep_their_order() {
    let server = PostgresServer::start();
    let pooler = PgBouncer::start(&server);
    let (releaser, store) = (connect(&pooler.url()).await, connect(&pooler.url()).await);
    assert!(!store.guarantees().fifo);
    let first = hold(&releaser, &claim("a")).await;
    let claims =
        [Mode::Shared, Mode::Shared, Mode::Exclusive, Mode::Shared].map(|mode| waiter("a").with_mode(mode));
    for claim in &claims {
        queued(&store, claim).await;
    }
    release(&releaser, &first).await;
    assert_eq!(view(&store, &first.name).await.holders().count(), 2, "consecutive readers enter together");
    let tokens = join_all(claims.iter().map(async |claim| {
        let held = admitted(&store, claim).await;
        release(&store, &held).await;
        held.token
    }));
    assert!(tokens.await.is_sorted_by(|earlier, later| earlier < later));
}
