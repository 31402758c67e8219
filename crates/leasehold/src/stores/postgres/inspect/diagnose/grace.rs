//! Says which grace period protects this client, without starting one.

use std::time::Duration;

use crate::clock;
use crate::store::grace::{Reading, advise_option, with_option, without_option};
use crate::stores::postgres::client::Connection;
use crate::stores::postgres::config::PostgresConfig;
use crate::stores::postgres::schema::{self, Functions};
use crate::stores::postgres::state::grace::{explained, left, outdated, stored_length};
use crate::stores::postgres::state::shared::{Access, StoreContext};
use crate::types::{Check, Finding, Result, Severity};

const ASK_THE_OWNER: &str = "let the schema's owner run what `leasehold schema` prints for a URL with grace";
/// Only PgBouncer's admin console shows these settings.
const SLOW_POOLER: &str = "after a failed dial, PgBouncer by default waits 15 s, so a holder can miss the period, and a \
    client of another pooler get its lock. Check that every PgBouncer has server_login_retry=1 and \
    server_connect_timeout=2, which doctor cannot see, or that all clients share one pooler";

pub(super) async fn check(shared: &StoreContext, connection: &Connection, may_forget: bool) -> Vec<Finding> {
    let config = &shared.connector.config;
    let Some(length) = config.grace.length() else {
        return vec![check_default(shared, connection, may_forget).await];
    };
    let verified = verify(connection, config, length).await;
    verified.unwrap_or_else(|error| with_option(length, &Reading { left: Err(error), stored: None }))
}

async fn check_default(shared: &StoreContext, connection: &Connection, may_forget: bool) -> Finding {
    let config = &shared.connector.config;
    shared.default_grace.doubt();
    let protection = match shared.gate(Access::Read).await {
        Ok(gate) => gate.protection(),
        Err(error) => return Check("grace").note(error, "the grace period could not be checked"),
    };
    // A role without the option needs no right to the table.
    let has_table = matches!(schema::grace_functions(connection, config).await, Ok(Some(_)));
    let stored = if has_table { stored_length(connection, config).await.ok().flatten() } else { None };
    let left = read_timeline(connection, config).await.map(|()| Duration::ZERO);
    let (reading, ttl) = (Reading { left, stored }, config.setup.ttl);
    let mut finding = without_option(&protection, &reading, may_forget, ttl);
    if connection.is_pooled && may_forget && finding.severity == Severity::Good {
        let meaning = format!("{SLOW_POOLER}. Otherwise, {}", advise_option(&reading, ttl));
        finding = Check("grace").warning(format!("{}, behind a pooler", finding.found), meaning);
    }
    let recommends_option = finding.meaning.contains("add grace=");
    if recommends_option && !has_table && needs_owner(connection, config).await.unwrap_or(true) {
        finding.meaning = format!("{}. Before that, {ASK_THE_OWNER}", finding.meaning);
    }
    finding
}

/// Whether the schema exists, and this role may add nothing to it.
async fn needs_owner(connection: &Connection, config: &PostgresConfig) -> Result<bool> {
    let name = &config.schema;
    let sql = format!(
        "SELECT 1 FROM pg_namespace WHERE nspname = '{name}' AND NOT has_schema_privilege(oid, 'CREATE')"
    );
    Ok(!connection.query(&sql, &[], clock::now().plus(config.timeout)).await?.is_empty())
}

async fn read_timeline(connection: &Connection, config: &PostgresConfig) -> Result<()> {
    let deadline = clock::now().plus(config.timeout);
    connection
        .query("SELECT pg_walfile_name(pg_current_wal_lsn())", &[], deadline)
        .await
        .map(drop)
        .map_err(explained)
}

async fn verify(connection: &Connection, config: &PostgresConfig, length: Duration) -> Result<Vec<Finding>> {
    read_timeline(connection, config).await?;
    let Some(functions) = schema::grace_functions(connection, config).await? else {
        let found = format!("the schema {} is not set up for grace", config.schema);
        if needs_owner(connection, config).await? {
            return Ok(vec![Check("grace").failure(found, ASK_THE_OWNER)]);
        }
        return Ok(vec![Check(Finding::SCHEMA_ABSENT).note(
            found,
            "take a lock as its owner, or run the output of `leasehold schema`; the first lock waits for one grace",
        )]);
    };
    let stored = stored_length(connection, config).await?;
    let mut findings = with_option(length, &Reading { left: left(connection, config, length).await, stored });
    findings.extend((functions != Functions::Current).then(|| outdated(config)));
    Ok(findings)
}
