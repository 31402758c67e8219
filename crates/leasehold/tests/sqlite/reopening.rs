//! After the files are deleted or replaced, holders lose their locks and a store does what a new process would.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, symlink};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use leasehold::admin::{Query, Severity};
use leasehold::store::{Binding, Name, Renewal, Store};
use leasehold::stores::sqlite::{Options, SqliteStore, suspend_for_fork};
use leasehold::{ErrorKind, Locks, clock};
use pollster::block_on;

use crate::common::{LONG, beside, claim, execute, is_busy, is_lost, is_open, open, take, temp_path, until};
use crate::processes::OTHER;
use crate::support::own_process::{is_isolated, test_path};
use crate::support::processes::{Process, WAIT_TIMEOUT};

#[track_caller]
fn assert_busy_for_a_new_process(path: &Path) {
    let answer = Process::start(OTHER, "hold", path, LONG).line();
    assert!(answer.starts_with("Busy"), "{answer}");
}

#[test]
fn waiter_takes_over_after_the_directory_is_deleted() {
    let (directory, _) = temp_path();
    let path = directory.path().join("state/locks.db");
    let holder = open(&path);
    let held = take(&holder, &claim("a"));
    let standby = Locks::over(Arc::new(open(&path))).unwrap();
    let mutex = standby.mutex("a").ttl(Duration::from_secs(9));
    let waiter = std::thread::spawn(move || {
        block_on(clock::timeout_at(clock::now().plus(WAIT_TIMEOUT), mutex.lock())).unwrap()
    });
    until(|| block_on(holder.inspect(&Query::One(held.name.clone()))).unwrap().items[0].waiters == 1);
    // In one step, so that the waiter cannot open a directory that is half deleted.
    fs::rename(path.parent().unwrap(), directory.path().join("trash")).unwrap();
    let _guard = waiter.join().unwrap().unwrap();
    assert!(is_lost(&holder, &held));
    assert_busy_for_a_new_process(&path);
    // A job must inherit the liveness file that other processes look at.
    let inherited = standby.liveness_file().unwrap().metadata().unwrap().ino();
    let mut files = fs::read_dir(beside(&path, "-live")).unwrap().flatten();
    assert!(files.any(|file| file.metadata().is_ok_and(|found| found.ino() == inherited)));
}

#[test]
fn holder_loses_its_lock_and_the_store_works_on_after_any_file_is_deleted() {
    for suffixes in [&[""][..], &["-wal"], &["-shm"], &["-wal", "-shm"], &["", "-wal", "-shm", "-gate"]] {
        let (_directory, path) = temp_path();
        // The idle store has the old files open too, and SQLite shares the index within a process.
        let (store, idle) = (open(&path), open(&path));
        // This process keeps the old index in use.
        let mut sleeper = Process::start(OTHER, "hold", &path, LONG);
        let _token = sleeper.token();
        let old = take(&store, &claim("old"));
        for suffix in suffixes {
            fs::remove_file(beside(&path, suffix)).unwrap();
        }
        assert!(!is_busy(&store, "new"), "{suffixes:?}");
        sleeper.kill();
        let new = take(&store, &claim("a"));
        assert!(is_lost(&store, &old) && !is_lost(&store, &new), "{suffixes:?}");
        assert_busy_for_a_new_process(&path);
        assert!(is_busy(&idle, "a"), "{suffixes:?}");
        let findings = block_on(store.diagnose());
        assert!(findings.iter().all(|found| found.severity != Severity::Failure), "{findings:?}");
    }
}

#[test]
fn holder_loses_its_lock_even_if_the_replacement_has_it() {
    let (directory, path) = temp_path();
    let store = open(&path);
    let held = take(&store, &claim("a").with_binding(Binding::Expiry));
    let copy = directory.path().join("copy");
    execute(&path, "PRAGMA wal_checkpoint(TRUNCATE)");
    fs::copy(&path, &copy).unwrap();
    fs::rename(&copy, &path).unwrap();
    assert!(is_busy(&store, "a"));
    assert!(is_lost(&store, &held));
}

