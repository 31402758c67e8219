//! Properties that the fuzz checks of all stores share. `scripts/fuzz` runs the checks, and the unit tests
//! replay their seeds.

use super::check_mode;
use crate::types::{Error, Escaped, Holder, Record};

/// The longest description of a foreign holder, however large its value is.
const MAX_DESCRIPTION_BYTES: usize = 1024;

#[track_caller]
pub(crate) fn assert_printable(text: &str) {
    assert_eq!(Escaped(text.as_bytes()).to_string(), text, "unsafe on a terminal");
}

#[track_caller]
pub(crate) fn assert_valid_error(error: &Error) {
    assert_printable(&error.to_string());
}

/// A holder is either a claim or has a short, printable description.
#[track_caller]
pub(crate) fn assert_valid_holder(holder: &Holder) {
    assert!(check_mode(holder.mode).is_ok(), "{holder:?}");
    assert_ne!(holder.id.is_some(), holder.foreign.is_some(), "{holder:?}");
    if let Some(description) = &holder.foreign {
        assert_printable(description);
        assert!(description.len() <= MAX_DESCRIPTION_BYTES, "{description}");
    }
}

/// The stored form of a record, or text that is none.
pub(crate) fn encoded(record: Option<&Record>) -> String {
    record.map_or_default(Record::encode)
}

/// Runs `check` on every line of `fuzz/seeds/TARGET`.
#[cfg(test)]
pub(crate) fn replay(target: &str, check: fn(&[u8])) {
    let path = format!("{}/../../fuzz/seeds/{target}", env!("CARGO_MANIFEST_DIR"));
    let seeds = std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{path}: {error}"));
    assert!(!seeds.is_empty(), "{path}");
    for seed in seeds.lines() {
        check(seed.replace("\\n", "\n").as_bytes());
    }
}
