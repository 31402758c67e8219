//! Programs as users have them, through the events of an ordinary day. Start with `events.py`.

use leasehold_chaos::postgres::PostgresServer;
use leasehold_chaos::{built, tool};

/// Runs the tests of `with_{program}.py` whose names match `filter`.
fn day(program: &str, filter: &str, variables: &[(&str, String)]) {
    // The tests start it themselves.
    tool("redis-server");
    let file = crate::package().join(format!("tests/ordinary/with_{program}.py"));
    let arguments = ["-m", "pytest", "-q", "-rP", "--basetemp=tmp", "-k", filter, file.to_str().unwrap()];
    crate::python(&crate::main_tools(), &arguments, variables);
}

#[test]
fn quick_celery_with_a_shared_broker() {
    day("celery", "quick and shared", &[]);
}

#[test]
fn quick_celery_with_a_separate_broker() {
    day("celery", "quick and separate", &[]);
}

#[test]
fn celery_retry_waits_for_its_broker() {
    day("celery", "retry_waits", &[]);
}

#[test]
fn quick_pytest() {
    day("pytest", "quick", &[]);
}

#[test]
#[ignore = "takes minutes: scripts/test ordinary"]
fn celery_with_a_shared_broker() {
    day("celery", "full and shared", &[]);
}

#[test]
#[ignore = "takes minutes: scripts/test ordinary"]
fn celery_with_a_separate_broker() {
    day("celery", "full and separate", &[]);
}

#[test]
#[ignore = "takes minutes: scripts/test ordinary"]
fn pytest() {
    day("pytest", "full", &[]);
}

#[test]
#[ignore = "takes minutes: scripts/test ordinary"]
fn django() {
    let postgres = PostgresServer::start();
    day("django", "", &[("POSTGRES", postgres.url())]);
}

#[test]
#[ignore = "takes minutes: scripts/test ordinary"]
fn fastapi() {
    let postgres = PostgresServer::start();
    day("fastapi", "", &[("POSTGRES", postgres.url())]);
}

#[test]
#[ignore = "takes minutes: scripts/test ordinary"]
fn rust() {
    let (postgres, sale) = (PostgresServer::start(), built("LEASEHOLD_TEST_SALE"));
    day("rust", "", &[("POSTGRES", postgres.url()), ("SALE", sale.display().to_string())]);
}

#[test]
#[ignore = "takes minutes: scripts/test ordinary"]
fn cron() {
    day("cron", "", &[]);
}

#[test]
#[ignore = "takes minutes: scripts/test ordinary"]
fn scripts() {
    let path = format!("{}:/usr/sbin:/sbin", std::env::var("PATH").unwrap());
    for (program, package) in [
        ("git", "git"),
        ("gpg", "gpg"),
        ("gpg-agent", "gpg-agent"),
        ("mvn", "maven"),
        ("npm", "npm"),
        ("ssh", "openssh-client"),
        ("sshd", "openssh-server"),
        ("start-stop-daemon", "dpkg"),
        ("tmux", "tmux"),
    ] {
        let is_installed = std::env::split_paths(&path).any(|folder| folder.join(program).exists());
        assert!(is_installed, "{program} is not installed: apt-get install -y {package}");
    }
    let postgres = PostgresServer::start();
    // An older `pg_dump` would refuse this server.
    let pg_dump = postgres.programs().join("pg_dump").display().to_string();
    day("scripts", "", &[("POSTGRES", postgres.url()), ("PG_DUMP", pg_dump)]);
}
