//! Helpers shared by these tests.

use leasehold_chaos::postgres::PostgresServer;

use crate::common::{TestEnv, json_lines, text};

/// What `leasehold schema` of 0.1.0 prints.
pub(super) const SCHEMA_OF_0_1_0: &str =
    include_str!("../../../../../leasehold/tests/frozen/0.1.0/postgres.sql");
/// How clients of 0.1.0 to 0.1.11 check the schema. They accept only 1.
pub(super) const SCHEMA_VERSION: &str = "SELECT version FROM \"leasehold\".leasehold_version ORDER BY 1 DESC";
pub(super) const HAS_SCHEMA: &str = "SELECT to_regnamespace('leasehold') IS NOT NULL";

/// An environment whose requests do not time out on a busy machine.
pub(super) fn patient(url: &str) -> TestEnv {
    TestEnv::with_store(format!("{url}{}timeout=20s", if url.contains('?') { '&' } else { '?' }))
}

/// What `doctor` says about `check`, as `severity: found: meaning`. Empty if it says nothing.
pub(super) fn finding(env: &TestEnv, check: &str) -> String {
    let findings = json_lines(&env.run(["doctor", "--json"]).stdout);
    assert!(findings.iter().any(|finding| finding["check"] == "reach"), "{findings:#?}");
    let Some(finding) = findings.iter().find(|finding| finding["check"] == check) else {
        return String::new();
    };
    ["severity", "found", "meaning"].map(|field| finding[field].as_str().unwrap()).join(": ")
}

#[track_caller]
pub(super) fn assert_has(text: &str, parts: &[&str]) {
    assert!(parts.iter().all(|part| text.contains(part)), "{parts:?} in {text:?}");
}

/// The start of a command line for one of PostgreSQL's clients, as the administrator.
pub(super) fn client(server: &PostgresServer, program: &str) -> String {
    format!("{} -d {}", server.programs().join(program).display(), server.url())
}

/// The output of `leasehold schema`.
pub(super) fn schema_sql(env: &TestEnv) -> String {
    text(&env.exits(0, ["schema"]).stdout).to_owned()
}
