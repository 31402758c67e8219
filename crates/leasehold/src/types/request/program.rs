//! The name of this process's program, which the records of its claims show.

use std::path::Path;

use super::record::{MAX_RECORD_BYTES, Record};
use crate::types::FirstUse;

/// The key of the metadata that names a claim's program.
pub const PROGRAM_METADATA: &str = "leasehold.command";
const MAX_PROGRAM_BYTES: usize = 100;

static PROGRAM: FirstUse<String> = FirstUse::new();

/// Names the program of an interpreter, whose own name says little. It has no effect after the first claim.
pub fn name_program(path: &str) {
    PROGRAM.get_or_init(|| short_name(path));
}

/// Encodes the record of a claim. The program is added if the record names none, and has room for it.
pub(crate) fn encode_with_program(mut record: Record) -> String {
    if !program().is_empty() && !record.metadata.contains_key(PROGRAM_METADATA) {
        record.metadata.insert(PROGRAM_METADATA.into(), program().into());
        let text = record.encode();
        if text.len() <= MAX_RECORD_BYTES {
            return text;
        }
        record.metadata.remove(PROGRAM_METADATA);
    }
    record.encode()
}

/// Empty if it is unknown.
fn program() -> &'static str {
    PROGRAM.get_or_init(|| short_name(&std::env::args_os().next().unwrap_or_default().to_string_lossy()))
}

fn short_name(path: &str) -> String {
    let name = Path::new(path).file_name().unwrap_or_default().to_string_lossy();
    name[..name.floor_char_boundary(MAX_PROGRAM_BYTES)].to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn program_is_left_out_of_a_full_record() {
        let of = |length| Record { label: Some("x".repeat(length)), ..Record::default() };
        let room = MAX_RECORD_BYTES - of(0).encode().len();
        assert_eq!(encode_with_program(of(room)), of(room).encode());
        assert!(encode_with_program(of(1)).contains(PROGRAM_METADATA));
    }

    #[test]
    fn name_has_no_directory_and_is_bounded() {
        assert_eq!(["/srv/my app/bill", "./bill", "", "/"].map(short_name), ["bill", "bill", "", ""]);
        assert_eq!(short_name(&"請".repeat(99)), "請".repeat(33));
    }
}
