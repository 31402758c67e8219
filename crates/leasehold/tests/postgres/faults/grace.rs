//! The option `grace`. Its length is ten minutes, so a grace ends only when a test says so.

use std::time::Duration;

use leasehold::admin::{Finding, Record, Severity};
use leasehold::stores::grace::{Period, Verdict, reclaim};
use leasehold::stores::postgres::{PostgresConfig, schema_sql};
use leasehold::{Connector, Error, ErrorKind, Locks, Mode, NoneIfBusy};
use leasehold_chaos::eventually;
use leasehold_chaos::postgres::{PgBouncer, PostgresServer, Session};
use pollster::block_on;

use super::helpers::{TTL, add_app_role, client, cycle, hold, holders_token, mutex, renew};
use crate::diagnose::expect;
use crate::support::faults::{Waiter, connect, lock_soon, unlock};

const MODES: [(&str, Mode); 3] =
    [("x", Mode::Exclusive), ("s", Mode::Shared), ("p1-2", Mode::Permit { count: 1, of: 2 })];
const END_GRACE: &str =
    "UPDATE leasehold.grace SET ends = 0, incarnation = leasehold.incarnation(txid_current()::text)";

fn with_grace(url: &str) -> String {
    format!("{url}?timeout=20s&grace=10m")
}

fn deferred(url: &str) -> Locks {
    block_on(Connector::new(url).defer_setup().connect()).unwrap()
}

fn connect_error(url: &str) -> Error {
    block_on(leasehold::connect(url)).unwrap_err()
}

#[track_caller]
fn assert_in_grace(locks: &Locks, name: &str) {
    eventually("the server reports its grace", || {
        block_on(locks.mutex(name).try_lock()).none_if_busy().unwrap_err().grace_left().is_some()
    });
}

/// A session in a new schema, whose time is the setting `test.now`.
fn session_with_clock(server: &PostgresServer) -> Session {
    let config = PostgresConfig::from_url(&server.url()).unwrap().with_grace(TTL).unwrap();
    let mut session = server.session();
    session.sql(&schema_sql(&config));
    session.sql(
        "SET search_path = leasehold; SET test.now = 1000;
         CREATE OR REPLACE FUNCTION clock() RETURNS bigint LANGUAGE sql
           AS $$ SELECT current_setting('test.now')::bigint $$",
    );
    session
}

/// Sends a request for the lock `a`, with the victim `one`.
fn submit(session: &mut Session, verb: &str, claim: &str, mode: &str, token: u64, ttl: u64) -> String {
    session.sql(&format!(
        r#"SELECT outcome FROM submit_with_grace('[{{"item":0,"verb":"{verb}","name":"a","claim":"{claim}",
             "mode":"{mode}","victim":"one","victim_token":{token},"tokens":2,"ttl":{ttl},"record":""}}]', NULL, 99)"#
    ))
}

#[test]
fn holders_of_all_modes_survive_the_promotion_of_a_stale_standby() {
    holders_survive(|standby| {
        standby.restart();
        standby.promote();
        assert_eq!(standby.sql("SELECT left(leasehold.incarnation(''), 8)"), "00000002");
    });
}

#[test]
fn holders_of_all_modes_survive_the_start_of_an_old_copy_with_the_same_timeline() {
    holders_survive(|standby| {
        std::fs::remove_file(standby.folder().join("data/standby.signal")).unwrap();
        standby.restart();
    });
}

