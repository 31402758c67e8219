//! Dumps, restores and truncation, and commands that must leave a database as it is.

use leasehold_chaos::postgres::PostgresServer;

use super::helpers::{HAS_SCHEMA, SCHEMA_OF_0_1_0, SCHEMA_VERSION, assert_has, client, finding, patient};
use crate::common::text;

const TRUNCATE: &str = "SET search_path = leasehold; \
    TRUNCATE lock, holder, waiter, tombstone, cleanup, fence, leasehold_version RESTART IDENTITY";

/// Checks that an unused lock is removed, by the steps that requests take at random.
#[track_caller]
fn expect_cleanup(server: &PostgresServer) {
    let steps = "SELECT clean_up(1000); ".repeat(3);
    let sql = format!("SET search_path = leasehold; INSERT INTO lock VALUES ('unused', 1); {steps}");
    server.sql(&sql);
    assert_eq!(server.sql("SELECT count(*) FROM leasehold.lock WHERE name = 'unused'"), "0");
}

#[test]
#[ignore = "needs postgres"]
fn schema_without_rows_works_and_cleans_up() {
    let server = PostgresServer::start();
    let (env, dump, psql) = (patient(&server.url()), client(&server, "pg_dump"), client(&server, "psql"));
    let reload = |options: &str| {
        env.expect(&format!("{dump} --schema-only {options} > structure.sql"), 0, "");
        server.sql("DROP SCHEMA leasehold CASCADE");
        env.expect(&format!("{psql} -qv ON_ERROR_STOP=1 -f structure.sql > /dev/null"), 0, "");
    };
    let expect_working = || {
        env.expect("$L run x -- echo ran", 0, "ran\n");
        assert_eq!(server.sql(SCHEMA_VERSION), "1");
        expect_cleanup(&server);
    };
    // The first dump is of the schema of 0.1.0.
    server.sql(SCHEMA_OF_0_1_0);
    for options in ["", "", "--no-comments"] {
        reload(options);
        expect_working();
    }
    server.sql(TRUNCATE);
    expect_working();
    server.sql(&format!("{TRUNCATE}; INSERT INTO leasehold_version VALUES (1)"));
    expect_working();
    // As for a process that stays connected.
    server.sql(TRUNCATE);
    expect_cleanup(&server);
}

#[test]
#[ignore = "needs postgres"]
fn role_that_owns_nothing_completes_the_truncated_schema_of_0_1_0() {
    let server = PostgresServer::start();
    server.sql(SCHEMA_OF_0_1_0);
    server.sql(&format!(
        "CREATE ROLE app LOGIN; GRANT USAGE ON SCHEMA leasehold TO app;
         GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA leasehold TO app; {TRUNCATE}"
    ));
    patient(&server.url_as("app")).expect("$L run x -- echo ran", 0, "ran\n");
    assert_eq!(server.sql(SCHEMA_VERSION), "1");
    expect_cleanup(&server);
}

#[test]
#[ignore = "needs postgres"]
fn commands_that_take_no_lock_create_nothing() {
    let server = PostgresServer::start();
    let env = patient(&server.url());
    let commands = [
        "ls",
        "show x",
        "wait x --free",
        "check x --token 1",
        "ask x --why test",
        "break x --expect-token 1 --reason test",
        "jobs records",
        "jobs clear x",
        "doctor",
    ];
    let run_all = || commands.map(|command| env.run(command.split(' ')).status.code());
    let codes = run_all();
    let ring = format!("ring:?node={}&node={}%3Flock_schema=other", server.url(), server.url());
    env.exits(0, ["--store", &ring, "ls"]);
    env.exits(0, ["--store", &ring, "doctor"]);
    assert_eq!(server.sql(HAS_SCHEMA), "f");
    assert_has(&finding(&env, "no schema"), &["note: the schema leasehold is not installed"]);

    env.expect("$L run y -- true", 0, "");
    assert_eq!(run_all(), codes, "an absent schema is like an empty one");
    assert!(!codes.contains(&Some(64)) && !codes.contains(&Some(125)), "{codes:?}");
    // Rows would collide with those that a restore or a subscription is about to copy.
    server.sql(TRUNCATE);
    assert_eq!(run_all(), codes);
    assert_eq!(server.sql("SELECT count(*) FROM leasehold.leasehold_version"), "0");
    assert_eq!(server.sql("SELECT count(*) FROM leasehold.lock"), "0");
}

