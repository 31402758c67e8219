//! What `doctor` finds, as a role without special rights.

use leasehold::Locks;
use leasehold::admin::{Finding, Severity};
use leasehold::stores::postgres::{PostgresConfig, schema_sql};
use leasehold_chaos::eventually;
use leasehold_chaos::postgres::{PgBouncer, PostgresServer, Version};
use pollster::block_on;

use crate::faults::helpers::{HOUR_MICROS, add_app_role, client, cycle};
use crate::support::faults::connect;

#[track_caller]
pub(crate) fn expect(locks: &Locks, check: &str, severity: Severity) -> Finding {
    let findings = block_on(locks.diagnose());
    let found = findings.iter().find(|it| it.check == check && it.severity == severity);
    found.unwrap_or_else(|| panic!("{check} is not {severity:?}: {findings:#?}")).clone()
}

fn check_settings(version: Version) {
    let mut server = PostgresServer::builder().version(version).start();
    let locks = client(&add_app_role(&server));
    for check in ["reach", "version", "role", "waiting", "rights", "old snapshots"] {
        expect(&locks, check, Severity::Good);
    }
    for (setting, severity) in [
        ("fsync", Severity::Warning),
        ("synchronous_commit", Severity::Note),
        ("autovacuum", Severity::Warning),
    ] {
        server.set(setting, "on");
        expect(&locks, setting, Severity::Good);
        server.set(setting, "off");
        expect(&locks, setting, severity);
    }
    let pooler = PgBouncer::start(&server);
    assert!(expect(&client(&pooler.url()), "waiting", Severity::Warning).meaning.contains("pooler"));
    server.set("default_transaction_read_only", "on");
    expect(&locks, "role", Severity::Failure);
    server.stop();
    expect(&locks, "reach", Severity::Failure);
}

#[test]
fn doctor_reports_unsafe_settings_and_a_pooler() {
    check_settings(Version::System);
}

#[test]
fn doctor_reports_the_same_on_version_18() {
    check_settings(Version::Newest);
}

#[test]
fn doctor_reports_asynchronous_and_missing_standbys() {
    let primary = PostgresServer::start();
    let locks = client(&add_app_role(&primary));
    expect(&locks, "standbys", Severity::Note);
    let standby = primary.standby();
    expect(&locks, "standbys", Severity::Warning);
    let error = block_on(leasehold::connect(&format!("{}?timeout=30s", standby.url()))).unwrap_err();
    assert!(error.to_string().contains("standby"), "{error}");
    primary.set("synchronous_standby_names", "absent");
    assert!(expect(&locks, "standbys", Severity::Note).meaning.contains("pg_read_all_stats"));
    primary.sql("SET synchronous_commit = local; GRANT pg_read_all_stats TO app");
    expect(&locks, "standbys", Severity::Failure);
    for (names, state) in [("*", "sync"), ("ANY 1 (*)", "quorum")] {
        primary.set("synchronous_standby_names", names);
        eventually("the standby counts", || {
            primary.sql("SELECT sync_state FROM pg_stat_replication") == state
        });
        expect(&locks, "standbys", Severity::Good);
    }
    drop(standby);
    eventually("the standby is gone", || primary.sql("SELECT pid FROM pg_stat_replication").is_empty());
    expect(&locks, "standbys", Severity::Failure);
}

#[test]
fn doctor_prints_the_grants_that_restore_missing_rights() {
    let server = PostgresServer::start();
    let locks = client(&add_app_role(&server));
    for right in
        ["USAGE ON SCHEMA", "UPDATE, DELETE ON ALL TABLES IN SCHEMA", "ALL ON ALL FUNCTIONS IN SCHEMA"]
    {
        server.sql(&format!("REVOKE {right} leasehold FROM app, PUBLIC"));
        server.sql(expect(&locks, "rights", Severity::Failure).meaning.split_once("runs: ").unwrap().1);
        expect(&locks, "rights", Severity::Good);
        cycle(&locks, "a");
    }
    server.sql("DROP SCHEMA leasehold CASCADE");
    expect(&locks, Finding::SCHEMA_REPLACED, Severity::Warning);
    server.sql("REVOKE ALL ON pg_stat_activity FROM PUBLIC");
    expect(&locks, "settings", Severity::Warning);
}

