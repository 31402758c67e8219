//! The names of Lease objects. All processes must agree on them, so they can never change.

use percent_encoding::{AsciiSet, CONTROLS, percent_encode};

use crate::types::text::percent;
use crate::types::{Name, stable_hash};

const MAX_SUBDOMAIN_BYTES: usize = 253;
const MAX_LABEL_BYTES: usize = 63;
const MAX_SLUG_BYTES: usize = 40;
const HASH_MARK: &str = "-lh-";
const HASH_DIGITS: usize = 32;
const ESCAPED: &AsciiSet = &CONTROLS.add(b' ').add(b'%');

fn is_label_of_any_length(text: &str) -> bool {
    let fits = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    !text.is_empty() && text.bytes().all(fits) && !text.starts_with('-') && !text.ends_with('-')
}

pub(crate) fn is_namespace(text: &str) -> bool {
    text.len() <= MAX_LABEL_BYTES && is_label_of_any_length(text)
}

/// Whether a Lease may have this name.
pub(crate) fn is_subdomain(text: &str) -> bool {
    text.len() <= MAX_SUBDOMAIN_BYTES && text.split('.').all(is_label_of_any_length)
}

/// The lock's own name if Kubernetes accepts it, so that other programs find the Lease. Otherwise its letters and
/// digits, and a hash.
pub(crate) fn object_name(name: &Name) -> String {
    let bytes = name.as_bytes();
    let looks_hashed =
        |text: &str| text.rsplit_once(HASH_MARK).is_some_and(|(_, end)| end.len() == HASH_DIGITS);
    if let Ok(text) = std::str::from_utf8(bytes)
        && is_subdomain(text)
        && !looks_hashed(text)
    {
        return text.to_owned();
    }
    let words = bytes.split(|byte| !byte.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    let mut slug = words.map(String::from_utf8_lossy).collect::<Vec<_>>().join("-").to_ascii_lowercase();
    slug.truncate(MAX_SLUG_BYTES);
    let slug = if slug.is_empty() { "lock" } else { slug.trim_end_matches('-') };
    let [high, low] = [b"kubernetes 1", b"kubernetes 2"].map(|family| stable_hash(family, bytes));
    format!("{slug}{HASH_MARK}{high:016x}{low:016x}")
}

/// The lock's name as text.
pub(crate) fn encode(name: &Name) -> String {
    percent_encode(name.as_bytes(), ESCAPED).to_string()
}

pub(crate) fn decode(text: &str) -> Option<Name> {
    Name::stored(percent::decode(text)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(name: impl AsRef<[u8]>) -> String {
        object_name(&Name::new(name).unwrap())
    }

    #[test]
    fn valid_names_are_kept() {
        for name in ["a", "kube-scheduler", "a.b-c.7", &"x".repeat(253), "a-lh-1"] {
            assert_eq!(of(name), name);
        }
    }

    #[test]
    fn other_names_become_valid_and_distinct_and_can_be_read_back() {
        let (long, hashed, cut) = ("x".repeat(254), of("Report"), format!("{} B", "a".repeat(39)));
        let texts =
            ["Report", "report!", "a_b", "a..b", "-a", "a-.b", "..", "é", "%41", &long, &hashed, &cut];
        let mut seen = std::collections::BTreeSet::new();
        for bytes in texts.map(str::as_bytes).into_iter().chain([&b"\xff\0"[..]]) {
            let (name, object) = (Name::new(bytes).unwrap(), of(bytes));
            assert!(is_label_of_any_length(&object) && object.len() < 80, "{object}");
            assert!(object.as_bytes() != bytes && seen.insert(object), "{name}");
            assert_eq!(decode(&encode(&name)), Some(name));
        }
        assert_eq!(of("Stock:7"), "stock-7-lh-fd82a6d532632c0c1d248f548ba6eaae");
    }
}
