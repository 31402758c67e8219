//! The files of the embedded store: modes, paths, migrations and unusable files.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::Path;
use std::time::Duration;

use leasehold::Released;
use leasehold::admin::{Finding, Query, Severity};
use leasehold::clock;
use leasehold::store::{Acquired, Binding, Name, Store};
use leasehold::stores::sqlite::{Options, SqliteStore, default_path};
use leasehold::{Error, ErrorKind, NoneIfBusy};
use pollster::block_on;

use crate::common::{beside, claim, execute, has_waiter, is_busy, open, take, temp_path, until};

fn open_error(path: &Path) -> Error {
    let error = SqliteStore::open(path, &Options::default()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Rejected, "{error}");
    assert!(error.advice().is_some(), "{error}");
    error
}

fn mode(path: impl AsRef<Path>) -> u32 {
    fs::metadata(path).unwrap().mode() & 0o7777
}

#[test]
fn every_file_is_private() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("deep/er/locks.db");
    let store = open(&path);
    let _held = take(&store, &claim("a"));
    let live = beside(&path, "-live");
    for private in [path.parent().unwrap(), &directory.path().join("deep"), &live] {
        assert_eq!(mode(private), 0o700, "{}", private.display());
    }
    for suffix in ["", "-wal", "-shm", "-gate"] {
        assert_eq!(mode(beside(&path, suffix)), 0o600, "{suffix}");
    }
    let liveness_files: Vec<_> = fs::read_dir(&live).unwrap().map(|entry| entry.unwrap().path()).collect();
    assert_eq!(liveness_files.len(), 1);
    assert_eq!(mode(&liveness_files[0]), 0o600);
    assert_eq!(&*store.location(), format!("sqlite:{}", fs::canonicalize(&path).unwrap().display()));
    assert!(default_path().unwrap().ends_with(".local/state/leasehold/locks.db"));
}

/// Otherwise the owner of a database could make root open any file and change its owner.
#[test]
fn symlink_beside_the_database_is_rejected() {
    for (suffix, target) in [("-gate", "file"), ("-live", "directory")] {
        let (directory, path) = temp_path();
        drop(open(&path));
        let target = directory.path().join(target);
        fs::write(directory.path().join("file"), "").unwrap();
        fs::create_dir(directory.path().join("directory")).unwrap();
        let aside = beside(&path, suffix);
        until(|| fs::remove_file(&aside).is_ok() || fs::remove_dir(&aside).is_ok());
        symlink(&target, &aside).unwrap();
        // Only root can change the owner, but the link is rejected for every user.
        let _ = std::os::unix::fs::chown(&path, Some(12_345), Some(12_345));
        let owner = fs::metadata(&target).unwrap().uid();
        let error = open_error(&path);
        assert!(error.to_string().contains(suffix), "{error}");
        assert_eq!(fs::metadata(&target).unwrap().uid(), owner);
    }
}

