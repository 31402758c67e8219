//! Which of several tables is ShedLock's, and which clock Java writes into it.

use leasehold_chaos::postgres::{PgBouncer, PostgresServer};

use super::helpers::{HAS_SCHEMA, assert_has, finding, patient};

const NOW: &str = "timezone('utc', now())";

/// Java holds `x` in the schemas `tenant` and `Other`, but not in `public`.
fn start() -> PostgresServer {
    let server = PostgresServer::builder().setting("timezone", "Asia/Tokyo").start();
    server.sql(
        "CREATE TABLE shedlock (name varchar(64) PRIMARY KEY, lock_until timestamp(3) NOT NULL,
           locked_at timestamp(3) NOT NULL, locked_by varchar(255) NOT NULL); CREATE SCHEMA empty",
    );
    for schema in ["tenant", "\"Other\""] {
        server.sql(&format!(
            "CREATE SCHEMA {schema}; CREATE TABLE {schema}.shedlock (LIKE shedlock INCLUDING ALL);
             INSERT INTO {schema}.shedlock VALUES ('x', {NOW} + '1 hour', {NOW}, 'java')"
        ));
    }
    server
}

#[test]
#[ignore = "needs postgres"]
fn search_path_of_the_url_selects_the_table_that_java_uses() {
    let server = start();
    let pooler = PgBouncer::start(&server);
    for (url, path, table) in [
        (server.url(), "currentSchema=Tenant", "tenant"),
        (server.url(), "currentSchema=absent,empty,%22Other%22,public", "\"Other\""),
        (server.url(), "options=-c%20search_path%3Dtenant", "tenant"),
        (pooler.url(), "search_path=$user,tenant,public", "tenant"),
    ] {
        let env = patient(&format!("{url}?shedlock=shedlock&{path}"));
        assert_has(&env.expect("$L run -n x -- echo ran", 124, ""), &["ShedLock: java"]);
        assert_eq!(env.show()["held"], true);
        assert_has(&finding(&env, "shedlock"), &[&format!("good: {table}.shedlock:")]);
    }
    let with = |query: &str| patient(&format!("{}?{query}", server.url()));
    // Java would not fall back to `public` either.
    let env = with("shedlock=shedlock&currentSchema=empty,absent");
    assert_has(&env.expect("$L run -n x -- echo ran", 125, ""), &["empty.shedlock", "does not exist"]);
    with("shedlock=public.shedlock&currentSchema=tenant").expect("$L run -n x -- echo ran", 0, "ran\n");
}

#[test]
#[ignore = "needs postgres"]
fn doctor_warns_of_a_second_table_and_of_local_time() {
    let server = start();
    let env = patient(&format!("{}?shedlock=shedlock", server.url()));
    assert_has(&finding(&env, "shedlock table"), &["warning: public.shedlock is used", "tenant.shedlock"]);
    let env = patient(&format!("{}?shedlock=shedlock&currentSchema=tenant", server.url()));
    env.expect("$L run y -- true", 0, "");
    assert_eq!(finding(&env, "shedlock table") + &finding(&env, "shedlock time"), "");
    for (zone, found) in [("Asia/Tokyo", "min ahead of UTC"), ("Etc/GMT+5", "min behind UTC")] {
        server.sql(&format!(
            "UPDATE tenant.shedlock SET locked_at = timezone('{zone}', now()) WHERE name = 'x'"
        ));
        assert_has(&finding(&env, "shedlock time"), &["warning", found, "usingDbTime()"]);
    }
}

#[test]
#[ignore = "needs postgres"]
fn user_in_the_search_path_is_the_role_that_the_session_assumes() {
    let server = start();
    server.sql(
        "CREATE ROLE tenant SUPERUSER; CREATE ROLE app LOGIN IN ROLE tenant;
         CREATE ROLE member LOGIN IN ROLE tenant; ALTER ROLE member SET role = tenant",
    );
    for (login, query) in
        [("app", "options=-c%20role%3Dtenant&currentSchema=%24user,public"), ("member", "search_path=$user")]
    {
        let env = patient(&format!("{}?shedlock=shedlock&{query}", server.url_as(login)));
        assert_has(&env.expect("$L run -n x -- echo ran", 124, ""), &["ShedLock: java"]);
        assert_has(&finding(&env, "shedlock"), &["good: tenant.shedlock:"]);
    }
    server.sql("ALTER ROLE tenant NOSUPERUSER");
    let env = patient(&format!("{}?shedlock=shedlock&search_path=$user,public", server.url_as("member")));
    assert_has(&finding(&env, "rights"), &["UPDATE ON tenant.shedlock TO tenant"]);
}

#[test]
#[ignore = "needs postgres"]
fn hold_of_java_is_seen_before_the_schema_exists() {
    let server = start();
    let env = patient(&format!("{}?shedlock=shedlock&currentSchema=empty,%22Other%22", server.url()));
    assert_eq!(env.show()["held"], true);
    env.expect("$L wait x --free --wait 2s", 124, "x is held by another library (ShedLock: java)\n");
    server.sql(&format!("UPDATE \"Other\".shedlock SET lock_until = {NOW}"));
    env.exits(0, ["wait", "x", "--free"]);
    server.sql("ALTER TABLE \"Other\".shedlock ALTER lock_until TYPE timestamptz");
    assert_has(&env.expect("$L show x", 125, ""), &["has a time zone"]);
    assert_eq!(server.sql(HAS_SCHEMA), "f");
}

#[test]
#[ignore = "needs postgres"]
fn doctor_fails_if_a_further_column_needs_a_value() {
    let server = start();
    let env = patient(&format!("{}?shedlock=public.shedlock", server.url()));
    server.sql("ALTER TABLE shedlock ADD id bigint GENERATED ALWAYS AS IDENTITY, ADD team text NOT NULL");
    env.exits(1, ["doctor"]);
    assert_has(&finding(&env, "shedlock"), &["failure", "have a default: team"]);
    server.sql("ALTER TABLE shedlock ALTER team SET DEFAULT ''");
    env.exits(0, ["doctor"]);
    env.expect("$L run x -- echo ran", 0, "ran\n");
}