#[test]
#[ignore = "needs postgres"]
fn restore_that_takes_the_lock_with_it_is_named_as_the_cause() {
    let server = PostgresServer::start();
    server.sql("CREATE TABLE orders (id integer)");
    let env = patient(&server.url());
    let (dump, restore) = (client(&server, "pg_dump"), client(&server, "pg_restore"));
    env.expect(&format!("$L run y -- true; {dump} -Fc > all; {dump} -Fc -N leasehold > own"), 0, "");
    assert_has(&finding(&env, "dumps"), &["note", "pg_dump -N leasehold"]);
    env.expect(&format!("$L run x -- {restore} --clean own"), 0, "");

    let cause = ["the schema leasehold was dropped or replaced", "pg_dump -N leasehold"];
    assert_has(&env.expect(&format!("$L run --ttl 10m x -- {restore} --clean all"), 123, ""), &cause);
    // A renewal in the middle of a restore must not create what the restore is about to.
    let running = env.start(&["--ttl", "10s"], "echo started; exec sleep 600");
    server.sql("DROP SCHEMA leasehold CASCADE");
    assert_has(&running.exits(123), &cause);
    assert_eq!(server.sql(HAS_SCHEMA), "f");
}

#[test]
#[ignore = "needs postgres"]
fn lost_lock_leaves_no_error_in_the_servers_log() {
    let server = PostgresServer::start();
    let env = patient(&server.url());
    let running = env.start(&["--ttl", "10s"], "echo started; exec sleep 600");
    let errors = || server.printed().matches("ERROR").count();
    let before = errors();
    server.sql("DELETE FROM leasehold.holder");
    running.exits(123);
    assert_eq!(errors(), before, "{}", server.printed());
}

#[test]
#[ignore = "needs postgres"]
fn schema_that_a_restore_left_incomplete_grants_nothing() {
    let server = PostgresServer::start();
    let env = patient(&server.url());
    let (dump, restore) = (client(&server, "pg_dump"), client(&server, "pg_restore"));
    env.expect(&format!("$L run y -- true; {dump} -Fc > all"), 0, "");
    let expect_refusal = || {
        assert_has(&env.expect("$L run x -- echo ran", 125, ""), &["only a part", "drop the schema"]);
        assert_has(text(&env.exits(1, ["doctor"]).stdout), &["only a part", "drop the schema"]);
    };
    server.sql("DROP SCHEMA leasehold CASCADE");
    // The keys come last.
    env.expect(&format!("{restore} --section pre-data --section data all"), 0, "");
    expect_refusal();
    // As for a process that stays connected.
    let error = server.session().try_sql("SET search_path = leasehold; SELECT open_lock('x')").unwrap_err();
    assert!(error.starts_with("42P10"), "{error}");
    env.expect(&format!("{restore} --section post-data all && $L run x -- echo ran"), 0, "ran\n");

    server.sql("DROP TABLE leasehold.tombstone");
    expect_refusal();
    server.sql("DROP SCHEMA leasehold CASCADE");
    env.expect("$L run x -- echo ran", 0, "ran\n");
}

#[test]
#[ignore = "needs postgres"]
fn fences_are_restored_into_a_new_schema() {
    let server = PostgresServer::start();
    let (env, dump, psql) = (patient(&server.url()), client(&server, "pg_dump"), client(&server, "psql"));
    env.expect("$L run x -- true", 0, "");
    server.sql("SELECT leasehold.raise_fence('x', 7)");
    env.expect(&format!("{dump} --data-only -t leasehold.fence > fences.sql"), 0, "");
    server.sql("DROP SCHEMA leasehold CASCADE");
    env.expect(&format!("$L schema | {psql} -qv ON_ERROR_STOP=1 -f - -f fences.sql > /dev/null"), 0, "");
    env.expect("$L run x -- echo ran", 0, "ran\n");
    assert_eq!(server.sql("SELECT token FROM leasehold.fence"), "7");
}
