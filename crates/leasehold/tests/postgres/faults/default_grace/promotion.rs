//! Holders keep their locks through the promotion of a standby that lacks them.

use futures_util::future::try_join_all;
use leasehold::store::Acquired;
use leasehold::{Guard, Locks, Mode, Mutex};
use leasehold_chaos::eventually;
use leasehold_chaos::postgres::{PgBouncer, PostgresServer};
use leasehold_chaos::proxy::Proxy;
use pollster::block_on;

use super::{Pair, advance_clock, await_hold, claim, refusal};
use crate::faults::helpers::{client, cycle, hold, holders_token, loss, mutex};
use crate::support::faults::{Waiter, connect, lock_soon, unlock};

const PERMIT: Mode = Mode::Permit { count: 1, of: 2 };
const HOLDS: [(&str, Mode); 6] = [
    ("finished", Mode::Exclusive),
    ("x", Mode::Exclusive),
    ("s", Mode::Shared),
    ("s", Mode::Shared),
    ("p", PERMIT),
    ("p", PERMIT),
];

fn holders_survive(mut pair: Pair, url: &str) {
    let (locks, rival) = (client(url), client(url));
    assert!(locks.guarantees().default_grace);
    let (stale, kept) = (hold(&rival, "x"), hold(&locks, "kept"));
    let waiter = Waiter::start(&mutex(&rival, "kept"));
    pair.lag();
    unlock(stale);
    let [finished, guards @ ..] = HOLDS.map(|(name, mode)| lock_soon(&mutex(&locks, name).mode(mode)));
    pair.fail_over();

    refusal(&rival, "x");
    unlock(finished);
    for guard in &guards {
        await_hold(&pair.standby, guard);
    }
    unlock(kept);
    assert_eq!((holders_token(&rival, "kept"), waiter.has_ended()), (None, false));
    advance_clock(&pair.standby, 20);
    unlock(waiter.guard());
    for name in ["x", "s", "p"] {
        assert!(matches!(claim(&rival, name), Ok(Acquired::Busy(_))), "{name}");
    }
    let token = guards[0].fencing_token();
    guards.into_iter().for_each(unlock);
    assert!(cycle(&rival, "x") > token);
}

#[test]
fn holders_of_all_modes_survive_on_the_oldest_schema_of_another_owner() {
    let primary = PostgresServer::start();
    primary.sql(include_str!("../../../frozen/0.1.0/postgres.sql"));
    primary.sql(
        "CREATE ROLE app LOGIN; GRANT USAGE ON SCHEMA leasehold TO app;
         GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA leasehold TO app",
    );
    let pair = Pair::of(primary);
    let url = format!("postgres://app@{},{}/postgres", pair.primary.address(), pair.standby.address());
    holders_survive(pair, &url);
}

#[test]
fn holders_of_all_modes_survive_behind_pgbouncer() {
    let pair = Pair::start();
    let pooler = PgBouncer::through(&pair.primary, pair.front.port());
    holders_survive(pair, &pooler.url());
}

#[test]
fn holder_with_a_long_ttl_notices_a_primary_that_closes_no_connection() {
    let mut pair = Pair::start();
    let locks = connect(&format!("{}?timeout=3s", pair.front.url()));
    pair.lag();
    let guard = hold(&locks, "a");
    pair.front.wait_for(1, |command| command.contains(".renew("));
    pair.front.silence_open_connections();
    pair.promote();
    await_hold(&pair.standby, &guard);
}

#[test]
fn holder_keeps_dialling_while_its_dials_hang_whatever_its_timeout() {
    let mut pair = Pair::start();
    let locks = connect(&format!("{}?timeout=5m", pair.front.url()));
    pair.lag();
    let guard = hold(&locks, "a");
    let accepted = pair.front.accepted();
    pair.front.black_hole(true);
    pair.front.cut_all();
    eventually("further dials join the first", || pair.front.accepted() >= accepted + 5);
    pair.fail_over();
    pair.front.silence_open_connections();
    pair.front.black_hole(false);
    await_hold(&pair.standby, &guard);
}

#[test]
fn holder_survives_a_standby_that_lacks_the_whole_schema() {
    let mut primary = PostgresServer::start();
    let standby = primary.standby();
    primary.sql("CREATE TABLE orders ()");
    standby.catch_up_with(&primary);
    standby.set("primary_conninfo", "");
    eventually("the standby has left", || primary.sql("SELECT count(*) FROM pg_stat_replication") == "0");
    let locks = client(&format!("postgres://tester@{},{}/postgres", primary.address(), standby.address()));
    let guard = hold(&locks, "a");
    primary.kill9();
    standby.promote();
    eventually("the schema is back", || standby.sql("SELECT to_regclass('leasehold.holder') IS NULL") == "f");
    await_hold(&standby, &guard);
}

#[test]
fn guard_restores_shedlocks_row_unless_java_has_taken_it() {
    let primary = PostgresServer::start();
    primary.sql(
        "CREATE TABLE shedlock (name text PRIMARY KEY, lock_until timestamp, locked_at timestamp, locked_by text)",
    );
    let mut pair = Pair::of(primary);
    let locks = connect(&format!("{}?timeout=20s&shedlock=shedlock", pair.front.url()));
    pair.lag();
    let [kept, taken] = ["kept", "taken"].map(|name| hold(&locks, name));
    pair.front.refuse(true);
    pair.fail_over();
    pair.standby.sql("INSERT INTO shedlock VALUES ('taken', '2999-01-01', '2000-01-01', 'java')");
    pair.front.refuse(false);
    await_hold(&pair.standby, &kept);
    loss(&taken);
    let rows = pair.standby.sql("SELECT name, locked_by FROM shedlock ORDER BY 1");
    assert_eq!(rows, "kept|leasehold:leasehold\ntaken|java");
}

fn hold_many(locks: &Locks, count: usize) -> Vec<Guard> {
    let mutexes: Vec<_> = (0..count).map(|number| mutex(locks, &number.to_string())).collect();
    block_on(try_join_all(mutexes.iter().map(Mutex::lock))).unwrap()
}

fn await_holds(server: &PostgresServer, count: usize) {
    eventually("all locks are reclaimed", || {
        server.sql("SELECT count(*) FROM leasehold.holder") == count.to_string()
    });
}

#[test]
fn reclaims_share_statements() {
    let mut pair = Pair::start();
    let locks = client(&pair.front.url());
    pair.lag();
    let guards = hold_many(&locks, 600);
    pair.fail_over();
    await_holds(&pair.standby, guards.len());
    let statements = pair.front.count(|command| command.contains("$default_reclaim$"));
    assert!((3..60).contains(&statements), "{statements}");
}

#[test]
#[ignore = "fails on a busy machine: scripts/test grace"]
fn ten_thousand_locks_are_back_within_the_period() {
    let primary = PostgresServer::start();
    let front = Proxy::start_postgres(primary.port());
    let mut pair = Pair { standby: primary.standby(), front, primary };
    let locks =
        client(&format!("postgres://tester@{},{}/postgres", pair.primary.address(), pair.standby.address()));
    pair.lag();
    let guards = hold_many(&locks, 10_000);
    pair.fail_over();
    await_holds(&pair.standby, guards.len());
    let margin = "SELECT (SELECT expires - (1::bigint << 62) FROM leasehold.tombstone WHERE name = '') \
                  - (max(expires) - 600000000) FROM leasehold.holder";
    println!("the last reclaim had {} microseconds to spare", pair.standby.sql(margin));
}
