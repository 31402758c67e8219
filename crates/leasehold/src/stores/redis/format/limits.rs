//! The limits on TTLs and records.

use std::time::Duration;

use super::values::MODE_FIELD;
use crate::types::{Claim, Error, Result};

pub(crate) const MIN_TTL: Duration = Duration::from_millis(10);

pub(crate) const MAX_TTL: Duration = Duration::from_secs(366 * 24 * 3600);

pub(crate) fn checked_ttl(ttl: Duration) -> Result<u64> {
    if !(MIN_TTL..=MAX_TTL).contains(&ttl) {
        return Err(Error::invalid(format!("a TTL of {ttl:?} is out of range: 10 ms to 366 days on Redis")));
    }
    Ok(u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX))
}

/// Rejects a record that is too large, or that the scripts would read as a mode.
pub(crate) fn check_record(claim: &Claim) -> Result<()> {
    if claim.record.as_bytes().starts_with(MODE_FIELD) {
        return Err(Error::invalid("the claim's record starts with the reserved field lh-mode"));
    }
    crate::store::check_record(claim)
}
