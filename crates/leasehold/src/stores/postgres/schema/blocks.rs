//! Runs the `DO` blocks of the default grace period, which need nothing installed.

use std::time::Duration;

use tokio_postgres::SimpleQueryMessage;
use tokio_postgres::types::Type;

use super::shedlock::Candidates;
use super::sql::{RECLAIM, literal};
use crate::clock;
use crate::stores::postgres::client::Connection;
use crate::stores::postgres::client::error::TEMPORARY_CLASSES;
use crate::stores::postgres::config::PostgresConfig;
use crate::stores::postgres::format::request::Request;
use crate::stores::postgres::format::rows::{column, malformed, micros};
use crate::types::{Error, Result};

/// The settings of `submit`, whose helpers keep the plans that they make here. The commit is asynchronous, unless the
/// block calls `require_flush`.
const SETTINGS: &str = "SET LOCAL plan_cache_mode = force_generic_plan; SET LOCAL enable_seqscan = off; \
    SET LOCAL enable_bitmapscan = off; SET LOCAL enable_nestloop = off; SET LOCAL enable_sort = off; \
    SET LOCAL jit = off; SELECT WHERE current_setting('synchronous_commit') <> 'remote_apply' \
    AND set_config('synchronous_commit', 'off', true) IS NULL";

/// Returns the answer of `sql/default_grace.sql`.
pub(crate) async fn default_grace(
    connection: &Connection,
    config: &PostgresConfig,
    length: Duration,
    may_write: bool,
) -> Result<String> {
    let block = compact(include_str!("../sql/default_grace.sql"))
        .replace("{may_write}", &may_write.to_string())
        .replace("{length}", &micros(length).to_string())
        .replace("{temporary}", TEMPORARY_CLASSES)
        .replace("{schema}", &config.schema);
    run(connection, config, &block).await
}

/// Returns the outcomes of `sql/default_reclaim.sql`, for a period that `ends` at this time of the server, and whose
/// record has this `floor`.
pub(crate) async fn default_reclaim(
    connection: &Connection,
    config: &PostgresConfig,
    ends: Duration,
    floor: u64,
    requests: &[Request],
) -> Result<String> {
    let json = serde_json::to_string(requests).map_err(|error| Error::invalid(error.to_string()))?;
    let block = compact(&include_str!("../sql/default_reclaim.sql").replace("{reclaim}", RECLAIM))
        .replace("{ends}", &micros(ends).to_string())
        .replace("{floor}", &floor.to_string())
        .replace("{mirror}", &mirror(connection, config).await?)
        .replace("{requests}", &literal(&json));
    run(connection, config, &block).await
}

/// ShedLock's table, as a constant. It must be found with the session's search path, which a block does not have.
async fn mirror(connection: &Connection, config: &PostgresConfig) -> Result<String> {
    let candidates = Candidates::new(config);
    if candidates.0.is_empty() {
        return Ok("NULL".to_owned());
    }
    let (table, names) = candidates.argument();
    let sql = format!("SELECT $1, ({table})::oid::text AS mirror");
    let rows = connection.query(&sql, &[(&"", Type::TEXT), names], clock::now().plus(config.timeout)).await?;
    Ok(literal(column(rows.first().ok_or_else(malformed)?, "mirror")?))
}

/// Removes comments and indentation, because a block is sent each time, and may be logged.
fn compact(sql: &str) -> String {
    sql.lines().map(str::trim).filter(|line| !line.starts_with("--")).collect::<Vec<_>>().join("\n")
}

async fn run(connection: &Connection, config: &PostgresConfig, block: &str) -> Result<String> {
    let sql = format!(
        "SET LOCAL search_path = \"{}\", pg_temp; {SETTINGS}; {block}; SELECT current_setting('leasehold.result')",
        config.schema
    );
    let reply = connection.batch(&sql, clock::now().plus(config.timeout)).await?;
    let result = reply.iter().rev().find_map(|message| match message {
        SimpleQueryMessage::Row(row) => row.try_get(0).ok()?,
        _ => None,
    });
    result.map(str::to_owned).ok_or_else(malformed)
}
