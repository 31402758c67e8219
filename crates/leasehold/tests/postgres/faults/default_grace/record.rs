//! When a period is due, who can have one, and what its record must not disturb.

use std::sync::mpsc::channel;

use leasehold::admin::{Finding, Query, Record, Severity};
use leasehold::store::Acquired;
use leasehold::{Connector, Locks};
use leasehold_chaos::postgres::{PgBouncer, PostgresServer};
use leasehold_chaos::proxy::Proxy;
use leasehold_chaos::{eventually, within};
use pollster::block_on;

use super::{Pair, advance_clock, claim, looking, refusal, unprotected};
use crate::faults::helpers::{TTL, add_app_role, client, cycle};

const RECORDS: &str = "SELECT claim, expires FROM leasehold.tombstone WHERE name = ''";

#[track_caller]
fn assert_grants_at_once(url: &str, name: &str) {
    let reply = claim(&client(url), name);
    assert!(matches!(reply, Ok(Acquired::Granted(_))), "{name}: {reply:?}");
}

fn finding(locks: &Locks) -> Finding {
    block_on(locks.diagnose()).into_iter().find(|finding| finding.check == "grace").unwrap()
}

#[test]
fn only_a_promotion_causes_a_period() {
    let mut primary = PostgresServer::start();
    let url =
        |server: &PostgresServer, database| format!("postgres://tester@{}/{database}", server.address());
    primary.sql("CREATE DATABASE one");
    assert_grants_at_once(&url(&primary, "one"), "first use");
    assert_grants_at_once(&primary.url(), "first use");
    primary.stop();
    primary.restart();
    assert_grants_at_once(&primary.url(), "restart");
    primary.restart();
    assert_grants_at_once(&primary.url(), "crash");
    primary.sql("TRUNCATE leasehold.lock, leasehold.holder, leasehold.tombstone, leasehold.cleanup");
    assert_grants_at_once(&primary.url(), "truncate");

    let mut pair = Pair::of(primary);
    pair.lag();
    pair.fail_over();
    // The server forgets that it has been a standby, so only a record can reveal the promotion.
    pair.standby.restart();
    // This copies the record of the earlier timeline into another database, as a dump does.
    pair.standby.sql("CREATE DATABASE copy TEMPLATE one");
    pair.standby.sql("CREATE DATABASE empty");
    assert_grants_at_once(&url(&pair.standby, "copy"), "copy");
    assert_grants_at_once(&url(&pair.standby, "empty"), "first use");
    refusal(&client(&pair.standby.url()), "promotion");
    advance_clock(&pair.standby, 20);
    assert_grants_at_once(&pair.standby.url(), "after the period");
    pair.standby.restart();
    assert_grants_at_once(&pair.standby.url(), "restart after the period");
}

#[test]
fn recent_standby_has_a_period_even_without_a_record() {
    let Pair { mut primary, standby, .. } = Pair::start();
    primary.sql("DELETE FROM leasehold.tombstone");
    standby.catch_up_with(&primary);
    primary.kill9();
    standby.promote();
    refusal(&client(&standby.url()), "a");
}

#[test]
fn new_standby_that_has_replayed_no_commit_has_a_period() {
    let mut primary = PostgresServer::builder().setting("autovacuum", "off").start();
    unprotected(&primary.url());
    let standby = primary.standby();
    assert_eq!(standby.sql("SELECT pg_last_xact_replay_timestamp() IS NULL"), "t");
    primary.kill9();
    standby.promote();
    advance_clock(&standby, 0);
    refusal(&client(&standby.url()), "a");
}

#[test]
fn pooled_client_notices_a_second_promotion_to_the_same_timeline() {
    let mut pair = Pair::start();
    let second = pair.primary.standby();
    let pooler = PgBouncer::through(&pair.primary, pair.front.port());
    pair.lag();
    pair.fail_over();
    client(&pair.standby.url());
    advance_clock(&pair.standby, 20);
    let locks = client(&pooler.url());
    cycle(&locks, "a");
    second.promote();
    // No request is in flight, so the client keeps its connection to the pooler.
    pair.front.set_upstream(second.port());
    pair.standby.kill9();
    eventually("the pooler has moved", || pair.front.open_connections() == 0);
    refusal(&locks, "a");
}

