//! Mutual exclusion with ShedLock, played by the statements that it sends with `usingDbTime()`.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use leasehold::store::{Acquired, Held, Mode, Renewal, Store};
use leasehold::stores::postgres::PostgresStore;
use leasehold::{ErrorKind, clock};
use leasehold_chaos::postgres::PostgresServer;

use super::helpers::{TTL, admitted, bounded, claim, connect, waiter};
use crate::support::store_calls::{busy, hold, queued, release, renew, view};

const NOW: &str = "timezone('utc', CURRENT_TIMESTAMP)";

async fn start() -> (PostgresServer, Arc<PostgresStore>) {
    let server = PostgresServer::builder().setting("timezone", "Asia/Tokyo").start();
    server.sql(
        "CREATE TABLE shedlock (name varchar(64) PRIMARY KEY, lock_until timestamp(3) NOT NULL,
           locked_at timestamp(3) NOT NULL, locked_by varchar(255) NOT NULL)",
    );
    let store = connect(&format!("{}?shedlock=shedlock", server.url())).await;
    (server, store)
}

fn java_lock_statement() -> String {
    let until = format!("{NOW} + cast('600000 milliseconds' as interval)");
    format!(
        "INSERT INTO shedlock(name, lock_until, locked_at, locked_by) VALUES('job', {until}, {NOW}, 'java')
         ON CONFLICT (name) DO UPDATE SET lock_until = {until}, locked_at = {NOW}, locked_by = 'java'
         WHERE shedlock.name = 'job' AND shedlock.lock_until <= {NOW} RETURNING true"
    )
}

fn java_locks(server: &PostgresServer) -> bool {
    server.sql(&java_lock_statement()) == "t"
}

fn java_unlocks(server: &PostgresServer) {
    server.sql(&format!("UPDATE shedlock SET lock_until = {NOW} WHERE name = 'job' AND locked_by = 'java'"));
}

#[tokio::test]
async fn each_side_excludes_the_other() {
    let (server, store) = start().await;
    assert!(java_locks(&server));
    let holder = busy(&store, &claim("job").with_mode(Mode::Shared)).await;
    assert_eq!((holder.id, holder.foreign.as_deref()), (None, Some("ShedLock: java")));
    assert!((8 * TTL..11 * TTL).contains(&holder.remaining.unwrap()));
    let next = waiter("job").with_mode(Mode::Shared);
    queued(&store, &next).await;
    java_unlocks(&server);
    for reader in [admitted(&store, &next).await, hold(&store, &claim("job").with_mode(Mode::Shared)).await] {
        java_unlocks(&server);
        assert!(!java_locks(&server));
        release(&store, &reader).await;
    }
    assert!(java_locks(&server));
}

#[tokio::test]
async fn row_follows_the_lease_even_through_a_client_without_the_option() {
    let (server, store) = start().await;
    let (plain, next) = (connect(&server.url()).await, waiter("job"));
    let covers_lease = "SELECT extract(epoch FROM lock_until) * 1e6 - expires BETWEEN 0 AND 2000 \
                        FROM shedlock, leasehold.holder";
    let first = hold(&plain, &claim("job")).await;
    queued(&store, &next).await;
    release(&plain, &first).await;
    assert_eq!(server.sql(covers_lease), "t", "after a hand-off");
    let held = admitted(&store, &next).await;
    assert_eq!(renew(&plain, &held).await, Renewal::Renewed(TTL));
    assert_eq!(server.sql(covers_lease), "t", "after a renewal");

    server.sql("DELETE FROM shedlock");
    assert!(java_locks(&server));
    assert_eq!(renew(&store, &held).await, Renewal::Lost);
    store.release(&held).await.unwrap();
    assert!(!java_locks(&server), "ShedLock's lock was released");

    server.sql("DROP TABLE shedlock");
    assert_eq!(store.acquire(&claim("job")).await.unwrap_err().kind(), ErrorKind::Rejected);
    hold(&plain, &claim("job")).await;
}

#[tokio::test]
async fn lock_in_use_keeps_its_table() {
    let (server, store) = start().await;
    server.sql("CREATE TABLE other (LIKE shedlock INCLUDING ALL)");
    let other = connect(&format!("{}?shedlock=other", server.url())).await;
    let held = hold(&store, &claim("job")).await;
    let error = other.acquire(&claim("job")).await.unwrap_err();
    assert!(error.to_string().contains("another ShedLock table"), "{error}");
    server.sql(&format!("UPDATE shedlock SET lock_until = {NOW}"));
    assert_eq!(renew(&store, &held).await, Renewal::Renewed(TTL));
    assert!(!java_locks(&server), "the renewal did not extend ShedLock's row");
    release(&store, &held).await;
    hold(&other, &claim("job")).await;
    assert_eq!(server.sql(&format!("SELECT lock_until > {NOW} FROM other")), "t");
}

#[tokio::test]
async fn names_that_shedlock_cannot_store_are_not_mirrored() {
    let (server, store) = start().await;
    for name in [&b"\xff"[..], b"a\0", &[b'x'; 65]] {
        let held = hold(&store, &claim(name)).await;
        busy(&store, &claim(name)).await;
        assert_eq!(view(&store, &held.name).await.holder.unwrap().id, Some(held.id));
        assert_eq!(renew(&store, &held).await, Renewal::Renewed(TTL));
    }
    assert_eq!(server.sql("SELECT count(*) FROM shedlock"), "0");
}

