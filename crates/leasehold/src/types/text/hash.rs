//! The hash that distributes names. All processes must agree on it, so it can never change.

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// The 64-bit XXH3 of `key`, seeded with that of `family`.
pub(crate) fn stable_hash(family: &[u8], key: &[u8]) -> u64 {
    xxh3_64_with_seed(key, xxh3_64(family))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_matches_reference_values() {
        // The first value is from the XXH3 specification; the others were checked with python-xxhash.
        assert_eq!(xxh3_64(b""), 0x2d06_8005_38d3_94c2);
        let golden = [
            ("", "", 0x412f_1275_e100_17f3),
            ("a", "b", 0xe8b9_79c9_572d_c50c),
            ("redis://a:6379", "tenant:123:report", 0xd01d_9d75_88a3_4335),
        ];
        for (family, key, number) in golden {
            assert_eq!(stable_hash(family.as_bytes(), key.as_bytes()), number, "{family} {key}");
        }
    }
}