#[test]
fn dropped_store_leaves_only_the_database_and_the_gate() {
    let (directory, path) = temp_path();
    let store = open(&path);
    let held = take(&store, &claim("a"));
    assert_eq!(block_on(store.release(&held)).unwrap(), Released::Released);
    drop(store);
    // Dropping waits only briefly for the cleanup.
    let left = || {
        let mut names: Vec<_> = fs::read_dir(directory.path())
            .unwrap()
            .map(|e| e.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        (names, fs::read_dir(beside(&path, "-live")).unwrap().count())
    };
    until(|| left() == (["locks.db", "locks.db-gate", "locks.db-live"].map(String::from).to_vec(), 0));
}

#[test]
fn foreign_files_are_rejected_and_left_untouched() {
    let (directory, path) = temp_path();
    let foreign = directory.path().join("foreign.db");
    execute(
        &foreign,
        "PRAGMA journal_mode = WAL; CREATE TABLE orders (id INTEGER); INSERT INTO orders VALUES (1)",
    );
    let text = directory.path().join("text");
    fs::write(&text, "#!/bin/sh\necho no database, and longer than the header of one\n".repeat(40)).unwrap();
    let short = directory.path().join("short");
    fs::write(&short, "x").unwrap();
    for (file, reason) in
        [(&foreign, "another program"), (&text, "not a database"), (&short, "not a database")]
    {
        let before = fs::read(file).unwrap();
        let error = open_error(file);
        assert!(error.to_string().contains(reason), "{error}");
        assert_eq!(fs::read(file).unwrap(), before);
        assert!(!beside(file, "-gate").exists() && !beside(file, "-live").exists());
    }
    // Even with a leftover gate beside it.
    let late = directory.path().join("late.db");
    execute(&late, "CREATE TABLE orders (id INTEGER)");
    fs::write(beside(&late, "-gate"), "").unwrap();
    let before = fs::read(&late).unwrap();
    assert!(open_error(&late).to_string().contains("another program"));
    assert_eq!(fs::read(&late).unwrap(), before, "its journal mode is as it was");
    drop(open(&path));
    execute(&path, "PRAGMA user_version = 3");
    let error = open_error(&path);
    assert!(error.to_string().contains("newer"), "{error}");
}

/// Schema version 1, verbatim.
const FIRST_SCHEMA: &str = "
    PRAGMA journal_mode = WAL;
    CREATE TABLE locks (
        name BLOB NOT NULL PRIMARY KEY,
        token INTEGER NOT NULL,
        claim BLOB,
        boot BLOB,
        expires INTEGER,
        lifeline BLOB,
        granted INTEGER,
        record TEXT
    ) STRICT, WITHOUT ROWID;
    CREATE TABLE withdrawn (
        claim BLOB NOT NULL PRIMARY KEY,
        boot BLOB NOT NULL,
        until INTEGER NOT NULL
    ) STRICT, WITHOUT ROWID;
    PRAGMA application_id = 0x4c734864;
    PRAGMA user_version = 1;
";

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
fn schema_version_1_is_migrated_in_place() {
    let (_directory, path) = temp_path();
    execute(&path, FIRST_SCHEMA);
    // An unbound hold and a tombstone, as version 1 wrote them.
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap().trim().replace('-', "");
    let far = i64::MAX / 2;
    let (old, gone) = (claim("old").with_binding(Binding::Expiry), claim("new"));
    execute(
        &path,
        &format!(
            "INSERT INTO locks VALUES (CAST('old' AS BLOB), 77, x'{}', x'{boot}', {far}, NULL, 5, '{{}}');
             INSERT INTO withdrawn VALUES (x'{}', x'{boot}', {far})",
            old.id, gone.id
        ),
    );
    let stores: Vec<_> = (0..2).map(|_| open(&path)).collect();
    assert!(is_busy(&stores[1], "old"));
    let held = take(&stores[0], &old);
    assert_eq!(held.token.map(leasehold::FencingToken::get), Some(77), "the same claim has its grant");
    assert_eq!(block_on(stores[0].acquire(&gone)).unwrap_err().kind(), ErrorKind::Rejected);
    // Queueing now works.
    let next = claim("old").with_queue(true);
    let waiting = block_on(stores[1].acquire(&next)).unwrap();
    assert!(matches!(&waiting, Acquired::Queued(ticket) if ticket.ahead() == Some(0)), "{waiting:?}");
    assert_eq!(block_on(stores[0].release(&held)).unwrap(), Released::Released);
    assert!(take(&stores[1], &next).token > held.token);
}

/// A row that the early 0.1.0 has written lacks `began`, or has that of an earlier grant.
#[test]
fn holds_without_their_boot_time_are_respected_across_containers() {
    let (_directory, path) = temp_path();
    drop(open(&path));
    execute(&path, "ALTER TABLE locks DROP COLUMN began");
    let older = rusqlite::Connection::open(&path).unwrap();
    older.busy_timeout(Duration::from_secs(10)).unwrap();
    // The statement of that release, verbatim.
    let mut grant = older
        .prepare(
            "INSERT INTO locks (name, token, claim, boot, expires, lifeline, granted, record, line, spare) \
             VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10) \
             ON CONFLICT (name) DO UPDATE SET token = ?2, claim = ?3, boot = ?4, expires = ?5, lifeline = ?6, \
             granted = ?7, record = ?8, line = ?9, spare = ?10",
        )
        .unwrap();
    let store = open(&path);
    // A grant from before a reboot, whose `began` that statement does not overwrite.
    let again = "in a container, again";
    assert_eq!(block_on(store.release(&take(&store, &claim(again)))).unwrap(), Released::Released);
    execute(&path, "UPDATE locks SET began = began - 86400000000");
    let now = clock::read();
    let micros = |span: Duration| i64::try_from(span.as_micros()).unwrap();
    let expires = micros(now.boot.after_boot()) + 60_000_000;
    let mut grant_at = |name: &str, granted: i64| {
        let values = (name.as_bytes(), 1, [1; 16], [2; 16], expires, None::<[u8; 24]>, granted, "{}", 0, 0);
        grant.execute(values).unwrap();
    };
    grant_at("in a container", micros(now.wall));
    grant_at(again, micros(now.wall));
    grant_at(
        "before the machine was restarted",
        micros(now.wall) - micros(now.boot.after_boot()) - 1_000_000,
    );
    assert!(is_busy(&store, "in a container"));
    assert!(is_busy(&store, again));
    assert!(!is_busy(&store, "before the machine was restarted"));
}

/// The early 0.1.0 accepted such URLs and created such files.
#[test]
fn file_named_with_a_carriage_return_keeps_its_locks_when_renamed() {
    let (directory, path) = temp_path();
    let old = directory.path().join("old.db\r");
    let claim = claim("a").with_binding(Binding::Expiry);
    assert!(matches!(block_on(open(&old).acquire(&claim)).unwrap(), Acquired::Granted(_)));
    let error = block_on(leasehold::connect(&format!("sqlite:{}", old.display()))).unwrap_err().to_string();
    assert!(error.contains("stop them all and rename the file") && !error.contains('%'), "{error}");
    fs::rename(&old, &path).unwrap();
    let locks = block_on(leasehold::connect(&format!("sqlite:{}", path.display()))).unwrap();
    assert!(block_on(locks.mutex("a").try_lock()).none_if_busy().unwrap().is_none(), "it is held");
}

#[test]
fn only_regular_files_are_accepted() {
    let (directory, path) = temp_path();
    assert!(open_error(directory.path()).to_string().contains("directory"));
    symlink("nowhere", directory.path().join("dangling")).unwrap();
    assert!(open_error(&directory.path().join("dangling")).to_string().contains("dangling symbolic"));
    let pipe = directory.path().join("pipe");
    assert!(std::process::Command::new("mkfifo").arg(&pipe).status().unwrap().success());
    assert!(open_error(&pipe).to_string().contains("regular"));
    fs::write(directory.path().join("file"), "").unwrap();
    let _ = open_error(&directory.path().join("file/below.db"));
    drop(open(&path));
    fs::hard_link(&path, directory.path().join("second")).unwrap();
    assert!(open_error(&path).to_string().contains("hard link"));
    let empty = SqliteStore::open(Path::new(""), &Options::default()).unwrap_err();
    assert_eq!(empty.kind(), ErrorKind::Invalid);
    let missing = directory.path().join("missing.db");
    let error = SqliteStore::open(&missing, &Options::default().with_create(false)).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Rejected);
    assert!(!missing.exists());
}

