//! Sharing a schema with release 2, which is played by its SQL and its requests.

use leasehold_chaos::postgres::{PostgresServer, Session};

use super::helpers::{RELEASE_2_SQL, RELEASE_2_VERSION, assert_has, finding, patient, schema_sql};
use crate::common::{TestEnv, eventually};

const ONCE: &str = "$L run --once-per 1h --slot a job -- echo ran";
const CONTENTS: &str = "SET search_path = leasehold; \
    SELECT t::text FROM lock t UNION ALL SELECT t::text FROM holder t UNION ALL SELECT t::text FROM waiter t \
    UNION ALL SELECT t::text FROM fence t UNION ALL SELECT t::text FROM cleanup t ORDER BY 1";
const FUNCTIONS: &str = "SELECT pg_get_functiondef(oid) FROM pg_proc \
    WHERE pronamespace = 'leasehold'::regnamespace ORDER BY 1";

/// A client of release 2 for the lock `x`. A claim is one character, 16 times.
struct Release2(Session);

impl Release2 {
    fn connect(server: &PostgresServer) -> Self {
        let mut session = server.session();
        session.sql("SET ROLE app");
        assert_eq!(session.sql(RELEASE_2_VERSION), "1");
        Self(session)
    }

    fn call(&mut self, columns: &str, call: &str) -> String {
        self.0.sql(&format!("SELECT {columns} FROM \"leasehold\".{call}"))
    }

    fn submit(&mut self, verb: &str, claim: &str) -> String {
        let request = format!(
            r#"[{{"item":0,"verb":"{verb}","name":"\\x78","claim":"{}","mode":"x","ttl":600000000,"tokens":1,
                 "ballot":null,"record":"\\x","channel":"leasehold_old","attempt":1,"alive_for":7500000,
                 "queue_limit":null,"victim":"\\x","victim_token":null,"is_suspect":false,"is_waiting":true}}]"#,
            claim.repeat(16)
        );
        self.call("outcome", &format!("submit('{request}'::json, NULL::regclass) WHERE item = 0"))
    }

    fn renews(&mut self, claim: &str) -> bool {
        self.call("item", &format!("renew('{{x}}', '{{{}}}', '{{NULL}}', '{{600000000}}')", claim.repeat(16)))
            == "0"
    }

    fn heartbeat(&mut self, claim: &str) -> String {
        let call =
            format!("heartbeat('{{x}}', '{{{}}}', '{{7500000}}', 'leasehold_old', 2)", claim.repeat(16));
        self.call("outcome, ahead", &call)
    }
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

/// With `a` holding and `b` waiting, a new process joins the queue, and all get their turn in order.
fn take_turns(old: &mut Release2, env: &TestEnv) {
    let first_token: u64 = old.call("token", "list_one('x', NULL) WHERE kind = 'holder'").parse().unwrap();
    let new = env.spawn(["run", "x", "-c", "echo $LEASEHOLD_TOKEN > token"]);
    eventually("the new process waits", || {
        assert_eq!(old.heartbeat("b"), "queued|0");
        old.call("count(*)", "list_one('x', NULL) WHERE kind = 'waiter'") == "2"
    });
    assert!(old.renews("a"));
    assert_eq!(old.call("count(*)", "list_held('', '', 9)"), "2");
    assert_eq!(old.submit("release", "a"), "released");
    assert_eq!((old.heartbeat("b"), env.path("token").exists()), ("granted|".into(), false));
    assert_eq!(old.submit("release", "b"), "released");
    assert!(new.wait_with_output().unwrap().status.success());
    assert!(env.await_file("token").parse::<u64>().unwrap() > first_token);

    // The other way round, the new process hands the lock to an old waiter.
    let new = env.spawn(["run", "x", "-c", "echo > held; until [ -e done ]; do sleep 0.01; done"]);
    env.await_file("held");
    assert_eq!(old.submit("acquire", "c"), "queued");
    std::fs::write(env.path("done"), "").unwrap();
    assert!(new.wait_with_output().unwrap().status.success());
    assert!(old.renews("c"));
    assert_eq!(old.submit("release", "c"), "released");
}

#[test]
#[ignore = "needs postgres"]
fn upgrade_keeps_locks_queues_tokens_and_records() {
    let server = PostgresServer::start();
    server.sql(RELEASE_2_SQL);
    let (app, owner) = (add_app(&server), patient(&server.url()));
    // A role that may not upgrade the schema uses it as it is.
    app.expect(ONCE, 0, "ran\n");
    assert_has(&finding(&app, "schema"), &["note: leasehold is from an earlier release"]);
    let mut old = Release2::connect(&server);
    assert_eq!([old.submit("acquire", "a"), old.submit("acquire", "b")], ["granted", "queued"]);
    old.0.sql("SELECT leasehold.raise_fence('x', 7)");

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
    take_turns(&mut old, &app);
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
    server.sql(&format!("DROP SCHEMA leasehold CASCADE; {RELEASE_2_SQL}"));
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
        "CREATE ROLE app; GRANT CREATE ON DATABASE postgres TO app; SET ROLE app; {RELEASE_2_SQL}"
    ));
    server.sql(&schema_sql(&patient(&server.url())));
    let owners =
        "SELECT DISTINCT proowner::regrole FROM pg_proc WHERE pronamespace = 'leasehold'::regnamespace";
    assert_eq!(server.sql(owners), "app");
}
