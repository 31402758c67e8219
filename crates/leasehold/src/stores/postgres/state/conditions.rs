//! Puts the check for a grace period before the ordinary calls.

use crate::stores::postgres::config::PostgresConfig;
use crate::stores::postgres::format::rows::micros;

/// `WHERE` clauses to append to a call. The server evaluates the clause first, and skips the call if it is
/// false. Both clauses are empty without the option `grace`.
#[derive(Debug, Default)]
pub(crate) struct Conditions {
    /// The clause that skips the call during a grace, so that the statement returns no rows.
    pub(crate) unless_in_grace: String,
    /// The clause that starts or ends a grace if that is due, but never skips the call.
    pub(crate) noticing_grace: String,
}

impl Conditions {
    pub(crate) fn new(config: &PostgresConfig) -> Self {
        let Some(length) = config.grace.length() else { return Self::default() };
        let left = format!(" WHERE (SELECT \"{}\".grace_left({}))", config.schema, micros(length));
        Self { unless_in_grace: format!("{left} = 0"), noticing_grace: format!("{left} IS NOT NULL") }
    }
}
