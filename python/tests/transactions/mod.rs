//! The forms of `docs/guides/transactions.md`, judged by the rows that they leave. Start with `races.py`.

#[path = "replicas/with_sqlx.rs"]
mod with_sqlx;

use leasehold_chaos::postgres::PostgresServer;
use leasehold_chaos::servers::RedisServer;

/// Runs the races whose names match `filter`, with the Python of `target/test-tools/{tools}`.
fn races(tools: &str, filter: &str) {
    let (redis, postgres) = (RedisServer::builder().rented("").start(), PostgresServer::start());
    let file = crate::package().join("tests/transactions/races.py");
    let program = std::env::current_exe().unwrap().display().to_string();
    let arguments =
        ["-m", "pytest", "-q", "--basetemp=tmp", "--maxfail=5", "-k", filter, file.to_str().unwrap()];
    crate::python(
        tools,
        &arguments,
        &[("REDIS", redis.url()), ("POSTGRES", postgres.url()), ("PROGRAM", program)],
    );
}

#[test]
fn django_pays_once_despite_a_slow_commit() {
    races(&crate::main_tools(), "django-django-postgres-slow_commit or old_below_atomic-postgres");
}

#[test]
#[ignore = "uses SQLAlchemy and Django's pool: scripts/test transactions"]
fn cancelled_requests_keep_their_sessions() {
    let postgres = PostgresServer::start();
    let file = crate::package().join("tests/transactions/cancellations.py");
    let arguments = ["-m", "pytest", "-q", "--basetemp=tmp", file.to_str().unwrap()];
    crate::python("transactions", &arguments, &[("POSTGRES", postgres.url())]);
}

#[test]
#[ignore = "uses SQLAlchemy and MariaDB: scripts/test transactions"]
fn forms_keep_the_data_right() {
    // `conftest.py` starts this test again for each Rust replica.
    if std::env::var_os("LEASEHOLD_TEST_REPLICA").is_some() {
        with_sqlx::serve().unwrap();
    } else {
        races("transactions", "");
    }
}
