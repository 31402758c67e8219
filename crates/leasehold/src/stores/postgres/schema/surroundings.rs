//! What the catalog says about the schema's place in the application's database.

use tokio_postgres::types::Type;

use crate::clock;
use crate::stores::postgres::client::Connection;
use crate::stores::postgres::config::PostgresConfig;
use crate::stores::postgres::format::rows::{column, malformed};
use crate::types::{Check, Finding, Result};

#[derive(Debug)]
pub(crate) struct Surroundings {
    /// The id of the table of holders, if that exists. A restore changes it.
    pub(crate) identity: Option<i64>,
    /// Whether other schemas have tables.
    pub(crate) has_application: bool,
    /// The publications that are `FOR ALL TABLES`.
    publications: Option<String>,
    /// The role that owns the tables or would create them, if it expires.
    pub(crate) expiring_owner: Option<String>,
    pub(super) role_expires: bool,
    /// The tables whose row-level security has conditions.
    pub(crate) filtered_tables: Option<String>,
}

impl Surroundings {
    pub(crate) async fn read(connection: &Connection, config: &PostgresConfig) -> Result<Self> {
        let (sql, deadline) =
            (include_str!("../sql/diagnose_database.sql"), clock::now().plus(config.timeout));
        let rows = connection.query(sql, &[(&config.schema, Type::TEXT)], deadline).await?;
        let row = rows.first().ok_or_else(malformed)?;
        Ok(Self {
            identity: column(row, "identity")?,
            has_application: column(row, "has_application")?,
            publications: column(row, "publications")?,
            expiring_owner: column(row, "expiring_owner")?,
            role_expires: column(row, "role_expires")?,
            filtered_tables: column(row, "filtered_tables")?,
        })
    }

    /// The warning about a publication that includes the schema's tables, or will.
    pub(crate) fn publication(&self, config: &PostgresConfig) -> Option<Finding> {
        let found = format!("the publication {} is FOR ALL TABLES", self.publications.as_ref()?);
        let meaning = format!(
            "its subscribers stop until they have Leasehold's tables too: copy them with pg_dump \
             --schema-only -n {}, or give Leasehold a database of its own",
            config.schema
        );
        Some(Check("publication").warning(found, meaning))
    }
}
