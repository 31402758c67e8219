//! Set-up shared by these tests.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::path::{Path, PathBuf};
use std::time::Duration;

use leasehold::clock;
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
