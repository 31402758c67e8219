//! Set-up shared by these tests.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use leasehold::clock;
use leasehold::store::{Acquired, Claim, Held, Name, Renewal, Store};
use leasehold::stores::sqlite::{Options, SqliteStore};
use pollster::block_on;
use tempfile::TempDir;

use crate::support::processes::WAIT_TIMEOUT;

pub(crate) const LONG: Duration = Duration::from_secs(3600);

pub(crate) fn temp_path() -> (TempDir, PathBuf) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("locks.db");
    (directory, path)
}

pub(crate) fn open(path: &Path) -> SqliteStore {
    SqliteStore::open(path, &Options::default()).unwrap()
}

#[track_caller]
pub(crate) fn until(mut done: impl FnMut() -> bool) {
    let start = clock::now();
    while !done() {
        assert!(clock::now().since(start) < WAIT_TIMEOUT, "timed out");
        block_on(clock::sleep(Duration::from_millis(5)));
    }
}

pub(crate) fn execute(path: &Path, sql: &str) {
    rusqlite::Connection::open(path).unwrap().execute_batch(sql).unwrap();
}

pub(crate) fn beside(path: &Path, suffix: &str) -> PathBuf {
    PathBuf::from(format!("{}{suffix}", path.display()))
}

pub(crate) fn claim(name: &str) -> Claim {
    Claim::new(Name::new(name).unwrap(), clock::claim_id(), LONG)
}

#[track_caller]
pub(crate) fn take(store: &SqliteStore, claim: &Claim) -> Held {
    match block_on(store.acquire(claim)).unwrap() {
        Acquired::Granted(grant) => Held::new(claim, &grant),
        other => panic!("not granted: {other:?}"),
    }
}

pub(crate) fn is_busy(store: &SqliteStore, name: &str) -> bool {
    matches!(block_on(store.acquire(&claim(name))).unwrap(), Acquired::Busy(_))
}

#[track_caller]
pub(crate) fn is_lost(store: &SqliteStore, held: &Held) -> bool {
    block_on(store.renew(std::slice::from_ref(held))).pop().unwrap().unwrap() == Renewal::Lost
}

/// Whether a thread waits for the lock on this file.
pub(crate) fn has_waiter(gate: &fs::File) -> bool {
    let inode = format!(":{} ", gate.metadata().unwrap().ino());
    let locks = fs::read_to_string("/proc/locks").unwrap();
    locks.lines().any(|line| line.contains("-> FLOCK") && line.contains(&inode))
}

/// Opens, reads and closes the regular files below `directory`, as a backup does.
pub(crate) fn read_all_files(directory: &Path) {
    for path in fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()) {
        if path.is_dir() {
            read_all_files(&path);
        } else if path.is_file() {
            // It may be gone by now.
            let _ = fs::read(path);
        }
    }
}

/// Whether this process has a descriptor of the database.
pub(crate) fn is_open(path: &Path) -> bool {
    let path = fs::canonicalize(path).unwrap();
    let mut descriptors = fs::read_dir("/proc/self/fd").unwrap().flatten();
    descriptors.any(|entry| fs::read_link(entry.path()).is_ok_and(|target| target == path))
}
