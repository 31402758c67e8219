//! Declares the option `grace` to the server, and reads its record. See `sql/grace.sql`.

use std::time::Duration;

use super::shared::{Access, StoreContext};
use crate::clock;
use crate::store::grace::other_length;
use crate::stores::postgres::client::Connection;
use crate::stores::postgres::config::PostgresConfig;
use crate::stores::postgres::format::rows::{micros, number};
use crate::stores::postgres::schema::{self, Functions};
use crate::types::{Check, Error, ErrorKind, Finding, Result};

/// Fails if the server cannot keep a grace. Starts one if the server may have forgotten.
pub(crate) async fn declare(shared: &StoreContext, length: Duration) -> Result<()> {
    let config = &shared.connector.config;
    let declared = async {
        let connection = shared.connector.connection(shared.deadline()).await?;
        if schema::ensure_grace(&connection, config).await? != Functions::Current {
            config.warn(outdated(config));
        }
        shared.call(Access::Claim, &format!("grace_left({})", micros(length)), &[]).await?;
        if let Some(warning) = other_length(length, stored_length(&connection, config).await?) {
            config.warn(warning);
        }
        Ok::<_, Error>(())
    };
    match declared.await {
        // Every request checks it again.
        Err(error) if error.is_transient() || error.has_passing_cause() => Ok(()),
        declared => declared.map_err(explained),
    }
}

pub(crate) fn outdated(config: &PostgresConfig) -> Finding {
    Check("functions of the grace").warning(
        format!("the schema {} still counts a grace from the server's start", config.schema),
        "a replacement that was started early can grant a held lock: take a lock as the schema's owner, or run the \
         output of `leasehold schema`",
    )
}

pub(crate) async fn stored_length(
    connection: &Connection,
    config: &PostgresConfig,
) -> Result<Option<Duration>> {
    evaluate(connection, config, "length").await
}

/// The rest of the grace, without starting one that is due.
pub(crate) async fn left(
    connection: &Connection,
    config: &PostgresConfig,
    length: Duration,
) -> Result<Duration> {
    let name = &config.schema;
    let left = format!(
        "CASE WHEN incarnation = \"{name}\".incarnation(xmin::text) \
         THEN least(greatest(ends - \"{name}\".clock(), 0), length) ELSE greatest(length, {}) END",
        micros(length)
    );
    match evaluate(connection, config, &left).await {
        // Without a schema, all locks are free.
        Err(error) if schema::is_missing(&error) => {
            Ok(schema::check(connection, config).await?.map_or(Duration::ZERO, |_| length))
        }
        left => Ok(left?.unwrap_or(length)),
    }
}

/// Evaluates an SQL expression for the record, if there is one.
async fn evaluate(connection: &Connection, config: &PostgresConfig, span: &str) -> Result<Option<Duration>> {
    let sql = format!("SELECT {span} AS span FROM \"{}\".grace", config.schema);
    let rows = connection.query(&sql, &[], clock::now().plus(config.timeout)).await?;
    Ok(rows.first().map_or(Ok(None), |row| number(row, "span"))?.map(Duration::from_micros))
}

/// Says so if the incarnation could not be read.
pub(crate) fn explained(error: Error) -> Error {
    let cause = error.cause().map_or_default(ToString::to_string);
    if !["pg_walfile_name", "pg_current_wal_lsn", "wal_level"].iter().any(|word| cause.contains(word)) {
        return error;
    }
    Error::new(ErrorKind::Unsupported, format!("grace needs the server's timeline: {cause}"))
        .advise("let the role call pg_walfile_name(pg_current_wal_lsn()), or do without the option")
}
