//! Puts the check for a grace period before the ordinary calls.

use crate::stores::postgres::config::PostgresConfig;
use crate::stores::postgres::format::rows::micros;

/// Clauses that follow a call. The server evaluates them first, and skips the call if they are false.
/// Both are empty without the option.
#[derive(Debug, Default)]
pub(crate) struct Conditions {
    /// During a grace, the statement returns no rows.
    pub(crate) unless_in_grace: String,
    /// It only starts or ends a grace.
    pub(crate) noticing_grace: String,
}

impl Conditions {
    pub(crate) fn new(config: &PostgresConfig) -> Self {
        let Some(length) = config.grace else { return Self::default() };
        let left = format!(" WHERE (SELECT \"{}\".grace_left({}))", config.schema, micros(length));
        Self { unless_in_grace: format!("{left} = 0"), noticing_grace: format!("{left} IS NOT NULL") }
    }
}