#[test]
fn holder_loses_its_lock_if_the_file_is_replaced_while_a_fork_has_it_closed() {
    if !is_isolated(test_path!("holder_loses_its_lock_if_the_file_is_replaced_while_a_fork_has_it_closed")) {
        return;
    }
    for has_begun_to_reopen in [false, true] {
        let (directory, path) = temp_path();
        let store = open(&path);
        let held = [take(&store, &claim("a").with_binding(Binding::Expiry))];
        let copy = directory.path().join("copy");
        execute(&path, "PRAGMA wal_checkpoint(TRUNCATE)");
        fs::copy(&path, &copy).unwrap();
        let suspended = suspend_for_fork();
        let mut renewal = store.renew(&held);
        if has_begun_to_reopen {
            // The worker finds the old file in place, and then waits for the end of the fork.
            let soon = clock::now().plus(Duration::from_millis(200));
            assert!(block_on(clock::timeout_at(soon, &mut renewal)).is_none());
        }
        fs::rename(&copy, &path).unwrap();
        drop(suspended);
        assert!(matches!(block_on(renewal)[..], [Ok(Renewal::Lost)]), "{has_begun_to_reopen}");
        let _new = take(&store, &claim("b"));
        assert!(is_busy(&open(&path), "b") && is_lost(&store, &held[0]));
    }
}

#[test]
fn store_follows_a_link_once_it_leads_to_another_database() {
    if !is_isolated(test_path!("store_follows_a_link_once_it_leads_to_another_database")) {
        return;
    }
    for is_forking in [false, true] {
        let (directory, _) = temp_path();
        let [old, restored, link] = ["old", "restored", "current"].map(|name| directory.path().join(name));
        fs::create_dir(&old).unwrap();
        symlink(&old, &link).unwrap();
        let path = link.join("locks.db");
        let store = open(&path);
        let held = take(&store, &claim("a"));
        fs::remove_file(&link).unwrap();
        assert!(!is_lost(&store, &held), "no other process can get the lock yet");
        if is_forking {
            drop(suspend_for_fork());
        }
        let other = open(&restored.join("locks.db"));
        symlink(&restored, &link).unwrap();
        let _new = take(&store, &claim("b"));
        assert!(is_busy(&other, "b") && is_lost(&store, &held));
    }
}

#[test]
fn restored_backup_does_not_get_the_log_of_the_file_that_it_replaces() {
    let (directory, path) = temp_path();
    let (store, backup) = (open(&path), directory.path().join("backup"));
    let _saved = take(&store, &claim("saved").with_binding(Binding::Expiry));
    execute(&path, "PRAGMA wal_checkpoint(TRUNCATE)");
    fs::copy(&path, &backup).unwrap();
    let _later = take(&store, &claim("later").with_binding(Binding::Expiry));
    fs::rename(&backup, &path).unwrap();
    if fs::metadata(&path).unwrap().created().is_err() {
        // As the manual says for such a file system.
        fs::remove_file(format!("{}-wal", path.display())).unwrap();
    }
    assert!(is_busy(&store, "saved"));
    assert!(!is_busy(&store, "later"));
}

#[test]
fn only_a_claim_or_a_listing_creates_the_database_again() {
    let (directory, _) = temp_path();
    let path = directory.path().join("state/locks.db");
    let store = open(&path);
    let visitor = SqliteStore::open(&path, &Options::default().with_create(false)).unwrap();
    let held = take(&store, &claim("a"));
    fs::remove_dir_all(path.parent().unwrap()).unwrap();
    assert!(is_lost(&store, &held));
    let released = block_on(store.release(&held)).unwrap_err();
    for error in [released, block_on(visitor.acquire(&claim("a"))).unwrap_err()] {
        assert!(error.kind() == ErrorKind::Rejected && error.to_string().contains("deleted"), "{error}");
    }
    let findings = block_on(store.diagnose());
    assert!(findings.iter().any(|found| found.severity == Severity::Failure && found.check == "reach"));
    assert!(!path.parent().unwrap().exists());
    assert!(block_on(store.inspect(&Query::One(Name::new("a").unwrap()))).unwrap().items[0].holder.is_none());
    let _held = take(&visitor, &claim("a"));
    assert!(is_busy(&store, "a"));
}

#[test]
fn replacement_that_a_new_process_would_reject_is_rejected_until_it_is_removed() {
    let (directory, path) = temp_path();
    let store = open(&path);
    let text = directory.path().join("text");
    fs::write(&text, "x").unwrap();
    fs::rename(&text, &path).unwrap();
    let error = block_on(store.acquire(&claim("a"))).unwrap_err();
    assert!(error.kind() == ErrorKind::Rejected && error.to_string().contains("not a database"), "{error}");
    fs::remove_file(&path).unwrap();
    let _held = take(&store, &claim("a"));
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
fn closing_does_not_write_a_deleted_log_into_the_database() {
    let (_directory, path) = temp_path();
    let store = open(&path);
    let _held = take(&store, &claim("a"));
    let before = fs::read(&path).unwrap();
    // Others may have changed the database through a new log.
    fs::remove_file(beside(&path, "-wal")).unwrap();
    drop(store);
    until(|| !is_open(&path));
    assert!(fs::read(&path).unwrap() == before, "it was changed");
}
