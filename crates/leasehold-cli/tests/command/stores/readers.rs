//! The manual's read-only users on PostgreSQL, etcd and Consul, beside its writers. `permissions` has those of Redis.

use leasehold_chaos::consul::{ConsulAgent, MASTER_TOKEN};
use leasehold_chaos::etcd::{APP, APP_PASSWORD, EtcdServer};
use leasehold_chaos::http;
use leasehold_chaos::postgres::PostgresServer;

use super::servers::assert_has;
use crate::common::{Running, TestEnv, eventually, parse_json, text};
use crate::jobs::fleet::states;
use crate::manual::book;

/// What `leasehold schema` of 0.1.8 prints for the role `app`.
const SCHEMA_OF_0_1_8: &str = "crates/leasehold/tests/frozen/0.1.8/postgres.sql";

/// The code block or span that begins with `start`, on a page of the reference.
pub(crate) fn printed(page: &str, start: &str) -> String {
    let page = book::read(&format!("docs/reference/{page}"));
    page[page.find(start).expect(start)..].split('`').next().unwrap().to_owned()
}

/// Adds a user, with the permission that the page grants. Returns its URL.
pub(crate) fn add_etcd_user(server: &EtcdServer, user: &str, page: &str) -> String {
    let grant = printed(page, "role grant-permission").replace("ROLE", user);
    for line in [
        format!("role add {user}"),
        grant,
        format!("user add {user}:{APP_PASSWORD}"),
        format!("user grant-role {user} {user}"),
    ] {
        server.etcdctl(&line.split(' ').collect::<Vec<_>>());
    }
    server.app_url().replace(&format!("//{APP}:"), &format!("//{user}:"))
}

/// Checks what the reader sees of a job that has a waiter, calls `meanwhile`, and lets the waiter have the lock.
fn observe(writer: &TestEnv, reader: &TestEnv, meanwhile: impl FnOnce()) {
    let running = writer.start(&["--record", "--owner", "first"], "echo up; exec sleep 300");
    let waiter = writer.spawn(["hold", "--owner", "second", "x"]);
    if !reader.url().starts_with("consul:") {
        reader.await_waiters(1);
    }
    assert_has(&text(&reader.exits(0, ["ls", "--json"]).stdout), "first");
    assert_has(&text(&reader.exits(0, ["show", "x"]).stdout), "first");
    assert_eq!(states(reader, 0, &["ls"]), "x:running");
    reader.exits(125, ["run", "y", "--", "true"]);
    meanwhile();
    running.terminate();
    Running::of(waiter).terminate();
}

/// Anybody who can read a lock sees the handle of its break, but only a writer can use it.
pub(super) fn reader_cannot_end_a_break(writer: &TestEnv, reader: &TestEnv) {
    writer.exits(0, ["acquire", "--ttl=30s", "--owner", "stuck", "repair"]);
    writer
        .launch(["break", "repair", "--expect-owner", "stuck", "--reason", "why", "--delay", "10m"])
        .terminate();
    let handle = reader.show_lock("repair")["handle"].as_str().unwrap().to_owned();
    reader.exits(125, ["release", &handle]);
    assert_eq!(reader.show_lock("repair")["handle"], handle);
    writer.exits(0, ["release", &handle]);
}

fn postgres_with_roles() -> (PostgresServer, [TestEnv; 2]) {
    let server = PostgresServer::start();
    server.sql("CREATE ROLE app LOGIN; CREATE ROLE reader LOGIN");
    let envs = ["app", "reader"].map(|role| TestEnv::with_store(server.url_as(role) + "?timeout=20s"));
    (server, envs)
}

/// Whether the reader can send a notification to a waiter, which takes a well-formed one for a grant.
fn can_notify_a_waiter(server: &PostgresServer) -> bool {
    let mut session = server.session();
    session.sql("SET SESSION AUTHORIZATION reader");
    let sent = session.try_sql("SELECT pg_notify(split_part(channel, ' ', 1), '') FROM leasehold.waiter");
    sent.inspect_err(|error| assert_has(error, "permission denied")).is_ok()
}

