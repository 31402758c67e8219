//! Finds what the role lacks, as statements for an administrator.

use tokio_postgres::error::SqlState;

use super::sql;
use super::surroundings::Surroundings;
use crate::clock;
use crate::stores::postgres::client::Connection;
use crate::stores::postgres::client::error::sqlstate;
use crate::stores::postgres::config::PostgresConfig;
use crate::stores::postgres::format::rows::column;
use crate::types::{Error, Escaped, Result};

/// The remedy for logins that are replaced regularly, such as Vault's.
pub(crate) const USE_A_GROUP: &str =
    "let all logins act as one lasting role: add options=-c%20role%3DGROUP to the URL";

/// The grants that `leasehold schema` prints would let a read-only role lock.
const READER_GRANTS: &str = "the grants for a user who only reads, from \"Managing jobs\" in the manual";

/// What the role was about to do when it was refused.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Intent {
    Lock,
    /// It connected with a deferred set-up, as read-only roles do, but so do some that lock.
    Unknown,
}

impl Intent {
    pub(super) fn of_connecting(config: &PostgresConfig) -> Self {
        if config.setup.is_deferred { Self::Unknown } else { Self::Lock }
    }
}

#[derive(Debug)]
pub(crate) struct MissingRights {
    /// Empty if nothing is missing.
    pub(crate) statements: String,
    /// Whether row-level security hides all rows of a table.
    pub(crate) lacks_policy: bool,
}

impl MissingRights {
    pub(crate) async fn read(connection: &Connection, config: &PostgresConfig) -> Result<Self> {
        let sql = sql::missing_rights(config, "current_user");
        let mut rows = connection.query(&sql, &[], clock::now().plus(config.timeout)).await?;
        rows.retain(|row| !matches!(column(row, "kind"), Ok("optional")));
        let texts = |name| rows.iter().map(|row| column(row, name)).collect::<Result<Vec<&str>>>();
        Ok(Self {
            statements: Escaped(texts("statement")?.join(" ").as_bytes()).to_string(),
            lacks_policy: texts("kind")?.contains(&"policy"),
        })
    }

    pub(super) fn advice(&self, intent: Intent) -> String {
        let cause = if self.lacks_policy { "row-level security hides rows from this role: " } else { "" };
        let ask = "ask an administrator to run the SQL that `leasehold schema` prints for this URL";
        match intent {
            Intent::Lock => format!("{cause}{ask}, or this: {}", self.statements),
            Intent::Unknown => {
                let policy = if self.lacks_policy { ", and a policy FOR SELECT on each table" } else { "" };
                format!(
                    "{cause}a read-only role needs {READER_GRANTS}{policy}; only if this role must lock, {ask}"
                )
            }
        }
    }
}

/// If permission was denied, adds the SQL that an administrator has to run.
pub(crate) async fn explained(
    error: Error,
    intent: Intent,
    connection: &Connection,
    config: &PostgresConfig,
) -> Error {
    if !is_denied(&error) {
        return error;
    }
    let missing = MissingRights::read(connection, config).await.ok();
    let Some(missing) = missing.filter(|missing| !missing.statements.is_empty()) else { return error };
    if Surroundings::read(connection, config).await.is_ok_and(|found| found.role_expires) {
        return error.advise(format!("this role expires, so {USE_A_GROUP}; or {}", missing.advice(intent)));
    }
    error.advise(missing.advice(intent))
}

/// If permission for a read was denied, gives advice that lets the role write nothing.
pub(crate) async fn explained_read(error: Error, connection: &Connection, config: &PostgresConfig) -> Error {
    if !is_denied(&error) {
        return error;
    }
    let installed = super::check(connection, config).await.ok().flatten();
    if installed.is_some_and(|installed| installed.revision < sql::READER_REVISION) {
        return error.advise(format!(
            "the schema's functions need upgrading: ask their owner to run the SQL that `leasehold schema` \
             prints for a role that locks, not for this one, which needs only {READER_GRANTS}"
        ));
    }
    error.advise(format!("to read, it needs {READER_GRANTS}"))
}

fn is_denied(error: &Error) -> bool {
    sqlstate(error) == Some(&SqlState::INSUFFICIENT_PRIVILEGE)
}
