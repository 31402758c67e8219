//! Chooses among the revocation lists of one CA.

use std::cmp::Reverse;
use std::time::Duration;

use der::Decode as _;
use der::asn1::{AnyRef, GeneralizedTime, UtcTime};
use rustls::pki_types::CertificateRevocationListDer;

/// Sorts the lists as libpq prefers them: those that are valid `now` first, and then the newest. rustls consults only
/// the first list that covers a certificate.
pub(super) fn sort_by_preference(lists: &mut [CertificateRevocationListDer<'_>], now: Duration) {
    lists.sort_by_cached_key(|list| Reverse(Validity::of(list).map(|it| (it.includes(now), it.this_update))));
}

/// The times of a list, since the Unix epoch.
struct Validity {
    this_update: Duration,
    next_update: Option<Duration>,
}

impl Validity {
    /// Returns `None` for a malformed list, which rustls then refuses.
    fn of(list: &[u8]) -> Option<Self> {
        let parts = Vec::<AnyRef<'_>>::from_der(list).ok()?;
        let [signed_part, _algorithm, _signature] = parts[..] else { return None };
        let fields: Vec<AnyRef<'_>> = signed_part.decode_as().ok()?;
        // No other field of `TBSCertList` is a time (RFC 5280, section 5.1).
        let mut times = fields.into_iter().filter_map(time);
        Some(Self { this_update: times.next()?, next_update: times.next() })
    }

    fn includes(&self, now: Duration) -> bool {
        self.this_update <= now && self.next_update.is_none_or(|end| now < end)
    }
}

fn time(field: AnyRef<'_>) -> Option<Duration> {
    match field.decode_as::<UtcTime>() {
        Ok(time) => Some(time.to_unix_duration()),
        Err(_) => Some(field.decode_as::<GeneralizedTime>().ok()?.to_unix_duration()),
    }
}