#[test]
fn two_paths_to_one_file_are_one_database() {
    let (directory, path) = temp_path();
    let store = open(&path);
    let _held = take(&store, &claim("a"));
    let link = directory.path().join("link.db");
    symlink(&path, &link).unwrap();
    fs::create_dir(directory.path().join("sub")).unwrap();
    let detour = directory.path().join("sub/.././locks.db");
    for other in [link, detour] {
        assert!(is_busy(&open(&other), "a"), "{}", other.display());
    }
    assert!(!beside(&directory.path().join("link.db"), "-gate").exists());
}

#[test]
fn damaged_database_is_rejected() {
    let (_directory, path) = temp_path();
    let store = open(&path);
    for number in 0..200 {
        let _held = take(&store, &claim(&number.to_string()));
    }
    drop(store);
    until(|| !beside(&path, "-wal").exists());
    let whole = fs::read(&path).unwrap();
    let mut garbled = whole.clone();
    garbled[4096..].iter_mut().for_each(|byte| *byte = byte.wrapping_mul(31).wrapping_add(7));
    let mut header = whole.clone();
    header[..16].fill(b'?');
    for damaged in [&garbled[..], &whole[..5000], &header[..]] {
        fs::write(&path, damaged).unwrap();
        let _ = open_error(&path);
        assert!(fs::read(&path).unwrap() == damaged, "it was changed");
    }
    fs::write(&path, whole).unwrap();
    let seven = block_on(open(&path).inspect(&Query::One(Name::new("7").unwrap()))).unwrap();
    assert!(seven.items[0].last_token.is_some());
}

