//! Recommends or verifies the option `grace`, without starting one.

use std::time::Duration;

use crate::clock;
use crate::store::grace::{finding, other_length};
use crate::stores::postgres::config::PostgresConfig;
use crate::stores::postgres::connection::Connection;
use crate::stores::postgres::grace::explained;
use crate::stores::postgres::rows::number;
use crate::stores::postgres::schema;
use crate::types::{Check, Finding, Result};

pub(super) async fn check(connection: &Connection, config: &PostgresConfig, may_forget: bool) -> Finding {
    let Some(length) = config.grace else {
        // A role without the option needs no right to the table.
        let has_table = schema::has_grace(connection, config).await.unwrap_or(false);
        let stored = if has_table { read(connection, config, "length").await.ok().flatten() } else { None };
        return finding(None, stored, may_forget);
    };
    let verified = verify(connection, config, length).await;
    verified.unwrap_or_else(|error| Check("grace").failure(explained(error), "no locks can be acquired"))
}

async fn verify(connection: &Connection, config: &PostgresConfig, length: Duration) -> Result<Finding> {
    let (name, deadline) = (&config.schema, clock::now().plus(config.timeout));
    connection.query("SELECT pg_walfile_name(pg_current_wal_lsn())", &[], deadline).await?;
    if !schema::has_grace(connection, config).await? {
        return Ok(Check(Finding::SCHEMA_ABSENT).note(
            format!("the schema {name} is not set up for grace"),
            "take a lock as its owner, or run the output of `leasehold schema`; the first lock waits for one grace",
        ));
    }
    if let Some(stored) = read(connection, config, "length").await?.filter(|stored| *stored != length) {
        return Err(other_length(stored));
    }
    let left = format!(
        "(SELECT coalesce(\"{name}\".grace_end(grace, \"{name}\".incarnation(xmin::text), now) - now, 0) \
         FROM \"{name}\".clock() now)"
    );
    Ok(finding(Some((length, read(connection, config, &left).await?.unwrap_or(length))), None, true))
}

/// Evaluates an SQL expression for the record, if there is one.
async fn read(connection: &Connection, config: &PostgresConfig, span: &str) -> Result<Option<Duration>> {
    let sql = format!("SELECT {span} AS span FROM \"{}\".grace", config.schema);
    let rows = connection.query(&sql, &[], clock::now().plus(config.timeout)).await?;
    Ok(rows.first().map_or(Ok(None), |row| number(row, "span"))?.map(Duration::from_micros))
}
