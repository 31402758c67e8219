//! Remembers in the gate which database a log belongs to.
//!
//! SQLite applies whatever log it finds. That damages a backup that was moved into place beside the log of the file
//! that it replaced. Both functions need the gate to be held.

use std::fs::{self, File};
use std::io::{Read as _, Seek as _, Write as _};
use std::path::Path;
use std::time::UNIX_EPOCH;

use super::beside;
use crate::stores::sqlite::platform;

/// The database's file number, the log's, and the log's time of creation, because numbers are reused.
type Pairing = [[u8; 8]; 3];

fn found(path: &Path) -> Option<Pairing> {
    let log = beside(path, "-wal");
    let created = fs::metadata(&log).ok()?.created().ok()?.duration_since(UNIX_EPOCH).ok()?;
    let created = u64::try_from(created.as_nanos()).ok().filter(|nanos| *nanos > 0)?;
    Some(
        [platform::id_at(path).ok()?.number, platform::id_at(&log).ok()?.number, created]
            .map(u64::to_le_bytes),
    )
}

fn recorded(mut gate: &File) -> Option<Pairing> {
    let mut pairing = Pairing::default();
    gate.rewind().and_then(|()| gate.read_exact(pairing.as_flattened_mut())).ok()?;
    Some(pairing)
}

/// Records the files that have just been opened. If that fails, their log is never taken for another file's.
pub(crate) fn record(mut gate: &File, path: &Path) {
    // In a shared directory, somebody could have linked another file to the gate's name.
    let is_gate = gate.metadata().is_ok_and(|it| [0, size_of::<Pairing>() as u64].contains(&it.len()));
    if let Some(pairing) = found(path).filter(|pairing| is_gate && recorded(gate) != Some(*pairing)) {
        let _ = gate.rewind().and_then(|()| gate.write_all(pairing.as_flattened()));
    }
}

/// Removes the log if it belongs to a database that has been replaced.
pub(crate) fn remove_foreign_log(gate: &File, path: &Path) -> std::io::Result<()> {
    match found(path).zip(recorded(gate)) {
        Some(([database, log @ ..], [owner, owned @ ..])) if log == owned && database != owner => {
            fs::remove_file(beside(path, "-wal"))
        }
        _ => Ok(()),
    }
}
