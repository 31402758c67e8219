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

    pub(super) fn advice(&self) -> String {
        let cause = if self.lacks_policy { "row-level security hides rows from this role: " } else { "" };
        format!(
            "{cause}ask an administrator to run the SQL that `leasehold schema` prints for this URL, or \
             this: {}",
            self.statements
        )
    }
}

/// If permission was denied, adds the SQL that an administrator has to run.
pub(crate) async fn explained(error: Error, connection: &Connection, config: &PostgresConfig) -> Error {
    if sqlstate(&error) != Some(&SqlState::INSUFFICIENT_PRIVILEGE) {
        return error;
    }
    let missing = MissingRights::read(connection, config).await.ok();
    let Some(missing) = missing.filter(|missing| !missing.statements.is_empty()) else { return error };
    if Surroundings::read(connection, config).await.is_ok_and(|found| found.role_expires) {
        return error.advise(format!("this role expires, so {USE_A_GROUP}; or {}", missing.advice()));
    }
    error.advise(missing.advice())
}
