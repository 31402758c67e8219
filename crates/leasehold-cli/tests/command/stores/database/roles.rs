//! Roles without rights, row-level security, and logins that expire.

use leasehold_chaos::postgres::PostgresServer;

use super::helpers::{HAS_SCHEMA, assert_has, finding, patient, schema_sql};
use crate::common::TestEnv;

const RUN: &str = "$L run x -- echo ran";
const SECURE_ROWS: &str = "DO $$ DECLARE t text; BEGIN
    FOR t IN SELECT schemaname || '.' || tablename FROM pg_tables WHERE schemaname IN ('leasehold', 'java') LOOP
      EXECUTE 'ALTER TABLE ' || t || ' ENABLE ROW LEVEL SECURITY';
    END LOOP; END $$";

/// A server on which new functions are not executable by everybody, with ShedLock's table in `java`.
fn hardened() -> PostgresServer {
    let server = PostgresServer::start();
    server.sql(
        "ALTER DEFAULT PRIVILEGES REVOKE EXECUTE ON FUNCTIONS FROM PUBLIC; CREATE SCHEMA java;
         CREATE TABLE java.shedlock (name text PRIMARY KEY, lock_until timestamp, locked_at timestamp,
                                     locked_by text)",
    );
    server
}

/// Adds a role whose name needs every kind of quoting.
fn add_role(server: &PostgresServer, number: u32, query: &str) -> TestEnv {
    server.sql(&format!("CREATE ROLE \"App'$install$\\{number}\" LOGIN"));
    patient(&format!("{}?{query}", server.url_as(&format!("App%27%24install%24%5C{number}"))))
}

/// Follows each kind of advice once, with a new role each time. Returns the error that gives it.
fn follow_advice(server: &PostgresServer, first_number: u32) -> String {
    let query = "shedlock=shedlock&currentSchema=java";
    let env = add_role(server, first_number, query);
    let error = env.expect(RUN, 125, "");
    server.sql(&schema_sql(&env));
    env.expect(RUN, 0, "ran\n");

    let env = add_role(server, first_number + 1, query);
    server.sql(env.expect(RUN, 125, "").split_once("or this: ").unwrap().1.trim_end_matches([')', '\n']));
    env.expect(RUN, 0, "ran\n");
    assert_has(&finding(&env, "rights"), &["good"]);
    error
}

#[test]
#[ignore = "needs postgres"]
fn following_the_advice_once_is_enough() {
    let server = hardened();
    assert_has(&follow_advice(&server, 0), &["leasehold schema"]);
    server.sql(SECURE_ROWS);
    assert_has(&follow_advice(&server, 2), &["row-level security", "CREATE POLICY"]);
}

#[test]
#[ignore = "needs postgres"]
fn doctor_checks_the_right_to_create_the_schema() {
    let server = PostgresServer::start();
    let env = add_role(&server, 0, "application_name=app");
    env.exits(1, ["doctor"]);
    server.sql(finding(&env, "rights").split_once("runs: ").unwrap().1);
    assert_has(&finding(&env, "rights"), &["good: the role may create the schema"]);
    env.expect(RUN, 0, "ran\n");
}

#[test]
#[ignore = "needs postgres"]
fn doctor_checks_the_right_to_use_the_language() {
    let server = PostgresServer::start();
    server.sql("GRANT CREATE ON DATABASE postgres TO PUBLIC; REVOKE USAGE ON LANGUAGE plpgsql FROM PUBLIC");
    let env = add_role(&server, 0, "application_name=app");
    env.exits(1, ["doctor"]);
    server.sql(finding(&env, "rights").split_once("runs: ").unwrap().1);
    env.expect(RUN, 0, "ran\n");
}

#[test]
#[ignore = "needs postgres"]
fn missing_policy_for_deleting_is_added() {
    let server = hardened();
    let env = add_role(&server, 0, "application_name=app");
    server.sql(&schema_sql(&env));
    server.sql(
        "ALTER TABLE leasehold.holder ENABLE ROW LEVEL SECURITY;
         CREATE POLICY r ON leasehold.holder FOR SELECT USING (true);
         CREATE POLICY a ON leasehold.holder FOR INSERT WITH CHECK (true);
         CREATE POLICY w ON leasehold.holder FOR UPDATE USING (true)",
    );
    assert_has(&finding(&env, "rights"), &["failure", "CREATE POLICY"]);
    server.sql(&schema_sql(&env));
    env.expect(RUN, 0, "ran\n");
    assert_eq!(server.sql("SELECT count(*) FROM leasehold.holder WHERE name = 'x'"), "0");
}

#[test]
#[ignore = "needs postgres"]
fn row_level_security_does_not_make_held_locks_look_free() {
    let server = hardened();
    let env = add_role(&server, 0, "application_name=app");
    server.sql(&schema_sql(&env));
    server.sql(SECURE_ROWS);
    assert_has(&env.expect("$L ls", 125, ""), &["row-level security hides rows"]);
    server.sql(&schema_sql(&env));
    assert_eq!(finding(&env, "row security"), "");
    server.sql("CREATE POLICY some_rows ON leasehold.holder AS RESTRICTIVE USING (name <> 'x')");
    assert_has(&finding(&env, "row security"), &["warning: policies with conditions on holder"]);
    assert_has(&env.expect(RUN, 125, ""), &["USING (true)"]);
}

#[test]
#[ignore = "needs postgres"]
fn grants_in_the_applications_schema_leave_out_its_own_objects() {
    let server = hardened();
    server.sql("CREATE TABLE orders (); CREATE FUNCTION refund() RETURNS int LANGUAGE sql AS 'SELECT 1'");
    let env = add_role(&server, 0, "lock_schema=public");
    server.sql(&schema_sql(&env));
    env.expect(RUN, 0, "ran\n");
    let rights = "SELECT has_table_privilege(oid, 'orders', 'SELECT'), \
                  has_function_privilege(oid, 'refund()', 'EXECUTE') FROM pg_roles WHERE rolname ~ '^App'";
    assert_eq!(server.sql(rights), "f|f");
}

#[test]
#[ignore = "needs postgres"]
fn logins_that_expire_share_the_schema_through_a_group() {
    let server = PostgresServer::start();
    server.sql("CREATE ROLE jobs; GRANT CREATE ON DATABASE postgres TO jobs");
    let login = |name: &str| {
        server.sql(&format!("CREATE ROLE {name} LOGIN VALID UNTIL '2999-01-01' IN ROLE jobs"));
        let url = server.url_as(name);
        (patient(&url), patient(&format!("{url}?options=-c%20role%3Djobs")))
    };
    let ((first, first_in_group), (second, second_in_group)) = (login("first"), login("second"));
    let advice = "options=-c%20role%3DGROUP";
    assert_has(&finding(&first, "owner"), &["warning: first would own the schema", advice]);
    assert_eq!(finding(&first_in_group, "owner") + &server.sql(HAS_SCHEMA), "f");

    first.expect(RUN, 0, "ran\n");
    assert_has(&second.expect(RUN, 125, ""), &["this role expires", advice]);
    server.sql(&finding(&first, "owner").split_once("and run: ").unwrap().1.replace("GROUP", "jobs"));
    server.sql("DROP ROLE first");
    second_in_group.expect(RUN, 0, "ran\n");

    // An administrator's schema is granted to the group, not to the login.
    server.sql("DROP SCHEMA leasehold CASCADE");
    server.sql(&schema_sql(&second_in_group));
    server.sql("DROP ROLE second");
    login("third").1.expect(RUN, 0, "ran\n");
}