#[test]
#[ignore = "needs postgres"]
fn postgres_reader_sees_waiters_but_not_their_channels() {
    let (server, [app, reader]) = postgres_with_roles();
    server.sql(text(&app.exits(0, ["schema"]).stdout));
    server.sql(&printed("jobs.md", "GRANT USAGE"));
    observe(&app, &reader, || {
        assert_has(&text(&reader.exits(0, ["show", "--graph", "x"]).stdout), "second");
        assert!(!can_notify_a_waiter(&server));

        let channel = server.sql("SELECT split_part(channel, ' ', 1) FROM leasehold.waiter");
        let mut session = server.session();
        session.sql("ANALYZE leasehold.waiter; SET SESSION AUTHORIZATION reader");
        assert!(!session.sql("SELECT query FROM pg_stat_activity").contains(&channel));
        assert_eq!(session.sql("SELECT count(*) FROM pg_stats WHERE attname = 'channel'"), "0");
        // Such a function would run with its owner's privileges.
        assert_eq!(session.sql("SELECT count(*) FROM pg_proc WHERE prosecdef"), "0");
    });
    reader_cannot_end_a_break(&app, &reader);
}

#[test]
#[ignore = "needs postgres"]
fn schema_of_0_1_8_works_unchanged_and_the_manuals_grants_hide_its_channels() {
    let (server, [app, reader]) = postgres_with_roles();
    server.sql(&book::read(SCHEMA_OF_0_1_8));
    server.sql(
        "GRANT USAGE ON SCHEMA leasehold TO reader; GRANT SELECT ON ALL TABLES IN SCHEMA leasehold TO reader",
    );
    assert_eq!(app.expect("$L run y -- true", 0, ""), "");
    observe(&app, &reader, || {
        reader.exits(0, ["show", "--graph", "x"]);
        assert!(can_notify_a_waiter(&server));
    });

    server.sql(&printed("jobs.md", "GRANT USAGE"));
    observe(&app, &reader, || {
        assert_has(&reader.expect("$L show --graph x > /dev/null", 125, ""), "functions need upgrading");
        server.sql(text(&app.exits(0, ["schema"]).stdout));
        reader.exits(0, ["show", "--graph", "x"]);
        assert!(!can_notify_a_waiter(&server));
    });
}

#[test]
#[ignore = "needs etcd"]
fn etcd_reader_cannot_end_a_hold() {
    let mut server = EtcdServer::builder().args(["--bcrypt-cost", "4"]).start();
    let [writer, reader] = [("writer", "stores/etcd.md"), ("reader", "jobs.md")]
        .map(|(user, page)| TestEnv::with_store(add_etcd_user(&server, user, page)));
    let mut as_reader = server.etcdctl_command();
    as_reader.arg(format!("--user=reader:{APP_PASSWORD}"));
    server.enable_auth("app/");
    observe(&writer, &reader, || {
        let keys = parse_json(server.etcdctl(&["get", "--prefix", "app/x/", "-w", "json"]).as_bytes());
        let lease = format!("{:x}", keys["kvs"][0]["lease"].as_i64().unwrap());
        let output = as_reader.args(["lease", "revoke", &lease]).output().unwrap();
        assert_has(&text(&output.stderr), "permission denied");
    });
    reader_cannot_end_a_break(&writer, &reader);
}

#[test]
#[ignore = "needs consul"]
fn consul_reader_cannot_end_a_hold_and_the_writer_cannot_read_the_admins_token() {
    let agent = ConsulAgent::builder().acl().start();
    let tokens = [("writer", "stores/consul.md"), ("reader", "jobs.md")]
        .map(|(user, page)| agent.token(user, &printed(page, "key_prefix").replace('\n', "\\n")));
    let [writer, reader] = tokens
        .each_ref()
        .map(|token| TestEnv::with_store(format!("consul://:{token}@127.0.0.1:{}/prefix", agent.port())));
    let call = |token: &str, method, path: &str| {
        http::request(agent.port(), method, path, &[("X-Consul-Token", token)], "").unwrap()
    };
    let [writers_token, readers_token] = &tokens;
    eventually("the token is known", || writer.run(["run", "y", "--", "true"]).status.success());
    observe(&writer, &reader, || {
        let session = agent.session_of("prefix/x/.lock").unwrap();
        assert_eq!(call(readers_token, "PUT", &format!("/v1/session/destroy/{session}")).status, 403);
    });
    reader_cannot_end_a_break(&writer, &reader);
    let settings = call(writers_token, "GET", "/v1/agent/self").body;
    assert!(settings.contains("DebugConfig") && !settings.contains(MASTER_TOKEN), "{settings}");
    assert_eq!(call(writers_token, "GET", "/v1/acl/tokens").status, 403);
}
