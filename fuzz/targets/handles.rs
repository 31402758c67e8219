//! Handles, and the claim ids in them.
#![no_main]

use leasehold::FencingToken;
use leasehold::admin::Handle;
use leasehold::store::{ClaimId, Name};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

libfuzzer_sys::fuzz_target!(|text: &str| {
    check(text);
    // The fuzzer cannot guess a checksum.
    let sum = xxh3_64_with_seed(text.as_bytes(), xxh3_64(b"handle")) >> 32;
    if check(&format!("{text}.{sum:08x}")) {
        assert!(!check(&format!("{text}.{:08x}", sum ^ 1)));
    }
    if let Some(id) = ClaimId::parse(text) {
        assert_eq!(id.to_string(), text);
    }
});

/// Whether `text` is a handle.
fn check(text: &str) -> bool {
    match text.parse::<Handle>() {
        Ok(handle) => {
            assert_eq!(handle.to_string(), text);
            assert!(text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_~%".contains(&byte)));
            assert!(handle.fencing_token().get() <= FencingToken::MAX);
            assert!(Name::new(handle.name().as_bytes()).is_ok());
            true
        }
        Err(error) => {
            // Anyone with a handle can release the lock, so a damaged one is not quoted.
            assert_eq!(Err(error), "".parse::<Handle>());
            false
        }
    }
}
