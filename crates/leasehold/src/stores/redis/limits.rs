//! The limits on TTLs.

use std::time::Duration;

use crate::types::{Error, Result};

pub(super) const MIN_TTL: Duration = Duration::from_millis(10);

pub(super) const MAX_TTL: Duration = Duration::from_secs(366 * 24 * 3600);

pub(super) fn checked_ttl(ttl: Duration) -> Result<u64> {
    if !(MIN_TTL..=MAX_TTL).contains(&ttl) {
        return Err(Error::invalid(format!("a TTL of {ttl:?} is out of range: 10 ms to 366 days on Redis")));
    }
    Ok(u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX))
}
