//! Declares the option `grace` to the server. See `sql/grace.sql`.

use std::time::Duration;

use super::rows::{column, malformed, micros};
use super::shared::{Access, StoreContext};
use crate::store::grace::other_length;
use crate::types::{Error, ErrorKind, Result};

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
