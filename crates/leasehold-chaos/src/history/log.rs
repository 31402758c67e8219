//! The file that holds a history.

use std::fs::{File, OpenOptions};
use std::io::{Read, Write};
use std::path::Path;

use super::event::{Event, Kind};
use crate::checker::boot_nanos;

/// A history that many processes append to.
#[derive(Debug)]
pub struct Log {
    writer: File,
    reader: File,
    /// The start of a line that is still being written.
    rest: Vec<u8>,
    events: Vec<Event>,
}

impl Log {
    /// Opens or creates the file.
    pub fn open(path: &Path) -> Self {
        let writer =
            OpenOptions::new().append(true).create(true).open(path).expect("the history is writable");
        let reader = File::open(path).expect("the history is readable");
        Self { writer, reader, rest: Vec::new(), events: Vec::new() }
    }

    /// Appends an event that happens now.
    pub fn record(&self, kind: Kind) {
        self.record_at(boot_nanos(), kind);
    }

    /// Appends an event. A single write cannot be interleaved with others.
    pub fn record_at(&self, at: u64, kind: Kind) {
        let line = format!("{}\n", Event { at, kind });
        (&self.writer).write_all(line.as_bytes()).expect("the history is writable");
    }

    /// All events so far, in the order in which they were appended.
    ///
    /// # Panics
    /// If a line is malformed, because skipping it could hide a violation.
    pub fn events(&mut self) -> &[Event] {
        self.reader.read_to_end(&mut self.rest).expect("the history is readable");
        let whole = self.rest.iter().rposition(|byte| *byte == b'\n').map_or(0, |last| last + 1);
        for line in String::from_utf8_lossy(&self.rest[..whole]).lines() {
            self.events.push(Event::parse(line).unwrap_or_else(|| panic!("not an event: {line:?}")));
        }
        self.rest.drain(..whole);
        &self.events
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reader_sees_each_whole_line_of_another_writer_once() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let (mut log, other) = (Log::open(file.path()), Log::open(file.path()));
        other.record_at(1, Kind::Freed(1));
        (&other.writer).write_all(b"2 freed 2").unwrap();
        assert_eq!(log.events(), [Event { at: 1, kind: Kind::Freed(1) }]);
        (&other.writer).write_all(b"3\n").unwrap();
        assert_eq!(log.events()[1..], [Event { at: 2, kind: Kind::Freed(23) }]);
    }
}