#[test]
fn doctor_show_and_notes_use_up_no_period() {
    let mut pair = Pair::start();
    assert_eq!(finding(&looking(&pair.primary.url())).found, "default");
    assert_eq!(finding(&unprotected(&pair.primary.url())).found, "off");
    pair.lag();
    pair.fail_over();
    let (records, locks) = (pair.standby.sql(RECORDS), looking(&pair.standby.url()));
    let use_exempt_names = || {
        assert_eq!(block_on(locks.probe())[0].severity, Severity::Good);
        block_on(locks.write_note("a", "done", &Record::default(), TTL)).unwrap();
    };
    assert!(locks.guarantees().default_grace && finding(&locks).found.contains("due"));
    assert_eq!(block_on(locks.show("a")).unwrap().grace_left, None);
    use_exempt_names();
    assert_eq!(pair.standby.sql(RECORDS), records);

    client(&pair.standby.url());
    assert!(finding(&locks).found.contains("in progress"));
    assert!(block_on(locks.show("a")).unwrap().grace_left.is_some());
    use_exempt_names();
}

#[test]
fn record_is_no_lock_and_outlasts_the_cleanup() {
    let server = PostgresServer::start();
    let locks = client(&server.url());
    let records = server.sql(RECORDS);
    assert_eq!(records.lines().count(), 1);
    advance_clock(&server, 1_000_000_000);
    server.sql("SELECT leasehold.clean_up(128)");
    let everything = Query::Prefix { prefix: Vec::new(), after: None, limit: 10 };
    assert!(block_on(locks.inspect(&everything)).unwrap().items.is_empty());
    assert_eq!(server.sql(RECORDS), records);
}

#[test]
fn clients_that_arrive_together_write_one_record() {
    let server = PostgresServer::start();
    unprotected(&server.url());
    let mut blocker = server.session();
    blocker.sql("BEGIN; LOCK leasehold.tombstone IN SHARE MODE");
    std::thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| client(&server.url()));
        }
        eventually("all have found no record", || {
            server.sql("SELECT count(*) FROM pg_locks WHERE NOT granted AND locktype = 'advisory'") == "2"
        });
        blocker.sql("COMMIT");
    });
    assert_eq!(server.sql(RECORDS).lines().count(), 1);
}

#[test]
fn restricted_role_locks_with_one_warning_and_no_error_in_the_log() {
    let server = PostgresServer::start();
    client(&server.url());
    server.sql(
        "CREATE ROLE app LOGIN; GRANT USAGE ON SCHEMA leasehold TO app;
         GRANT ALL ON ALL TABLES IN SCHEMA leasehold TO PUBLIC",
    );
    let errors = || server.printed().matches("ERROR").count();
    for (right, word) in [
        ("ALL ON FUNCTION pg_walfile_name", "pg_walfile_name"),
        ("ALL ON FUNCTION pg_control_system", "pg_control_system"),
        ("ALL ON FUNCTION pg_advisory_xact_lock(integer, integer)", "pg_advisory_xact_lock"),
        ("INSERT ON leasehold.tombstone", "tombstone"),
        ("USAGE ON LANGUAGE plpgsql", "plpgsql"),
    ] {
        server.sql(&format!("REVOKE {right} FROM PUBLIC"));
        let (before, (sender, warnings)) = (errors(), channel());
        let url = format!("{}?timeout=20s", server.url_as("app"));
        let locks = block_on(Connector::new(url).setup_warnings(sender).connect()).unwrap();
        cycle(&locks, "a");
        let warnings: Vec<_> = warnings.try_iter().collect();
        assert!(
            matches!(&warnings[..], [it] if it.is(Finding::GRACE_FORBIDDEN) && it.meaning.contains(word)),
            "{warnings:?}"
        );
        assert_eq!((locks.guarantees().default_grace, errors()), (false, before), "{right}");
        let finding = finding(&locks);
        assert!(finding.severity == Severity::Warning && finding.found.contains(word), "{finding:?}");
        server.sql(&format!("GRANT {right} TO PUBLIC"));
    }
}

