//! A process opens and closes the files of its own database, which drops its POSIX locks on them.

use std::fs;
use std::process::Command;

use crate::common::{LONG, beside, claim, is_lost, open, read_all_files, take, temp_path, until};
use crate::processes::OTHER;
use crate::support::processes::Process;

#[test]
#[cfg_attr(any(not(target_os = "linux"), leasehold_posix), ignore = "needs Linux")]
fn holder_keeps_its_lock_after_reading_the_files() {
    let (directory, path) = temp_path();
    let store = open(&path);
    let held = take(&store, &claim("a"));
    // Closing a second store must not remove the protection of the first.
    drop(open(&path));
    for _ in 0..2 {
        read_all_files(directory.path());
        let mut rival = Process::start(OTHER, "hold", &path, LONG);
        assert!(rival.line().starts_with("Busy"));
        // It would remove the log if it took itself for the last user.
        assert!(rival.child.wait().unwrap().success());
        assert!(!is_lost(&store, &held));
    }
    drop(store);
    until(|| !beside(&path, "-wal").exists());
}

#[test]
#[cfg_attr(any(not(target_os = "linux"), leasehold_posix), ignore = "needs Linux")]
fn index_of_the_log_is_not_reset_under_a_process_that_read_the_files() {
    let (directory, path) = temp_path();
    let _store = open(&path);
    // A process that takes itself for the first user truncates the index.
    let (index, length) = (beside(&path, "-shm"), 1 << 20);
    fs::File::options().write(true).open(&index).unwrap().set_len(length).unwrap();
    read_all_files(directory.path());
    assert_eq!(Process::start(OTHER, "open", &path, LONG).line(), "opened");
    assert_eq!(fs::metadata(&index).unwrap().len(), length);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
fn spawned_program_inherits_no_file_of_the_database() {
    let (_directory, path) = temp_path();
    let store = open(&path);
    let _held = take(&store, &claim("a"));
    let listed = Command::new("ls").args(["-l", "/proc/self/fd/"]).output().unwrap().stdout;
    let listed = String::from_utf8_lossy(&listed);
    assert!(listed.contains("pipe:") && !listed.contains("locks.db"), "{listed}");
}