/// `take_over` makes a primary of a standby that has stopped, and lacks the latest grants.
fn holders_survive(take_over: fn(&mut PostgresServer)) {
    let mut primary = PostgresServer::start();
    add_app_role(&primary);
    let mut standby = primary.standby();
    let url = format!("postgres://app@127.0.0.1:{},127.0.0.1:{}/postgres", primary.port(), standby.port());
    let (locks, rival) = (connect(&with_grace(&url)), connect(&with_grace(&url)));
    primary.sql(END_GRACE);
    let (stale, kept) = (MODES.map(|(name, _)| hold(&rival, name)), hold(&locks, "kept"));
    let waiter = Waiter::start(&mutex(&rival, "kept"));
    standby.catch_up_with(&primary);
    standby.stop();
    stale.into_iter().for_each(unlock);
    let guards = MODES.map(|(name, mode)| (name, lock_soon(&mutex(&locks, name).mode(mode))));
    primary.kill9();
    take_over(&mut standby);

    assert_in_grace(&rival, "free");
    for (name, guard) in &guards {
        assert_in_grace(&rival, name);
        renew(guard);
        assert_eq!(holders_token(&rival, name), Some(guard.fencing_token()));
    }
    unlock(kept);
    assert_eq!((holders_token(&rival, "kept"), waiter.has_ended()), (None, false));
    standby.sql(END_GRACE);
    unlock(waiter.guard());
    for (name, guard) in guards {
        assert!(block_on(rival.mutex(name).try_lock()).none_if_busy().unwrap().is_none());
        let token = guard.fencing_token();
        unlock(guard);
        assert!(cycle(&rival, name) > token);
    }
}

#[test]
fn guards_survive_a_dropped_schema_and_restore_shedlocks_row() {
    let server = PostgresServer::start();
    server.sql(
        "CREATE TABLE shedlock (name text PRIMARY KEY, lock_until timestamp, locked_at timestamp, locked_by text)",
    );
    let pooler = PgBouncer::start(&server);
    let locks = connect(&format!("{}&shedlock=shedlock", with_grace(&pooler.url())));
    server.sql(END_GRACE);
    let [finished, kept, taken] = ["finished", "kept", "taken"].map(|name| hold(&locks, name));
    server.sql(
        "DROP SCHEMA leasehold CASCADE; DELETE FROM shedlock WHERE name <> 'taken';
         UPDATE shedlock SET locked_by = 'java'",
    );
    unlock(finished);
    renew(&kept);
    assert!(block_on(taken.extend(TTL)).is_err());
    let held = "SELECT name, locked_by FROM shedlock WHERE lock_until > timezone('utc', now()) ORDER BY 1";
    assert_eq!(server.sql(held), "kept|leasehold:leasehold\ntaken|java");
}

#[test]
fn copied_record_starts_a_grace_and_a_vacuum_does_not() {
    let server = PostgresServer::start();
    let locks = connect(&with_grace(&server.url()));
    server.sql(END_GRACE);
    cycle(&locks, "a");
    let record = server.sql("TABLE leasehold.grace");
    server.sql("VACUUM FULL FREEZE leasehold.grace, leasehold.holder");
    cycle(&locks, "b");
    assert_eq!(server.sql("TABLE leasehold.grace"), record);
    server
        .sql("WITH dump AS (DELETE FROM leasehold.grace RETURNING *) INSERT INTO leasehold.grace TABLE dump");
    assert_in_grace(&locks, "c");
}

#[test]
fn period_follows_the_pure_rules() {
    let server = PostgresServer::start();
    let (mut session, micros) = (session_with_clock(&server), Duration::from_micros);
    session.sql(
        "CREATE OR REPLACE FUNCTION incarnation(writer text) RETURNS text LANGUAGE sql
           AS $$ SELECT current_setting('test.incarnation') $$",
    );
    let (mut random, mut stored) = (fastrand::Rng::with_seed(1), None::<Period<(u8, u64)>>);
    let (mut history, mut start) = (0, 0);
    for _ in 0..300 {
        if random.u8(..6) == 0 {
            stored = None;
            session.sql("DELETE FROM grace");
        }
        if random.u8(..3) == 0 {
            (history, start) = (random.u8(..2), random.u64(1..9));
        }
        session.sql(&format!("SET test.incarnation = '{history}/{start}'"));
        let (now, length) = (random.u64(1..9), random.u64(2..5));
        let period = Period::at(stored, (history, start), micros(length), micros(now));
        let expected = stored.insert(period).left(micros(now)).as_micros().to_string();
        assert_eq!(session.sql(&format!("SET test.now = {now}; SELECT grace_left({length})")), expected);
    }
}

