//! Finds ShedLock's table as Java does.
//!
//! The URL's search path is applied in each statement, not to the session, which a pooler may share.

use tokio_postgres::types::Type;

use crate::stores::postgres::client::Param;
use crate::stores::postgres::config::PostgresConfig;

/// The first of the names in `$2` that exists, or else an error that shows the first.
const FIRST_THAT_EXISTS: &str = "coalesce((SELECT found FROM unnest($2) name, to_regclass(\
    CASE WHEN starts_with(name, '\"$user\".') THEN quote_ident(current_user) || substr(name, 8) ELSE name END\
    ) found WHERE found IS NOT NULL LIMIT 1), $2[1]::regclass)";

/// The names that ShedLock's table may have, in order and quoted for SQL. Empty without `shedlock`.
///
/// Statements replace the schema `"$user"`, because only the server knows which role a session assumes.
#[derive(Debug)]
pub(crate) struct Candidates(pub(crate) Vec<String>);

impl Candidates {
    pub(crate) fn new(config: &PostgresConfig) -> Self {
        let Some(table) = &config.shedlock else { return Self(Vec::new()) };
        if config.search_path.is_empty() {
            return Self(vec![table.clone()]);
        }
        let qualified = |schema: &String| format!("\"{}\".{table}", schema.replace('"', "\"\""));
        Self(config.search_path.iter().map(qualified).collect())
    }

    /// An expression for the table, which is null without `shedlock`, and the value of its parameter `$2`.
    pub(crate) fn argument(&self) -> (&'static str, Param<'_>) {
        match &self.0[..] {
            [] => ("$2::regclass", (&None::<&str>, Type::TEXT)),
            [only] if !only.starts_with("\"$user\".") => ("$2::regclass", (only, Type::TEXT)),
            _ => (FIRST_THAT_EXISTS, (&self.0, Type::TEXT_ARRAY)),
        }
    }
}
