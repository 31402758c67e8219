//! Formatting and printing.

pub(crate) mod event;
pub(crate) mod json;
pub(crate) mod style;
pub(crate) mod text;

use std::io::Write as _;

/// Writes a message to standard error. Unlike `eprintln!`, it never panics.
pub(crate) fn log(message: &str) {
    // A single write keeps lines from different processes from interleaving.
    let _ = std::io::stderr().write_all(format!("leasehold: {message}\n").as_bytes());
}

pub(crate) fn print(text: &str) -> std::io::Result<()> {
    let mut out = anstream::stdout();
    out.write_all(text.as_bytes())?;
    out.flush()
}
