//! The advice for a user that lacks a permission.

use leasehold_chaos::postgres::PostgresServer;
use leasehold_chaos::servers::RedisServer;

use crate::common::{TestEnv, text};
use crate::stores::permissions::{GRACE, add_user, as_user, rule};
use crate::stores::readers::printed;
use crate::stores::servers::assert_has;

#[test]
#[ignore = "needs redis"]
fn url_with_replicas_names_the_missing_permission() {
    let server = RedisServer::start();
    add_user(&server, &rule("stores/redis.md"));
    server.end_grace(GRACE);
    let url = format!("{}?prefix=lock:&grace={GRACE:?}&replicas=1", as_user(&server.url(), "locks"));
    let error = TestEnv::with_store(url).expect("$L run -n x -- true", 125, "");
    assert_has(&error, "ACL SETUSER locks +wait");
    assert!(!error.contains("doctor"), "{error}");
}

/// The error of a read that is refused. It must offer no statement, and point to the reader's grants.
fn refusal(reader: &TestEnv, read: &str) -> String {
    let error = reader.expect(&format!("$L {read} > /dev/null"), 125, "");
    assert!(!error.contains("GRANT") && !error.contains("CREATE POLICY"), "{error}");
    assert_has(&error, "a user who only reads");
    error
}

#[test]
#[ignore = "needs postgres"]
fn refused_read_advises_no_write_and_the_changelog_takes_writes_back() {
    let server = PostgresServer::start();
    server.sql("CREATE ROLE app LOGIN; CREATE ROLE reader LOGIN");
    let [app, reader] =
        ["app", "reader"].map(|role| TestEnv::with_store(server.url_as(role) + "?timeout=20s"));
    server.sql(text(&app.exits(0, ["schema"]).stdout));
    refusal(&reader, "ls");

    server.sql(text(&reader.exits(0, ["schema"]).stdout));
    reader.exits(0, ["run", "y", "--", "true"]);
    server.sql(&printed("../../CHANGELOG.md", "REVOKE ALL"));
    server.sql(&printed("jobs.md", "GRANT USAGE"));
    reader.exits(0, ["ls"]);
    reader.exits(125, ["run", "y", "--", "true"]);

    server.sql("REVOKE SELECT ON leasehold.holder FROM reader");
    let error = refusal(&reader, "ls");
    assert!(!error.contains("leasehold schema"), "{error}");
    server.sql("ALTER TABLE leasehold.leasehold_version ENABLE ROW LEVEL SECURITY");
    assert_has(&refusal(&reader, "ls"), "a policy FOR SELECT");
}