#[test]
fn diagnose_reports_every_check() {
    let (_directory, path) = temp_path();
    let store = open(&path);
    // In a container the file is on an overlay, which gets a warning.
    let is_ours = |found: &Finding| found.found != "overlayfs";
    let found = || block_on(store.diagnose()).into_iter().filter(is_ours);
    let worst = || found().max_by_key(|found| found.severity).unwrap();
    let checks: Vec<_> = block_on(store.diagnose()).into_iter().map(|found| found.check).collect();
    let expected = [
        "reach",
        "file system",
        "file mode",
        "journal mode",
        "integrity",
        "free space",
        "boot id",
        "liveness",
        "round trip",
    ];
    assert_eq!(checks, expected);
    assert_eq!(worst().severity, Severity::Good, "{:?}", worst());
    fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
    assert_eq!((worst().severity, &*worst().check), (Severity::Warning, "file mode"));
    fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
    fs::remove_dir_all(beside(&path, "-live")).unwrap();
    assert_eq!(worst().check, "liveness");
}

#[test]
fn try_lock_times_out_at_a_blocked_gate() {
    let (_directory, path) = temp_path();
    let locks = leasehold::Locks::over(std::sync::Arc::new(open(&path))).unwrap();
    // Like a process that is stopped in mid-transaction.
    let gate = fs::File::open(beside(&path, "-gate")).unwrap();
    gate.lock().unwrap();
    let error = block_on(locks.mutex("a").try_lock()).none_if_busy().unwrap_err();
    // The request never started.
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    assert!(error.to_string().contains("gate"), "{error}");
    gate.unlock().unwrap();
    assert!(block_on(locks.mutex("a").lock()).is_ok(), "it works once the gate is free");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
fn opening_waits_while_another_process_creates_the_database() {
    let (_directory, path) = temp_path();
    // SQLite locks a new file while it switches it to WAL mode.
    let maker = rusqlite::Connection::open(&path).unwrap();
    let gate = fs::File::create(beside(&path, "-gate")).unwrap();
    gate.lock().unwrap();
    maker.execute_batch("BEGIN EXCLUSIVE").unwrap();
    let opening = std::thread::spawn({
        let path = path.clone();
        move || drop(open(&path))
    });
    until(|| has_waiter(&gate));
    maker.execute_batch("ROLLBACK").unwrap();
    gate.unlock().unwrap();
    opening.join().unwrap();
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
fn database_is_closed_with_the_gate_held() {
    let (_directory, path) = temp_path();
    let store = open(&path);
    let _ = take(&store, &claim("a"));
    let liveness_file = fs::read_dir(beside(&path, "-live")).unwrap().next().unwrap().unwrap().path();
    let gate = fs::File::open(beside(&path, "-gate")).unwrap();
    gate.lock().unwrap();
    drop(store);
    // The last connection to close locks the file, so no other may be reading it.
    until(|| has_waiter(&gate));
    assert!(beside(&path, "-wal").exists(), "it is open");
    // Its locks are free without the gate. A child of another test shares the descriptor until it calls exec.
    until(|| fs::File::open(&liveness_file).unwrap().try_lock().is_ok());
    gate.unlock().unwrap();
    until(|| !beside(&path, "-wal").exists());
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
fn opening_fails_if_the_database_is_replaced_meanwhile() {
    let (directory, path) = temp_path();
    drop(open(&path));
    let gate = fs::File::open(beside(&path, "-gate")).unwrap();
    gate.lock().unwrap();
    let opening = std::thread::spawn({
        let path = path.clone();
        move || SqliteStore::open(&path, &Options::default())
    });
    until(|| has_waiter(&gate));
    let aside = directory.path().join("aside");
    fs::rename(&path, &aside).unwrap();
    fs::copy(&aside, &path).unwrap();
    gate.unlock().unwrap();
    let error = opening.join().unwrap().unwrap_err();
    assert!(error.kind() == ErrorKind::Unavailable && error.to_string().contains("replaced"), "{error}");
    drop(open(&path));
}
