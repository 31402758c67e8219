//! Reads generic Redis replies.

use std::time::Duration;

use redis::Value;

use crate::clock::collections::HashMap;

/// The `PTTL` of a key without an expiry.
pub(crate) const NO_EXPIRY: i64 = -1;
/// The `PTTL` of a missing key.
pub(crate) const NO_KEY: i64 = -2;

/// Converts a `PTTL` reply; `None` if the key is missing or has no expiry.
pub(crate) fn remaining(ms: i64) -> Option<Duration> {
    u64::try_from(ms).ok().map(Duration::from_millis)
}

/// Converts the `PTTL` reply for a lease that a script has just read; `None` if it has no expiry.
///
/// A missing key has nothing left. On Kvrocks, time goes on during a script:
/// 1. the script reads the lock's value, which is that of the claim that is sent again;
/// 2. the key expires, and `PTTL` finds none;
/// 3. another claim takes the lock, so the first must not count as granted.
pub(crate) fn lease_left(ms: i64) -> Option<Duration> {
    (ms != NO_EXPIRY).then(|| remaining(ms).unwrap_or_default())
}

/// The text of a scalar reply.
pub(crate) fn text(value: &Value) -> Option<String> {
    match value {
        Value::BulkString(bytes) => Some(String::from_utf8_lossy(bytes).into_owned()),
        Value::SimpleString(text) | Value::VerbatimString { text, .. } => Some(text.clone()),
        Value::Okay => Some("OK".into()),
        Value::Int(number) => Some(number.to_string()),
        _ => None,
    }
}

/// The fields of a map reply, or of its RESP2 form, a flat list.
pub(crate) fn fields(reply: &Value) -> HashMap<String, String> {
    let pair = |key, value| Some((text(key)?, text(value)?));
    match reply {
        Value::Array(parts) => {
            parts.as_chunks::<2>().0.iter().filter_map(|parts| pair(&parts[0], &parts[1])).collect()
        }
        Value::Map(pairs) => pairs.iter().filter_map(|(key, value)| pair(key, value)).collect(),
        _ => HashMap::default(),
    }
}

pub(crate) fn server_time(reply: &Value) -> Option<Duration> {
    let Value::Array(parts) = reply else { return None };
    let mut parts = parts.iter().map(|part| text(part)?.parse::<u64>().ok());
    let seconds = Duration::from_secs(parts.next()??);
    // Envoy's microseconds count from the epoch, so they include the seconds.
    seconds.checked_add(Duration::from_micros(parts.next()?? % 1_000_000))
}
