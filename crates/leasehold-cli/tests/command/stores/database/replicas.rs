//! Standbys that serve reads, and logical replication.

use leasehold_chaos::postgres::{Pgpool, PostgresServer};

use super::helpers::{HAS_SCHEMA, assert_has, client, finding, patient};

const ONCE: &str = "$L run --once-per 1h --slot a x -- echo ran";

/// A primary with the schema, and a standby that will not see any later change.
fn with_stale_standby() -> (PostgresServer, PostgresServer) {
    let primary = PostgresServer::start();
    patient(&primary.url()).expect("$L run y -- true", 0, "");
    let standby = primary.standby();
    standby.sql("SELECT pg_wal_replay_pause()");
    (primary, standby)
}

#[test]
#[ignore = "needs postgres"]
fn job_runs_once_behind_a_proxy_that_reads_from_a_standby() {
    let (primary, standby) = with_stale_standby();
    // With a list of functions, Pgpool-II takes all others for reads. `allow_sql_comments` ignores hints.
    let (list, no_hints) = ("write_function_list = 'nextval'", "allow_sql_comments = on");
    for (settings, name) in [("", "a"), (list, "b"), (no_hints, "c")] {
        let proxy = Pgpool::start(&primary, &standby, settings);
        let (env, once) = (patient(&proxy.url()), ONCE.replace("--slot a", &format!("--slot {name}")));
        env.expect(&once, 0, "ran\n");
        env.expect(&once, 0, "");
        env.expect("$L run x -- sh -c '$L ls | grep -c ^x'", 0, "1\n");
        assert_has(&finding(&env, "role"), &["good: primary"]);
    }
    let proxy = Pgpool::start(&primary, &standby, &format!("{list}\n{no_hints}"));
    for command in [ONCE, "$L ls"] {
        assert_has(&patient(&proxy.url()).expect(command, 125, ""), &["a proxy sends queries to a standby"]);
    }
}

#[test]
#[ignore = "needs postgres"]
fn read_that_reaches_a_standby_fails_even_if_it_finds_nothing() {
    let primary = PostgresServer::builder().setting("log_statement", "all").start();
    let env = patient(&primary.url());
    env.expect("$L run y -- true; $L ls > /dev/null", 0, "");
    let log = primary.printed();
    let (_, statement) =
        log.lines().rfind(|it| it.contains(".list_held($1")).unwrap().split_once(">: ").unwrap();
    let sql = format!("PREPARE ls (bytea, bytea, bigint) AS {statement}; EXECUTE ls ('', '', 1)");
    assert_eq!(primary.sql(&sql), "");
    let error = primary.standby().session().try_sql(&sql).unwrap_err();
    assert!(error.starts_with("25006"), "{error}");
}

#[test]
#[ignore = "needs postgres"]
fn remote_apply_is_never_lowered() {
    let server = PostgresServer::start();
    let env = patient(&server.url());
    env.expect("$L run y -- true", 0, "");
    server.sql(
        "CREATE TABLE commits (action text, level text);
         CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
           INSERT INTO public.commits VALUES (TG_OP, current_setting('synchronous_commit')); RETURN NULL;
         END $$;
         CREATE CONSTRAINT TRIGGER note AFTER INSERT OR UPDATE OR DELETE ON leasehold.holder
           INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION note()",
    );
    for (level, expected) in [
        ("remote_apply", "DELETE remote_apply,INSERT remote_apply,UPDATE remote_apply"),
        ("local", "DELETE off,INSERT on,UPDATE on"),
    ] {
        server.set("synchronous_commit", level);
        server.sql("TRUNCATE commits");
        env.expect(
            "h=$($L acquire --ttl 50s x | cut -f3); $L renew --ttl 55s $h > out && $L release $h",
            0,
            "",
        );
        assert_eq!(
            server.sql("SELECT string_agg(DISTINCT action || ' ' || level, ',') FROM commits"),
            expected
        );
    }
}

#[test]
#[ignore = "needs postgres"]
fn publication_of_all_tables_gets_a_warning_before_the_schema_is_created() {
    let server = PostgresServer::start();
    let env = patient(&server.url());
    assert_eq!(finding(&env, "publication"), "");
    server.sql("CREATE PUBLICATION everything FOR ALL TABLES");
    assert_has(&finding(&env, "publication"), &["warning: the publication everything", "subscribers stop"]);
    assert_eq!(server.sql(HAS_SCHEMA), "f");
    assert_has(&env.expect("$L run x -- true", 0, ""), &["warning: the publication everything"]);
    assert_eq!(env.expect("$L run x -- true", 0, ""), "");
    server.sql("DROP SCHEMA leasehold CASCADE");
    let script = format!("$L schema | {} -q", client(&server, "psql"));
    assert_has(&env.expect(&script, 0, ""), &["WARNING", "FOR ALL TABLES"]);
}

#[test]
#[ignore = "needs postgres"]
fn queue_keeps_its_order_when_the_sequence_starts_again() {
    let server = PostgresServer::start();
    let env = patient(&server.url());
    let holder = env.hold(&["x"]);
    let waiters = [1, 2, 3].map(|count| {
        let waiter = env.spawn(["run", "x", "-c", &format!("echo {count} >> order")]);
        env.await_waiters(count);
        // Logical replication copies rows, but not sequences.
        server.sql("ALTER SEQUENCE leasehold.waiter_place_seq RESTART");
        waiter
    });
    holder.terminate();
    for waiter in waiters {
        assert!(waiter.wait_with_output().unwrap().status.success());
    }
    assert_eq!(env.await_file("order"), "1\n2\n3");
}