#[test]
fn record_protects_a_server_that_refuses_the_functions_of_a_standby() {
    let primary = PostgresServer::start();
    primary.sql(
        "ALTER FUNCTION pg_last_wal_receive_lsn RENAME TO hidden;
         CREATE FUNCTION pg_catalog.pg_last_wal_receive_lsn() RETURNS pg_lsn LANGUAGE plpgsql
           AS $$ BEGIN RAISE feature_not_supported; END $$",
    );
    let mut pair = Pair::of(primary);
    pair.lag();
    pair.fail_over();
    refusal(&client(&pair.standby.url()), "a");
    assert!(!pair.standby.printed().contains("ERROR"), "{}", pair.standby.printed());
}

#[test]
fn pooled_client_goes_on_when_its_server_stops_revealing_the_timeline() {
    let server = PostgresServer::start();
    let url = add_app_role(&server);
    let pooler = PgBouncer::start(&server);
    client(&url);
    let locks = client(&pooler.url_as("app"));
    server.sql("REVOKE ALL ON FUNCTION pg_walfile_name FROM PUBLIC");
    let errors = server.printed().matches("ERROR").count();
    for _ in 0..5 {
        cycle(&locks, "a");
    }
    // The first claim fails in `shortcut`, and then in `submit`.
    assert!(server.printed().matches("ERROR").count() <= errors + 2, "{}", server.printed());
}

#[test]
#[ignore = "takes a minute: scripts/test grace"]
fn pooled_client_is_protected_a_minute_after_it_gets_the_privilege() {
    let server = PostgresServer::start();
    add_app_role(&server);
    server.sql("REVOKE ALL ON FUNCTION pg_walfile_name FROM PUBLIC");
    let pooler = PgBouncer::start(&server);
    let locks = client(&pooler.url_as("app"));
    server.sql("GRANT ALL ON FUNCTION pg_walfile_name TO PUBLIC");
    assert_eq!(server.sql(RECORDS), "");
    within(TTL / 5, "the client writes the record", || {
        cycle(&locks, "a");
        !server.sql(RECORDS).is_empty()
    });
}

#[test]
fn connecting_asks_once_and_a_lock_asks_nothing() {
    let server = PostgresServer::start();
    client(&server.url());
    let pooler = PgBouncer::start(&server);
    for port in [server.port(), pooler.port()] {
        let proxy = Proxy::start_postgres(port);
        let locks = client(&proxy.url());
        for _ in 0..3 {
            cycle(&locks, "a");
        }
        assert_eq!(proxy.count(|command| command.contains("$default_grace$")), 1);
    }
}

#[test]
fn record_stops_no_subscriber_that_is_a_clone_of_its_publisher() {
    let mut publisher = PostgresServer::builder().setting("wal_level", "logical").start();
    client(&publisher.url());
    publisher.sql("CREATE TABLE orders (id int PRIMARY KEY); CREATE PUBLICATION everything FOR ALL TABLES");
    let clone = publisher.standby();
    clone.promote();
    clone.sql(&format!(
        "CREATE SUBSCRIPTION everything CONNECTION 'host=127.0.0.1 port={} user=tester dbname=postgres'
           PUBLICATION everything WITH (copy_data = false)",
        publisher.port()
    ));
    clone.set("wal_retrieve_retry_interval", "200ms");
    client(&clone.url());
    // The publisher reaches the timeline of its clone.
    publisher.stop();
    std::fs::write(publisher.folder().join("data/standby.signal"), "").unwrap();
    publisher.restart();
    publisher.promote();
    client(&publisher.url());
    publisher.sql("INSERT INTO orders VALUES (1)");
    eventually("the application's row arrives", || clone.sql("TABLE orders") == "1");
    assert_eq!(clone.sql(RECORDS).lines().count(), 2);
}