#[test]
fn doctor_names_the_process_with_an_old_snapshot() {
    let server = PostgresServer::builder().own_clock().setting("synchronous_commit", "off").start();
    let (app, admin) = (client(&add_app_role(&server)), client(&server.url()));
    let mut forgotten = server.session();
    let pid = forgotten.sql("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT pg_backend_pid()");
    expect(&admin, "old snapshots", Severity::Good);
    server.set_clock_offset(5 * HOUR_MICROS);
    let found = expect(&admin, "old snapshots", Severity::Warning).found;
    assert!(found.contains(&format!("process {pid} has been open for 30")), "{found}");
    // Another role sees only the age in transactions.
    server.sql("DO $$ BEGIN FOR i IN 1..100000 LOOP PERFORM txid_current(); COMMIT; END LOOP; END $$");
    assert!(expect(&app, "old snapshots", Severity::Warning).found.contains(&pid));
    forgotten.sql("COMMIT");
    expect(&admin, "old snapshots", Severity::Good);
}

#[test]
fn doctor_names_a_transaction_in_another_database_only_if_it_has_written() {
    let server = PostgresServer::builder().setting("synchronous_commit", "off").start();
    server.sql("CREATE ROLE app LOGIN");
    server.sql("CREATE DATABASE locks OWNER app");
    let in_locks = |role| client(&format!("postgres://{role}@{}/locks", server.address()));
    let (app, admin, mut reader, mut writer) =
        (in_locks("app"), in_locks("tester"), server.session(), server.session());
    reader.sql("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1");
    let pid = writer.sql("BEGIN; SELECT pg_backend_pid() FROM txid_current()");
    server.sql("DO $$ BEGIN FOR i IN 1..100000 LOOP PERFORM txid_current(); COMMIT; END LOOP; END $$");
    for locks in [&app, &admin] {
        let found = expect(locks, "old snapshots", Severity::Warning).found;
        assert!(found.contains(&format!("process {pid} in the database postgres")), "{found}");
    }
    writer.sql("COMMIT");
    expect(&admin, "old snapshots", Severity::Good);
}

#[test]
fn doctor_checks_shedlocks_table() {
    let server = PostgresServer::start();
    let url = format!("{}?timeout=20s&shedlock=public.shedlock", add_app_role(&server));
    let locks = connect(&url);
    assert!(expect(&locks, "shedlock", Severity::Failure).found.contains("does not exist"));
    server.sql(
        "CREATE TABLE shedlock (name text, lock_until timestamptz, locked_at timestamp, locked_by text)",
    );
    assert!(expect(&locks, "shedlock", Severity::Failure).meaning.contains("without time zone"));
    server.sql("ALTER TABLE shedlock ALTER lock_until TYPE timestamp");
    assert!(expect(&locks, "shedlock", Severity::Failure).meaning.contains("primary key"));
    server.sql("ALTER TABLE shedlock ADD PRIMARY KEY (name)");
    let advice = expect(&locks, "shedlock", Severity::Failure).meaning;
    let grant = advice.split_once("runs: ").unwrap().1;
    let printed = schema_sql(&PostgresConfig::from_url(&url).unwrap());
    assert!(printed.contains(&grant.replace("TO app", "TO the_role")), "{grant}");
    server.sql(grant);
    expect(&locks, "shedlock", Severity::Good);
    cycle(&locks, "a");
}

#[test]
fn doctor_reports_a_second_primary_but_not_a_standby_or_a_second_way_to_the_first() {
    let old = PostgresServer::start();
    add_app_role(&old);
    let (new, pooler) = (old.standby(), PgBouncer::start(&old));
    let hosts = [old.port(), pooler.port(), new.port()].map(|port| format!("127.0.0.1:{port}"));
    let url = format!("postgres://app@{}/postgres", hosts.join(","));
    assert_eq!(expect(&client(&url), "primaries", Severity::Good).found, hosts[..2].join(", "));
    new.catch_up_with(&old);
    new.promote();
    // The old primary can no longer commit.
    old.set("synchronous_standby_names", "gone");
    assert!(expect(&client(&url), "primaries", Severity::Failure).found.contains(&hosts[2]));
}

#[test]
fn doctor_warns_that_a_pooler_can_outlast_the_grace_period_of_a_standby() {
    let primary = PostgresServer::start();
    primary.set("fsync", "on");
    let (direct, pooler) = (client(&primary.url()), PgBouncer::start(&primary));
    let pooled = client(&pooler.url());
    expect(&pooled, "grace", Severity::Good);

    let _standby = primary.standby();
    let advice = expect(&client(&pooler.url()), "grace", Severity::Warning).meaning;
    let page = include_str!("../../../../docs/reference/stores/postgres.md");
    for setting in ["server_login_retry=1", "server_connect_timeout=2", "grace=30s"] {
        assert!(advice.contains(setting) && page.contains(setting), "{setting}: {advice}");
    }
    expect(&direct, "grace", Severity::Good);
}
