//! Checks that ShedLock's table can be mirrored, and that Java is likely to use the same table and clock.

use tokio_postgres::Row;
use tokio_postgres::types::Type;

use crate::clock;
use crate::stores::postgres::client::Connection;
use crate::stores::postgres::config::PostgresConfig;
use crate::stores::postgres::format::rows::{column, malformed};
use crate::stores::postgres::schema::shedlock::Candidates;
use crate::types::{Check, Finding, Result};

/// The smallest offset of a time zone is an hour, and the newest row may be some minutes old.
const SUSPICIOUS_MINUTES: i64 = 45;

pub(super) async fn check(connection: &Connection, config: &PostgresConfig) -> Vec<Finding> {
    let Some(given) = &config.shedlock else { return Vec::new() };
    findings(connection, config, given).await.unwrap_or_else(|error| {
        let meaning = "ShedLock's table could not be checked; the role needs USAGE on its schema";
        vec![Check("shedlock").failure(error, meaning)]
    })
}

async fn findings(connection: &Connection, config: &PostgresConfig, given: &str) -> Result<Vec<Finding>> {
    let (Candidates(names), deadline) = (Candidates::new(config), || clock::now().plus(config.timeout));
    let failure = |table: &str, found: &str, remedy: &str| {
        let (found, meaning) = (format!("{table} {found}"), format!("requests fail {remedy}"));
        Ok(vec![Check("shedlock").failure(found, meaning)])
    };
    let sql = include_str!("../../sql/diagnose_shedlock.sql");
    let rows = connection.query(sql, &[(&names, Type::TEXT_ARRAY)], deadline()).await?;
    let Some(row) = rows.first() else {
        let remedy = "until it is created or the `shedlock` parameter is corrected";
        return failure(&names.join(" or "), "does not exist", remedy);
    };
    let table: &str = column(row, "name")?;
    if let Some((found, remedy)) = defect(row)? {
        return failure(table, found, &remedy);
    }
    let meaning = "locks also exclude ShedLock, if that uses this table and usingDbTime()";
    let mut findings = vec![Check("shedlock").good(table, meaning)];
    if let Some(others) = column::<Option<&str>>(row, "namesakes")?
        && !given.contains('.')
        && config.search_path.is_empty()
    {
        let meaning = "if Java uses another table, both can hold a lock: write shedlock=SCHEMA.TABLE";
        let found = format!("{table} is used, but there is also {others}");
        findings.push(Check("shedlock table").warning(found, meaning));
    }
    let sql = format!(
        "SELECT round(extract(epoch FROM max(locked_at)::timestamp - timezone('utc', now())) / 60)::bigint \
           AS minutes FROM {table} WHERE locked_by <> '' AND locked_by NOT LIKE 'leasehold:%' \
           AND isfinite(locked_at)"
    );
    let rows = connection.query(&sql, &[], deadline()).await?;
    findings
        .extend(column::<Option<i64>>(rows.first().ok_or_else(malformed)?, "minutes")?.and_then(time_zone));
    Ok(findings)
}

/// What is wrong with the table, and its remedy.
fn defect(row: &Row) -> Result<Option<(&'static str, String)>> {
    if !column::<bool>(row, "has_columns")? {
        let remedy =
            "unless it has name, locked_at, locked_by, and lock_until as a timestamp without time zone";
        return Ok(Some(("lacks ShedLock's default columns", remedy.into())));
    }
    if !column::<bool>(row, "has_key")? {
        return Ok(Some(("has no unique index on name", "until name is its primary key".into())));
    }
    if let Some(columns) = column::<Option<&str>>(row, "required_columns")? {
        let remedy = format!("until these allow nulls or have a default: {columns}");
        return Ok(Some(("has further columns that need a value", remedy)));
    }
    let grant: Option<&str> = column(row, "missing_rights")?;
    Ok(grant.map(|grant| ("is not writable for this role", format!("until an administrator runs: {grant}"))))
}

/// Judges how far Java's newest `locked_at` is ahead of UTC.
fn time_zone(minutes: i64) -> Option<Finding> {
    let (side, meaning) = match minutes {
        SUSPICIOUS_MINUTES.. => (
            "ahead of",
            "Java writes local time, so it takes locks that Leasehold holds: configure usingDbTime()",
        ),
        _ if minutes <= -SUSPICIOUS_MINUTES => (
            "behind",
            "unless no Java job has run since, Java writes local time or uses another table, and both can \
             hold a lock: check usingDbTime() and the table's schema",
        ),
        _ => return None,
    };
    let (hours, minutes) = (minutes.abs() / 60, minutes.abs() % 60);
    let found = format!("Java's newest locked_at is {hours} h {minutes} min {side} UTC");
    Some(Check("shedlock time").warning(found, meaning))
}
