//! The option `grace`: puts its check before the ordinary calls, and reclaims holds. See `sql/grace.sql`.

use std::borrow::Cow;
use std::time::Duration;

use async_trait::async_trait;

use super::PostgresStore;
use super::config::PostgresConfig;
use super::request::Request;
use super::rows::{Reply, column, malformed, micros};
use super::shared::{Access, StoreContext};
use crate::store::grace::{Reclaim, Reclaimer, marked, other_length};
use crate::store::ledger::Ledger;
use crate::types::{Claim, Error, ErrorKind, Result};

/// Clauses that follow a call. The server evaluates them first, and skips the call if they are false.
/// Both are empty without the option.
#[derive(Debug, Default)]
pub(super) struct Conditions {
    /// During a grace, the statement returns no rows.
    pub(super) unless_in_grace: String,
    /// It only starts or ends a grace.
    pub(super) noticing_grace: String,
}

impl Conditions {
    pub(super) fn new(config: &PostgresConfig) -> Self {
        let Some(length) = config.grace else { return Self::default() };
        let left = format!(" WHERE (SELECT \"{}\".grace_left({}))", config.schema, micros(length));
        Self { unless_in_grace: format!("{left} = 0"), noticing_grace: format!("{left} IS NOT NULL") }
    }
}

/// Fails if the server cannot keep a grace of this length. Starts one if the server may have forgotten.
pub(super) async fn declare(shared: &StoreContext, length: Duration) -> Result<()> {
    let rows = match shared.call(Access::Claim, &format!("grace_left({})", micros(length)), &[]).await {
        Ok(rows) => rows,
        // Every request checks it again.
        Err(error) if error.is_transient() || error.has_passing_cause() => return Ok(()),
        Err(error) => return Err(explained(error)),
    };
    match column::<i64>(rows.first().ok_or_else(malformed)?, "grace_left")? {
        0.. => Ok(()),
        stored => Err(other_length(Duration::from_micros(stored.unsigned_abs()))),
    }
}

/// Says so if the incarnation could not be read.
pub(super) fn explained(error: Error) -> Error {
    let cause = error.cause().map(ToString::to_string).unwrap_or_default();
    if !["pg_walfile_name", "pg_current_wal_lsn", "wal_level"].iter().any(|word| cause.contains(word)) {
        return error;
    }
    Error::new(ErrorKind::Unsupported, format!("grace needs the server's timeline: {cause}"))
        .advise("let the role call pg_walfile_name(pg_current_wal_lsn()), or remove the option")
}

impl PostgresStore {
    /// A claim with its record as it is stored.
    pub(super) fn stored<'a>(&self, claim: &'a Claim) -> Cow<'a, Claim> {
        if self.guarantees.grace.is_none() || claim.name.is_note() {
            return Cow::Borrowed(claim);
        }
        Cow::Owned(claim.clone().with_record(marked(&claim.record).into()))
    }
}

#[async_trait]
impl Reclaimer for PostgresStore {
    fn ledger(&self) -> &Ledger {
        &self.ledger
    }

    async fn grace_left(&self) -> Result<Duration> {
        let Some(length) = self.guarantees.grace else { return Ok(Duration::ZERO) };
        let rows = self.shared.call(Access::Update, &format!("grace_left({})", micros(length)), &[]).await?;
        let left = rows.first().map_or(Ok(0), |row| column::<i64>(row, "grace_left"))?;
        Ok(Duration::from_micros(left.max(0).unsigned_abs()))
    }

    async fn send(&self, Reclaim { claim, token }: &Reclaim) -> Result<Option<Duration>> {
        if self.guarantees.grace.is_none() {
            return Ok(None);
        }
        match self.batcher.submit(Request::reclaim(&self.stored(claim), *token)).await {
            Ok(Reply::Reclaimed(left)) => Ok(Some(left)),
            Ok(Reply::NotHeld) => Ok(None),
            other => Err(self.failure(other, &claim.name)),
        }
    }
}
