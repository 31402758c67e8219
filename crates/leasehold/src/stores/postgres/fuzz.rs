//! Fuzz checks of the parsers for PostgreSQL. Each panics if a property does not hold.

use super::format::rows::HandOff;
use crate::types::FencingToken;

/// Reads `bytes` as the payload of a notification.
pub fn replies(bytes: &[u8]) {
    let Some(HandOff { claim, grant, attempt }) = HandOff::parse(&String::from_utf8_lossy(bytes)) else {
        return;
    };
    assert!((1..=FencingToken::MAX).contains(&grant.token.get()), "{grant:?}");
    let again = HandOff::parse(&format!("{claim} {} {} {attempt}", grant.token, grant.ttl.as_micros()));
    assert_eq!(again.map(|again| (again.claim, again.grant, again.attempt)), Some((claim, grant, attempt)));
}

#[cfg(test)]
mod tests {
    #[test]
    fn seeds_pass() {
        crate::store::fuzz::replay("server_replies", super::replies);
    }
}
