//! The message that calls a waiter.

use std::time::Duration;

use super::reply::parse_token;
use crate::types::{ClaimId, FencingToken, Name};

/// The push message of a hand-off: `1 <claim> <token> <ttl ms> <attempt> <lock>`.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct GrantMessage {
    pub(super) id: ClaimId,
    pub(super) token: FencingToken,
    pub(super) ttl: Duration,
    pub(super) attempt: u64,
    pub(super) name: Name,
}

impl GrantMessage {
    pub(super) fn parse(prefix: &[u8], message: &[u8]) -> Option<Self> {
        let mut parts = message.splitn(6, |byte| *byte == b' ');
        let mut text = || std::str::from_utf8(parts.next()?).ok();
        if text()? != "1" {
            return None;
        }
        let id = ClaimId::parse(text()?)?;
        let token = parse_token(text()?.as_bytes())?;
        let ttl = Duration::from_millis(text()?.parse().ok()?);
        let attempt = text()?.parse().ok()?;
        let name = Name::new(parts.next()?.strip_prefix(prefix)?).ok()?;
        Some(Self { id, token, ttl, attempt, name })
    }
}