#[tokio::test]
async fn inspecting_a_lock_shows_shedlocks_holder() {
    let (server, store) = start().await;
    let job = claim("job");
    assert!(java_locks(&server));
    let holder = view(&store, &job.name).await.holder.expect("shown as free");
    assert_eq!((holder.id, holder.foreign.as_deref()), (None, Some("ShedLock: java")));
    assert!((8 * TTL..11 * TTL).contains(&holder.remaining.unwrap()));
    server.sql("UPDATE shedlock SET lock_until = locked_at - interval '1 second'");
    assert_eq!(view(&store, &job.name).await.holder, None);
    hold(&store, &job).await;
    assert_eq!(view(&store, &job.name).await.holder.unwrap().id, Some(job.id));
}

#[tokio::test]
async fn column_with_a_time_zone_is_rejected() {
    let (server, store) = start().await;
    server.sql("ALTER TABLE shedlock ALTER lock_until TYPE timestamptz");
    assert!(java_locks(&server));
    for name in ["job", "new"] {
        let error = store.acquire(&claim(name)).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Rejected);
        assert!(error.to_string().contains("timestamp without time zone"), "{error}");
    }
}

#[tokio::test]
async fn every_name_of_a_batch_is_mirrored() {
    let (server, store) = start().await;
    assert!(java_locks(&server));
    let claims = ["a", "job", "z", "a", "job", "z"].map(|name| claim(name).with_mode(Mode::Shared));
    join_all(claims.iter().map(|claim| store.acquire(claim))).await;
    let rows = format!("SELECT name, locked_by FROM shedlock WHERE lock_until > {NOW} ORDER BY name");
    assert_eq!(server.sql(&rows), "a|leasehold:leasehold\njob|java\nz|leasehold:leasehold");
    assert_eq!(server.sql("SELECT count(*) FROM leasehold.holder"), "4");
}

#[tokio::test]
async fn frozen_java_process_affects_only_its_own_lock() {
    let (server, store) = start().await;
    let (job, other) = (hold(&store, &claim("job")).await, hold(&store, &claim("other")).await);
    // Even a failed attempt locks the row.
    let mut java = server.session();
    assert_eq!(java.sql(&format!("BEGIN; {}", java_lock_statement())), "");
    let renewals = store.renew(&[job.clone(), other, Held::unanswered(&claim("job"))]).await;
    let [Err(blocked), Ok(Renewal::Renewed(TTL)), Ok(Renewal::Lost)] = &renewals[..] else {
        panic!("{renewals:?}")
    };
    let revoked = store.revoke(&job, &claim("job")).await.unwrap_err();
    let mut suspect = job.clone();
    suspect.suspect = true;
    for error in [blocked, &revoked, &store.release(&suspect).await.unwrap_err()] {
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    }
    assert_eq!(server.sql("SELECT count(*) FROM leasehold.tombstone WHERE name <> ''"), "1");
    let leaving = waiter("job");
    assert!(queued(&store, &leaving).await.holder().unwrap().foreign.is_some(), "so that it polls");
    store.release(&Held::queued(&leaving, 0)).await.unwrap();
    java.sql("COMMIT");
    release(&store, &job).await;

    // This attempt succeeds, but never commits.
    assert_eq!(java.sql(&format!("BEGIN; {}", java_lock_statement())), "t");
    let next = waiter("job");
    let ticket = queued(&store, &next).await;
    assert_eq!(ticket.holder().unwrap().foreign.as_deref(), Some("ShedLock: an open transaction"));
    java.sql("ROLLBACK");
    admitted(&store, &next).await;
    assert!(!java_locks(&server));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn exactly_one_side_wins_a_race() {
    let (server, store) = start().await;
    let mut java = server.session();
    let (mut javas_wins, mut our_wins) = (0, 0);
    // Java waits longer after each win, and less after each loss, so the two stay close.
    let mut delay = 0_i32;
    let head_start = |steps: i32| Duration::from_micros(500) * steps.try_into().unwrap_or(0);
    while javas_wins < 15 || our_wins < 15 {
        assert!(javas_wins + our_wins < 1_000, "{javas_wins} to {our_wins}");
        let (store, claim) = (store.clone(), claim("job"));
        let ours = tokio::spawn(async move {
            clock::sleep(head_start(-delay)).await;
            let Acquired::Granted(grant) = store.acquire(&claim).await.unwrap() else { return None };
            Some((store, Held::new(&claim, &grant)))
        });
        clock::sleep(head_start(delay)).await;
        let has_java_won = java.sql(&java_lock_statement()) == "t";
        let ours = bounded(ours).await.unwrap();
        assert_ne!(has_java_won, ours.is_some());
        if let Some((store, held)) = ours {
            release(&store, &held).await;
            (our_wins, delay) = (our_wins + 1, delay - 1);
        } else {
            (javas_wins, delay) = (javas_wins + 1, delay + 1);
        }
        java.sql("DELETE FROM shedlock");
    }
}