#[test]
fn reclaim_follows_the_pure_rules() {
    let server = PostgresServer::start();
    let session = &mut session_with_clock(&server);
    let state = "SELECT string_agg(token::text, ' ' ORDER BY claim), max(last_token) FROM holder, lock";
    for (held, own) in MODES.into_iter().flat_map(|held| MODES.map(|own| (held, own))) {
        for token in [9, 10, 12] {
            session.sql("DELETE FROM holder; DELETE FROM lock");
            submit(session, "reclaim", "one", held.0, 10, 50);
            let (outcome, holders) = match reclaim(own.1, token + 1, 11, Some(held.1)) {
                Verdict::Refuse => ("not held", "10".to_owned()),
                Verdict::Join => ("reclaimed", format!("10 {token}")),
                Verdict::Replace => ("reclaimed", token.to_string()),
            };
            for (ttl, expected) in [(0, "10|11".into()), (50, format!("{holders}|{}", token.max(10) + 1))] {
                assert_eq!(submit(session, "reclaim", "two", own.0, token, ttl), outcome);
                assert_eq!(session.sql(state), expected, "{own:?} after {held:?}");
            }
        }
    }
}

#[test]
fn reclaim_needs_a_grace_shortens_no_lease_and_undoes_no_revocation() {
    let server = PostgresServer::start();
    let session = &mut session_with_clock(&server);
    for ttl in [50, 20] {
        assert_eq!(submit(session, "reclaim", "one", "s", 10, ttl), "reclaimed");
        assert_eq!(session.sql("SELECT expires FROM holder"), "1050");
    }
    assert_eq!(submit(session, "acquire", "one", "s", 10, 50), "in grace");
    assert_eq!(submit(session, "revoke", "two", "s", 10, 50), "in grace");
    session.sql(END_GRACE);
    assert_eq!(submit(session, "reclaim", "three", "s", 12, 50), "not held");
    assert_eq!(submit(session, "revoke", "two", "s", 10, 50), "granted");
    session.sql("DELETE FROM grace");
    assert_eq!(submit(session, "reclaim", "one", "s", 10, 50), "not held");
    assert_eq!(submit(session, "reclaim", "one", "s", 10, 0), "reclaimed");
}

#[test]
fn unusable_grace_fails_before_any_lock_and_doctor_says_why() {
    let server = PostgresServer::start();
    let url = with_grace(&add_app_role(&server));
    let locks = connect(&url);
    expect(&locks, "grace", Severity::Note);
    server.sql(END_GRACE);
    expect(&locks, "grace", Severity::Good);
    let error = block_on(locks.mutex("a").ttl(2 * TTL).try_lock()).none_if_busy().unwrap_err();
    assert!(error.to_string().contains("longer than the store's grace"), "{error}");

    let other = url.replace("10m", "5m");
    unlock(lock_soon(&connect(&other).mutex("a").ttl(2 * TTL).beyond_grace(true)));
    assert!(expect(&deferred(&other), "length of the grace", Severity::Warning).found.contains("grace=600s"));

    server.sql("REVOKE EXECUTE ON FUNCTION pg_walfile_name FROM PUBLIC");
    assert_eq!(connect_error(&url).kind(), ErrorKind::Unsupported);
    assert!(expect(&deferred(&url), "grace", Severity::Failure).found.contains("timeline"));
    assert_eq!(holders_token(&deferred(&url), "a"), None);
}

/// The schema of a client without the option is that of version 0.1.1.
#[test]
fn only_the_option_extends_a_schema_and_its_users_need_no_new_grant() {
    let server = PostgresServer::start();
    let plain_url = add_app_role(&server);
    server.sql("ALTER DEFAULT PRIVILEGES REVOKE EXECUTE ON FUNCTIONS FROM PUBLIC");
    server.sql(&schema_sql(&PostgresConfig::from_url(&plain_url).unwrap()));
    let (plain, url) = (client(&plain_url), with_grace(&plain_url));
    let guard = hold(&plain, "a");
    assert!(expect(&plain, "grace", Severity::Good).meaning.contains("Before that, let the schema's owner"));
    expect(&deferred(&url), "grace", Severity::Failure);
    expect(&deferred(&with_grace(&server.url())), Finding::SCHEMA_ABSENT, Severity::Note);
    let error = connect_error(&url);
    assert!(error.to_string().contains("not set up for grace"), "{error}");

    connect(&with_grace(&server.url()));
    server.sql(END_GRACE);
    let locks = connect(&url);
    let own = hold(&locks, "b");
    expect(&plain, "grace", Severity::Warning);
    assert!(expect(&locks, "clients without grace", Severity::Warning).found.starts_with("1 of"));
    unlock(own);
    server
        .sql("REVOKE ALL ON leasehold.grace FROM app; REVOKE ALL ON FUNCTION leasehold.grace_left FROM app");
    expect(&plain, "rights", Severity::Good);
    unlock(guard);
    server.sql(connect_error(&url).advice().unwrap().split_once("this: ").unwrap().1);
    cycle(&locks, "a");
}

