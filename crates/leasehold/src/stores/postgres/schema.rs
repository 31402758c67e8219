//! Creates the schema and checks its version.

use std::fmt::Write as _;
use std::time::Duration;

use tokio_postgres::error::SqlState;

use super::config::PostgresConfig;
use super::connection::Connection;
use super::error::sqlstate;
use super::rows::column;
use crate::clock;
use crate::types::{Error, ErrorKind, Result};

/// Entry `n` upgrades version `n` to `n + 1`. Once released, an entry never changes.
const MIGRATIONS: &[&[&str]] = &[&[
    include_str!("sql/tables.sql"),
    include_str!("sql/rules.sql"),
    include_str!("sql/shedlock.sql"),
    include_str!("sql/cleanup.sql"),
    include_str!("sql/requests.sql"),
    include_str!("sql/list.sql"),
    include_str!("sql/settings.sql"),
    include_str!("sql/fence.sql"),
]];

/// Creating tables takes much longer than a request.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(20);

/// The SQL that creates or upgrades the store's schema, for use in your own migrations.
///
/// It is a single statement, which can be run repeatedly and concurrently.
///
/// ```
/// use leasehold::stores::postgres::{PostgresConfig, schema_sql};
/// let config = PostgresConfig::from_url("postgres://app@localhost/shop?lock_schema=locks")?;
/// assert!(schema_sql(&config).contains("CREATE SCHEMA \"locks\""));
/// # Ok::<(), leasehold::Error>(())
/// ```
pub fn schema_sql(config: &PostgresConfig) -> String {
    let mut migrations = String::new();
    for (version, files) in (1..).zip(MIGRATIONS) {
        let _ = writeln!(
            migrations,
            "IF NOT EXISTS (SELECT FROM leasehold_version WHERE version >= {version}) THEN\n\n{}\n\
             INSERT INTO leasehold_version VALUES ({version});\nEND IF;",
            files.join("\n")
        );
    }
    let grant = |table| format!("\n--   GRANT SELECT, INSERT, UPDATE ON {table} TO the_role;");
    include_str!("sql/install.sql")
        .replace("{migrations}", &migrations)
        .replace("{shedlock}", &config.shedlock.as_ref().map(grant).unwrap_or_default())
        .replace("{schema}", &config.schema)
}

/// Brings the schema to the current version. One round trip if it already is.
pub(super) async fn ensure(connection: &Connection, config: &PostgresConfig) -> Result<()> {
    let (schema, current) = (&config.schema, MIGRATIONS.len());
    let mut found = version(connection, config).await?;
    if found < current {
        let deadline = clock::now().plus(INSTALL_TIMEOUT).plus(config.timeout);
        if let Err(error) = connection.batch(&schema_sql(config), deadline).await {
            return Err(with_missing_rights(error, connection, config).await);
        }
        found = version(connection, config).await?;
    }
    if found > current {
        let what = format!("the schema {schema} has version {found}, but this release supports {current}");
        return Err(Error::new(ErrorKind::Rejected, what).advise("upgrade Leasehold"));
    }
    Ok(())
}

/// Whether a statement failed because the schema or its contents do not exist.
pub(super) fn is_missing(error: &Error) -> bool {
    let missing = [SqlState::INVALID_SCHEMA_NAME, SqlState::UNDEFINED_TABLE, SqlState::UNDEFINED_FUNCTION];
    sqlstate(error).is_some_and(|state| missing.contains(state))
}

/// 0 if nothing is installed.
async fn version(connection: &Connection, config: &PostgresConfig) -> Result<usize> {
    let sql = format!("SELECT version FROM \"{}\".leasehold_version ORDER BY 1 DESC", config.schema);
    match connection.query(&sql, &[], clock::now().plus(config.timeout)).await {
        Ok(rows) => {
            let version: i32 = rows.first().map_or(Ok(0), |row| column(row, "version"))?;
            Ok(usize::try_from(version).unwrap_or(0))
        }
        Err(error) if is_missing(&error) => Ok(0),
        Err(error) => Err(with_missing_rights(error, connection, config).await),
    }
}

/// If permission was denied, adds the SQL that an administrator has to run.
async fn with_missing_rights(error: Error, connection: &Connection, config: &PostgresConfig) -> Error {
    if sqlstate(&error) != Some(&SqlState::INSUFFICIENT_PRIVILEGE) {
        return error;
    }
    let deadline = clock::now().plus(config.timeout);
    let rows = connection.query("SELECT quote_ident(current_user) AS role", &[], deadline).await;
    let role = rows.ok().and_then(|rows| column::<String>(rows.first()?, "role").ok());
    let (schema, role) = (&config.schema, role.as_deref().unwrap_or("your_role"));
    error.advise(format!(
        "ask an administrator to run the SQL that `leasehold schema` prints, or this: \
         CREATE SCHEMA IF NOT EXISTS \"{schema}\"; GRANT USAGE, CREATE ON SCHEMA \"{schema}\" TO {role}; \
         GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA \"{schema}\" TO {role};"
    ))
}
