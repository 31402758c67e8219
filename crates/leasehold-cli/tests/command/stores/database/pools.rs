//! Pools that are too small for both the locks and the work.

use leasehold_chaos::postgres::{PgBouncer, PostgresServer};

use super::helpers::{assert_has, finding, patient};
use crate::common::{Running, TestEnv, eventually, read_until, text};

const ADVICE: &str = "a pool or role of its own";

fn start(mode: &str, size: u32) -> (PostgresServer, PgBouncer) {
    let server = PostgresServer::start();
    server.sql("CREATE ROLE locks LOGIN SUPERUSER");
    let pooler = PgBouncer::with_pool(&server, mode, size);
    (server, pooler)
}

/// A job that runs `sql` through the pooler.
fn job(server: &PostgresServer, pooler: &PgBouncer, sql: &str) -> String {
    format!("{} -Atc '{sql}' {}", server.programs().join("psql").display(), pooler.url())
}

#[test]
#[ignore = "needs postgres"]
fn full_session_pool_is_named_and_a_role_of_its_own_avoids_it() {
    let (server, pooler) = start("session", 2);
    let (shared, own) = (patient(&pooler.url()), patient(&pooler.url_as("locks")));
    assert_has(&finding(&shared, "pooler"), &["session mode", "starve the holder's job", ADVICE]);
    own.expect(&format!("$L run x -- {}", job(&server, &pooler, "SELECT 1")), 0, "1\n");

    let impatient = TestEnv::with_store(format!("{}?timeout=3s&connect_timeout=3", pooler.url()));
    let holders = [shared.hold(&["x"]), impatient.hold(&["y"])];
    let (starved, served) = (impatient.run(["ls"]), own.run(["run", "z", "--", "true"]));
    let [(.., first), (.., last)] = holders.map(Running::terminate);
    assert!(!first.contains("warning"), "{first}");
    assert_has(&last, &["warning", "a job that uses this database may hang", ADVICE]);
    assert_has(text(&starved.stderr), &["no free server connection", ADVICE]);
    assert!(served.status.success(), "{served:?}");
}

#[test]
#[ignore = "needs postgres"]
fn full_transaction_pool_is_named_as_the_cause() {
    let (server, pooler) = start("transaction", 1);
    let env = patient(&pooler.url());
    assert_has(&finding(&env, "pooler"), &["transaction mode", "renewals wait", ADVICE]);
    assert!(!finding(&env, "waiting").contains("session mode"));

    let env = TestEnv::with_store(format!("{}?timeout=3s", pooler.url()));
    let mut holder = env.hold(&["--ttl", "30s", "x"]);
    let mut query = env.shell(&job(&server, &pooler, "SELECT pg_sleep(600)")).spawn().unwrap();
    eventually("the query has the connection", || {
        server.sql("SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'") == "1"
    });
    let errors = read_until(&mut holder.child, "could not be renewed");
    drop(pooler);
    holder.terminate();
    query.wait().unwrap();
    assert_has(&errors, &["no free server connection", ADVICE]);
}

#[test]
#[ignore = "needs postgres"]
fn statement_mode_is_named_before_any_lock_is_taken() {
    let (server, pooler) = start("statement", 2);
    let (pooled, direct) = (patient(&pooler.url()), patient(&server.url()));
    for _without_and_with_a_schema in 0..2 {
        let errors = pooled.expect("$L run x -- echo ran", 125, "");
        assert_has(&errors, &["PgBouncer is in statement mode", "pool_mode = transaction"]);
        direct.expect("$L run -n x -- true", 0, "");
    }
}

#[test]
#[ignore = "needs postgres"]
fn session_that_another_client_left_read_only_is_named() {
    let (server, pooler) = start("transaction", 1);
    let env = patient(&pooler.url());
    let mut holder = env.hold(&["--ttl", "30s", "x"]);
    env.expect(&job(&server, &pooler, "SET default_transaction_read_only = on"), 0, "SET\n");
    let cause = "another client of the pooler may have left a shared session read-only";
    assert_has(&env.expect("$L run -n y -- true", 125, ""), &["the server is read-only", cause]);
    let errors = read_until(&mut holder.child, "could not be renewed");
    holder.child.kill().unwrap();
    holder.finish();
    assert_has(&errors, &[cause]);

    server.sql("ALTER ROLE locks SET default_transaction_read_only = on");
    let direct = patient(&server.url_as("locks")).expect("$L run -n y -- true", 125, "");
    assert!(direct.contains("the server is read-only") && !direct.contains("pooler"), "{direct}");
}
