//! Using and upgrading the schema of 0.1.0.

use leasehold_chaos::postgres::PostgresServer;

use super::helpers::{SCHEMA_OF_0_1_0, assert_has, finding, patient, schema_sql};
use crate::common::TestEnv;

const ONCE: &str = "$L run --once-per 1h --slot a job -- echo ran";
const CONTENTS: &str = "SET search_path = leasehold; \
    SELECT t::text FROM lock t UNION ALL SELECT t::text FROM holder t UNION ALL SELECT t::text FROM waiter t \
    UNION ALL SELECT t::text FROM fence t UNION ALL SELECT t::text FROM cleanup t ORDER BY 1";
const FUNCTIONS: &str = "SELECT pg_get_functiondef(oid) FROM pg_proc \
    WHERE pronamespace = 'leasehold'::regnamespace ORDER BY 1";

/// Claims the lock `x` as 0.1.0 did, and returns the outcome. The id is one character, 16 times.
fn claim(server: &PostgresServer, id: &str) -> String {
    let request = format!(
        r#"[{{"item":0,"verb":"acquire","name":"\\x78","claim":"{}","mode":"x","ttl":600000000,"tokens":1,
             "ballot":null,"record":"\\x","channel":"leasehold_old","attempt":1,"alive_for":7500000,
             "queue_limit":null,"victim":"\\x","victim_token":null,"is_suspect":false,"is_waiting":true}}]"#,
        id.repeat(16)
    );
    server.sql(&format!(
        "SELECT outcome FROM leasehold.submit('{request}'::json, NULL::regclass) WHERE item = 0"
    ))
}

/// Gives `app` exactly the functions that exist now, and returns its environment.
fn add_app(server: &PostgresServer) -> TestEnv {
    server.sql(
        "CREATE ROLE app LOGIN; GRANT USAGE ON SCHEMA leasehold TO app;
         GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA leasehold TO app;
         GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA leasehold TO app;
         ALTER DEFAULT PRIVILEGES REVOKE EXECUTE ON FUNCTIONS FROM PUBLIC",
    );
    patient(&server.url_as("app"))
}

#[test]
#[ignore = "needs postgres"]
fn upgrade_keeps_locks_queues_tokens_and_records() {
    let server = PostgresServer::start();
    server.sql(SCHEMA_OF_0_1_0);
    let (app, owner) = (add_app(&server), patient(&server.url()));
    // A role that may not upgrade the schema uses it as it is.
    app.expect(ONCE, 0, "ran\n");
    assert_has(&finding(&app, "schema"), &["note: leasehold is from an earlier release"]);
    assert_eq!([claim(&server, "a"), claim(&server, "b")], ["granted", "queued"]);
    server.sql("SELECT leasehold.raise_fence('x', 7)");
    let token = server.sql("SELECT token FROM leasehold.list_one('x', NULL) WHERE kind = 'holder'");

    // A dump or a fenced transaction does not hold up the upgrade.
    let (contents, mut dump) = (server.sql(CONTENTS), server.session());
    dump.sql(
        "BEGIN; SET search_path = leasehold; LOCK lock, holder, waiter, cleanup, fence IN ROW EXCLUSIVE MODE",
    );
    server.sql(&schema_sql(&owner));
    dump.sql("COMMIT");
    assert_eq!(server.sql(CONTENTS), contents);
    assert_eq!(
        server.sql("SELECT has_function_privilege('app', 'leasehold.shortcut'::regproc, 'EXECUTE')"),
        "t"
    );
    // The dead waiter would be handed the lock for 30 s.
    server.sql("DELETE FROM leasehold.waiter");
    app.exits(124, ["run", "-n", "x", "--", "true"]);
    app.exits(
        0,
        ["break", "x", "--expect-token", &token, "--delay", "0", "--reason", "its client has stopped"],
    );
    app.expect(&format!("$L run x -c 'test $LEASEHOLD_TOKEN -gt {token}'"), 0, "");
    app.expect(ONCE, 0, "");
    assert_has(&finding(&app, "schema"), &["good"]);
}

#[test]
#[ignore = "needs postgres"]
fn owner_upgrades_by_taking_a_lock_and_gets_the_functions_of_a_new_schema() {
    let server = PostgresServer::start();
    let env = patient(&server.url());
    env.expect("$L run y -- true", 0, "");
    let new = server.sql(FUNCTIONS);
    server.sql(&format!("DROP SCHEMA leasehold CASCADE; {SCHEMA_OF_0_1_0}"));
    env.expect("$L ls > /dev/null; $L doctor > /dev/null", 0, "");
    assert_ne!(server.sql(FUNCTIONS), new);
    env.expect("$L run y -- true", 0, "");
    assert_eq!(server.sql(FUNCTIONS), new);
}

#[test]
#[ignore = "needs postgres"]
fn function_that_an_administrator_adds_belongs_to_the_owner_of_the_others() {
    let server = PostgresServer::start();
    server.sql(&format!(
        "CREATE ROLE app; GRANT CREATE ON DATABASE postgres TO app; SET ROLE app; {SCHEMA_OF_0_1_0}"
    ));
    server.sql(&schema_sql(&patient(&server.url())));
    let owners =
        "SELECT DISTINCT proowner::regrole FROM pg_proc WHERE pronamespace = 'leasehold'::regnamespace";
    assert_eq!(server.sql(owners), "app");
}
