//! A standby that is promoted while locks are held, and a pooler that loses its server.

use leasehold::{Loss, Mode, NoneIfBusy};
use leasehold_chaos::eventually;
use leasehold_chaos::postgres::{PgBouncer, PostgresServer};
use pollster::block_on;

use super::helpers::{TTL, client, cycle, hand_off, hold, holders_token, impatient_client, loss, mutex};
use crate::support::faults::{Waiter, connect, lock, unlock};

/// A primary, its standby, and a URL with both.
fn pair() -> (PostgresServer, PostgresServer, String) {
    let primary = PostgresServer::start();
    let standby = primary.standby();
    let url = format!("postgres://tester@127.0.0.1:{},127.0.0.1:{}/postgres", primary.port(), standby.port());
    (primary, standby, url)
}

fn make_synchronous(primary: &PostgresServer) {
    primary.set("synchronous_standby_names", "*");
    eventually("the standby is synchronous", || {
        primary.sql("SELECT sync_state FROM pg_stat_replication") == "sync"
    });
    // Commits start to wait once the checkpointer has loaded the setting.
    primary.sql("CHECKPOINT");
}

#[test]
fn holder_and_waiter_survive_the_promotion_of_a_synchronous_standby() {
    let (mut primary, standby, url) = pair();
    make_synchronous(&primary);
    let (locks, others) = (client(&url), client(&url));
    assert!(!locks.guarantees().lost_at_failover);
    let (guard, waiter) = (hold(&locks, "a"), Waiter::start(&mutex(&others, "a")));
    primary.kill9();
    standby.promote();
    unlock(hand_off(guard, waiter));
}

#[test]
fn permits_and_their_waiter_survive_the_promotion_of_a_synchronous_standby() {
    let (mut primary, standby, url) = pair();
    make_synchronous(&primary);
    let (locks, others) = (client(&url), client(&url));
    let permit = |locks| mutex(locks, "a").mode(Mode::Permit { count: 1, of: 2 });
    let (leaves, stays) = (lock(&permit(&locks)), lock(&permit(&locks)));
    let waiter = Waiter::start(&permit(&others));
    primary.kill9();
    standby.promote();
    let next = hand_off(leaves, waiter);
    let view = block_on(client(&standby.url()).show("a")).unwrap();
    let tokens: Vec<_> = view.holders().filter_map(|holder| holder.token).collect();
    assert_eq!(tokens, [stays.fencing_token(), next.fencing_token()]);
}

#[test]
fn grant_that_the_promoted_standby_missed_is_reported_lost_with_grace_off() {
    let (mut primary, mut standby, url) = pair();
    let client = |url| connect(&format!("{url}?timeout=20s&grace=off"));
    let locks = client(&url);
    assert!(locks.guarantees().lost_at_failover);
    cycle(&locks, "a");
    standby.catch_up_with(&primary);
    standby.stop();
    let guard = hold(&locks, "a");
    primary.kill9();
    standby.restart();
    standby.promote();
    assert!(cycle(&client(&url), "a") > guard.fencing_token());
    assert_eq!(loss(&guard), Loss::Removed);
}

#[test]
fn clients_leave_a_demoted_server_that_keeps_their_connections_open() {
    let (primary, standby, url) = pair();
    let (locks, others) = (client(&url), client(&url));
    let (guard, waiter) = (hold(&locks, "a"), Waiter::start(&mutex(&others, "a")));
    standby.catch_up_with(&primary);
    primary.set("default_transaction_read_only", "on");
    standby.promote();
    let next = hand_off(guard, waiter);
    assert!(primary.printed().contains("in a read-only transaction"), "no request got error 25006");
    assert_eq!(holders_token(&client(&standby.url()), "a"), Some(next.fencing_token()));
}

#[test]
fn nothing_is_granted_while_the_synchronous_standby_is_frozen() {
    let (primary, standby, _) = pair();
    make_synchronous(&primary);
    let locks = impatient_client(&primary.url());
    standby.pause();
    let error = block_on(locks.mutex("a").ttl(TTL).try_lock()).none_if_busy().unwrap_err();
    assert!(error.is_transient(), "{error}");
    standby.resume();
    cycle(&client(&primary.url()), "a");
}

#[test]
fn waiters_behind_pgbouncer_poll_and_survive_a_server_restart() {
    let mut server = PostgresServer::start();
    let pooler = PgBouncer::start(&server);
    let (pooled, direct) = (client(&pooler.url()), client(&server.url()));
    assert!(direct.guarantees().fifo && !pooled.guarantees().fifo);
    let guard = hand_off(hold(&pooled, "a"), Waiter::start(&mutex(&direct, "a")));
    let (kept, waiter) = (hold(&pooled, "b"), Waiter::start(&mutex(&pooled, "a")));
    server.restart();
    unlock(hand_off(guard, waiter));
    unlock(hand_off(kept, Waiter::start(&mutex(&direct, "b"))));
}