#[test]
fn release_with_another_length_hands_off_unless_a_grace_is_in_progress() {
    let server = PostgresServer::start();
    let session = &mut session_with_clock(&server);
    session.sql("SELECT grace_left(50)");
    for holders in ["0", "1"] {
        session.sql("INSERT INTO waiter VALUES ('a', DEFAULT, 'two', 'x', 9, 1, 0, 2000, '', 0, '')");
        submit(session, "release", "one", "x", 0, 0);
        assert_eq!(session.sql("SELECT count(*) FROM holder"), holders);
        session.sql(END_GRACE);
    }
}

#[test]
fn notes_are_exempt_from_a_grace_and_its_limit() {
    let server = PostgresServer::start();
    let locks = connect(&with_grace(&server.url()));
    for _ in 0..2 {
        block_on(locks.write_note("a", "done", &Record::default(), 10 * TTL)).unwrap();
    }
    assert_eq!(server.sql("SELECT expires - since > length FROM leasehold.holder, leasehold.grace"), "t");
    assert_in_grace(&locks, "a");
}

#[test]
fn looking_starts_no_grace_but_waiting_for_its_end_does() {
    let server = PostgresServer::start();
    let url = with_grace(&server.url());
    server.sql(&schema_sql(&PostgresConfig::from_url(&url).unwrap()));
    let (locks, records) = (deferred(&url), || server.sql("SELECT count(*) FROM leasehold.grace"));
    let view = block_on(locks.show("a")).unwrap();
    block_on(leasehold::admin::diagnose(&url));
    assert_eq!((view.grace_left, &*records()), (Some(TTL), "0"));
    block_on(locks.start_grace(&view.name)).unwrap();
    assert!(block_on(locks.show("a")).unwrap().grace_left.is_some_and(|left| left < TTL));
    server.sql(END_GRACE);
    assert_eq!(block_on(locks.show("a")).unwrap().grace_left, None);
}

#[test]
fn doctor_does_not_advise_an_option_that_the_server_refuses() {
    let server = PostgresServer::start();
    let locks = client(&add_app_role(&server));
    server.sql("REVOKE EXECUTE ON FUNCTION pg_walfile_name FROM PUBLIC");
    let finding = expect(&locks, "grace", Severity::Warning);
    assert!(
        finding.found.contains("pg_walfile_name") && !finding.meaning.contains("add grace"),
        "{finding:?}"
    );
}

#[test]
fn owner_replaces_the_functions_that_count_from_the_uptime_and_others_are_warned() {
    let server = PostgresServer::start();
    let url = with_grace(&add_app_role(&server));
    server.sql(&schema_sql(&PostgresConfig::from_url(&url).unwrap()));
    let released = include_str!("../../frozen/0.1.2/postgres-grace.sql").replace("{schema}", "leasehold");
    server.sql(&format!(
        "SET search_path = leasehold; {released} COMMENT ON FUNCTION submit_with_grace IS NULL"
    ));
    let locks = connect(&url);
    server.sql(END_GRACE);
    cycle(&locks, "a");
    expect(&locks, "functions of the grace", Severity::Warning);

    let has_grace = "SELECT leasehold.grace_end(ROW(true, 'a/1', 10, NULL), 'a/2', 100) IS NOT NULL";
    assert_eq!(server.sql(has_grace), "f");
    connect(&with_grace(&server.url()));
    assert_eq!(server.sql(has_grace), "t");
    assert!(!block_on(locks.diagnose()).iter().any(|it| it.is("functions of the grace")));
    cycle(&locks, "a");
}
