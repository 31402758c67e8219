//! Runs the shell examples of docs/concepts/fencing.md verbatim against PostgreSQL.

use std::path::Path;
use std::process::Command;

use leasehold_chaos::postgres::PostgresServer;

use super::book::shell_blocks;

pub(super) const PAGE: &str = "docs/concepts/fencing.md";

const TABLE: &str = "psql -Xc \"CREATE TABLE leasehold_page_reports AS \
                     SELECT 1 AS id, 'empty'::text AS body, 0::bigint AS lock_token\"";

/// The page's shell blocks, which are known by their commands.
struct Examples {
    job: String,
    under_the_lock: String,
}

/// Fails if the page has a block that no test runs.
fn examples() -> Examples {
    let mut blocks = shell_blocks(PAGE);
    let [job, under_the_lock] = ["raise_fence", "leasehold run report"]
        .map(|part| blocks.remove(blocks.iter().position(|it| it.contains(part)).expect(part)));
    assert_eq!(blocks, [""; 0], "no test runs these blocks");
    Examples { job, under_the_lock }
}

/// A shell whose environment points to the database.
struct Shell {
    server: PostgresServer,
    home: tempfile::TempDir,
}

impl Shell {
    /// Returns the script's exit code, stdout and stderr.
    fn run(&self, lines: &str) -> (i32, String, String) {
        let command = Path::new(env!("CARGO_BIN_EXE_leasehold")).parent().unwrap();
        let path = std::env::var("PATH").unwrap();
        let url = self.server.url();
        let (user, rest) = url.strip_prefix("postgres://").unwrap().split_once('@').unwrap();
        let (address, database) = rest.split_once('/').unwrap();
        let (host, port) = address.split_once(':').unwrap();
        let out = Command::new("/bin/sh")
            .args(["-c", lines])
            .env_clear()
            .env("LEASEHOLD_CONFIG", "/dev/null")
            .envs([("PGHOST", host), ("PGPORT", port), ("PGUSER", user), ("PGDATABASE", database)])
            .env("HOME", self.home.path())
            .env("PATH", format!("{}:{path}", command.display()))
            .output()
            .unwrap();
        let [printed, errors] = [out.stdout, out.stderr].map(|text| String::from_utf8(text).unwrap());
        assert_ne!(
            out.status.code(),
            Some(127),
            "{errors} (to install psql: apt-get install -y postgresql-client)"
        );
        (out.status.code().unwrap(), printed.trim().to_owned(), errors)
    }

    /// Runs a script that must succeed, and returns its stdout.
    #[track_caller]
    fn succeed(&self, lines: &str) -> String {
        let (code, printed, errors) = self.run(lines);
        assert_eq!(code, 0, "{lines}\n{errors}");
        printed
    }

    /// Runs a script that must fail with psql's exit code 3.
    #[track_caller]
    fn refused(&self, lines: &str, because: &str) {
        let (code, printed, errors) = self.run(lines);
        assert!(code == 3 && errors.contains(because), "{code}: {lines}\n{printed}\n{errors}");
    }

    fn row(&self) -> String {
        self.succeed("psql -XAt -c 'SELECT body, lock_token FROM leasehold_page_reports'")
    }
}

#[test]
#[ignore = "needs postgres"]
fn fencing_examples_work_as_documented() {
    let shell = Shell { server: PostgresServer::start(), home: tempfile::tempdir().unwrap() };
    let under_the_lock = &examples().under_the_lock;
    assert_eq!(shell.succeed(TABLE), "SELECT 1");
    assert_eq!(shell.succeed(under_the_lock), "UPDATE 1\nUPDATE 1");
    let row = shell.row();
    let (body, token) = row.split_once('|').unwrap();
    assert!(body == "empty, then written under the lock" && token.parse::<u64>().unwrap() > 1, "{row}");
    // A write under the lock also fails, and changes nothing, if a later holder has written.
    shell.succeed(&format!("psql -Xc 'UPDATE leasehold_page_reports SET lock_token = {}'", i64::MAX));
    shell.refused(under_the_lock, "no rows returned");
    assert_eq!(shell.row(), format!("{body}|{}", i64::MAX));
}

#[test]
#[ignore = "needs postgres"]
fn stale_psql_job_commits_nothing_and_fails() {
    let shell = Shell { server: PostgresServer::start(), home: tempfile::tempdir().unwrap() };
    let job = format!("export LEASEHOLD_STORE={}\n{}", shell.server.url(), examples().job);
    let mut admin = shell.server.session();
    admin.sql("CREATE TABLE accounts AS SELECT 0 AS due");
    for isolation in ["read committed", "repeatable read", "serializable"] {
        admin.sql(&format!("ALTER ROLE tester SET default_transaction_isolation = '{isolation}'"));
        shell.succeed(&job);
        shell.succeed(&job);
        admin.sql(&format!("SELECT leasehold.raise_fence('billing', {})", leasehold::FencingToken::MAX));
        shell.refused(&job, "is stale");
        assert_eq!(admin.sql("SELECT due FROM accounts"), "20", "{isolation}");
        admin.sql("DELETE FROM leasehold.fence; UPDATE accounts SET due = 0");
    }
}

#[test]
fn every_shell_block_is_run() {
    examples();
}

#[test]
fn fencing_examples_pass_no_url_as_an_argument() {
    for block in shell_blocks(PAGE) {
        assert!(!block.contains("://") && !block.contains("_URL"), "{block}");
    }
}
