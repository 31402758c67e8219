//! Locates, validates and creates the files of a database, and detects when they are replaced.

mod gate;
pub(super) mod liveness;
pub(super) mod open;
mod pairing;
mod registry;
pub(super) mod schema;

use std::ffi::OsString;
use std::fs::{self, File, Metadata, OpenOptions};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use super::platform::{self, FileId, Reach};
use crate::clock;
use crate::types::{Error, Result, ULIMIT_ADVICE};

/// The size of the smallest non-empty SQLite database.
const SMALLEST_DATABASE: u64 = 512;

/// Appends `suffix` to the file name.
pub(super) fn beside(path: &Path, suffix: &str) -> PathBuf {
    let mut longer = OsString::from(path);
    longer.push(suffix);
    longer.into()
}

fn rejected(what: &str, path: &Path) -> Error {
    Error::rejected(format!("{what}: {}", path.display()))
}

/// What to do about a file that cannot be used.
pub(super) fn advice(cause: &io::Error) -> &'static str {
    match cause.kind() {
        io::ErrorKind::PermissionDenied => platform::PERMISSION_ADVICE,
        io::ErrorKind::ReadOnlyFilesystem => "give a path on a file system that can be written",
        io::ErrorKind::StorageFull => "the disk is full: free some space, or use another path",
        io::ErrorKind::QuotaExceeded => "the quota is used up: free some space, or use another path",
        io::ErrorKind::FileTooLarge => "raise the file size limit of this process (ulimit -f)",
        io::ErrorKind::NotFound => "the path does not exist and creating it is disabled",
        // EMFILE has no `ErrorKind`, and the same number on Linux and macOS.
        _ if cause.raw_os_error() == Some(24) => ULIMIT_ADVICE,
        _ => "use another path",
    }
}

fn unusable(path: &Path, source: io::Error) -> Error {
    let advice = advice(&source);
    rejected("the lock database cannot be used", path).caused_by(source).advise(advice)
}

/// The size of a test write. It exceeds what SQLite adds to a file at once: the index of the log grows by 32
/// KiB.
const PROBE: usize = 64 << 10;

/// Returns the system's error if this process cannot write to the database or to new files beside it.
///
/// The database itself is not opened: closing it would drop SQLite's own locks on it.
pub(super) fn check_writable(path: &Path) -> io::Result<()> {
    let longest =
        [path.to_owned(), beside(path, "-wal")].into_iter().filter_map(|file| fs::metadata(file).ok());
    let longest = longest.map(|found| found.len()).max().unwrap_or(0);
    platform::check_limits(path, longest + PROBE as u64)?;
    let probe = beside(path, &format!("-probe-{}", clock::claim_id()));
    let mut file = platform::private().write(true).create_new(true).open(&probe)?;
    let written = file.write_all(&vec![0; PROBE]);
    fs::remove_file(&probe)?;
    written
}

/// Returns the canonical path of the database, creating the file if allowed. Rejects unsuitable files.
///
/// All names of a file must resolve to one path, because the files beside it are derived from the path.
pub(super) fn resolve(path: &Path, create: bool) -> Result<PathBuf> {
    if path.as_os_str().is_empty() {
        return Err(Error::invalid("the path of the lock database is empty"));
    }
    let path = std::path::absolute(path).map_err(|e| unusable(path, e))?;
    reject_network(&path)?;
    match fs::metadata(&path) {
        Ok(found) => {
            reject_non_files(&path, &found)?;
            platform::canonicalize(&path).map_err(|e| unusable(&path, e)).and_then(reject_file_mount)
        }
        Err(e) if e.kind() != io::ErrorKind::NotFound || !create => Err(unusable(&path, e)),
        Err(_) if fs::symlink_metadata(&path).is_ok_and(|found| found.is_symlink()) => {
            Err(rejected("the lock database is a dangling symbolic link", &path)
                .advise("fix or remove the link"))
        }
        Err(_) => create_database(&path),
    }
}

fn reject_non_files(path: &Path, found: &Metadata) -> Result<()> {
    if found.is_dir() {
        return Err(
            rejected("the lock database is a directory", path).advise("give the path of a file in it")
        );
    }
    if !found.is_file() {
        return Err(rejected("the lock database is not a regular file", path).advise("use another path"));
    }
    if (1..SMALLEST_DATABASE).contains(&found.len()) {
        // SQLite would treat such a short file as empty and overwrite it.
        return Err(rejected("the file is not a database", path)
            .advise("it was left untouched: use a separate file for Leasehold"));
    }
    if platform::has_hard_links(path, found) {
        // Each name would get its own write-ahead log.
        return Err(rejected("the lock database has several names (hard links)", path)
            .advise("remove all but one of them"));
    }
    Ok(())
}

/// Rejects a file mounted without its directory, as by `docker run -v /srv/locks.db:/locks.db`. Each side
/// would have its own log and gate, and a lock could have two holders.
fn reject_file_mount(path: PathBuf) -> Result<PathBuf> {
    if platform::is_mount_point(&path) {
        return Err(rejected("the lock database is mounted here by itself, without its directory", &path)
            .advise("mount its directory: the files beside it must be shared too"));
    }
    Ok(path)
}

fn reject_network(path: &Path) -> Result<()> {
    let existing = path.ancestors().find(|ancestor| fs::metadata(ancestor).is_ok()).unwrap_or(Path::new("/"));
    let (name, reach) = platform::file_system(existing).map_err(|e| unusable(existing, e))?;
    if reach != Reach::Network {
        return Ok(());
    }
    Err(rejected(&format!("the lock database is on a network file system ({name})"), path).advise(
        "kernel locks and shared memory do not work across machines: use a local path, or a lock server \
         (redis://...) for locks across machines",
    ))
}

fn create_database(path: &Path) -> Result<PathBuf> {
    let (Some(directory), Some(file)) = (path.parent(), path.file_name()) else {
        return Err(rejected("the lock database has no file name", path).advise("give the path of a file"));
    };
    let opened = platform::create_directories(directory).map_err(|e| unusable(directory, e))?;
    let path = platform::canonicalize(directory).map_err(|e| unusable(directory, e))?.join(file);
    // Open the file only if it is new: closing a file drops the locks that SQLite has on it in this process.
    match opened.create_database(file) {
        Ok(()) => Ok(path),
        Err(e) if e.kind() == io::ErrorKind::AlreadyExists => Ok(path),
        Err(e) => Err(unusable(&path, e)),
    }
}

/// Opens or creates a file that only the database's users can access.
pub(super) fn open_private(path: &Path, database: &Metadata) -> Result<File> {
    open_with(platform::private().create(true).truncate(false), path, database)
}

/// Like `open_private`, but fails if the file exists.
pub(super) fn create_private(path: &Path, database: &Metadata) -> Result<File> {
    open_with(platform::private().create_new(true), path, database)
}

fn open_with(options: &mut OpenOptions, path: &Path, database: &Metadata) -> Result<File> {
    let file = options.read(true).write(true).open(path).map_err(|e| unusable(path, e))?;
    platform::match_database(&file, database);
    Ok(file)
}

/// Creates a private directory, unless it exists.
pub(super) fn private_directory(path: &Path, database: &Metadata) -> Result<()> {
    match platform::create_private_directory(path) {
        Ok(()) => {}
        Err(e) if e.kind() == io::ErrorKind::AlreadyExists && is_directory(path) => {}
        Err(e) => return Err(unusable(path, e)),
    }
    platform::share_directory(path, database).map_err(|e| unusable(path, e))
}

/// Whether `path` is a directory. Symbolic links are not followed.
fn is_directory(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|found| found.is_dir())
}

/// Removes an index whose log or database was deleted. The gate must be held.
///
/// SQLite would trust the stale index for as long as any process has it open.
pub(super) fn remove_stale_index(path: &Path) {
    let index = beside(path, "-shm");
    let has_no_log = || matches!(beside(path, "-wal").try_exists(), Ok(false));
    let is_new = || fs::metadata(path).is_ok_and(|found| found.len() == 0);
    // Check for the index before the other files, because SQLite creates the index last.
    if index.exists() && (has_no_log() || is_new()) {
        // A failed removal is ignored, because SQLite reports an index that it cannot use.
        let _ = fs::remove_file(index);
    }
}

/// Recognises a database that was closed for a while, by its file id and creation time. The id alone could
/// have passed to a new file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Incarnation(FileId, Option<SystemTime>);

impl Incarnation {
    pub(super) fn new(id: FileId, found: &Metadata) -> Self {
        Self(id, found.created().ok())
    }

    pub(super) fn is_at(self, path: &Path) -> bool {
        platform::id_at(path)
            .is_ok_and(|id| fs::metadata(path).is_ok_and(|found| Self::new(id, &found) == self))
    }

    /// Whether `path` leads to an existing file other than this database.
    pub(super) fn is_replaced_at(self, path: &Path) -> bool {
        platform::id_at(path).is_ok_and(|id| id != self.0)
    }
}

/// Detects when the files of the open database are deleted or replaced.
///
/// SQLite would silently continue with files that no other process can reach.
#[derive(Clone, Debug)]
pub(super) struct Identity([(Option<FileId>, PathBuf); 3]);

impl Identity {
    pub(super) fn of(path: &Path) -> Self {
        let files = [path.to_owned(), beside(path, "-wal"), beside(path, "-shm")];
        Self(files.map(|file| (platform::id_at(&file).ok(), file)))
    }

    pub(super) fn is_in_place(&self) -> bool {
        self.0.iter().all(|(noted, path)| noted.is_some() && platform::id_at(path).ok() == *noted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deleted_and_replaced_files_are_detected() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("db");
        for suffix in ["", "-wal", "-shm"] {
            fs::write(beside(&path, suffix), "x").unwrap();
        }
        let identity = Identity::of(&path);
        assert!(identity.is_in_place());
        for suffix in ["", "-wal", "-shm"] {
            let (file, aside) = (beside(&path, suffix), directory.path().join("aside"));
            fs::rename(&file, &aside).unwrap();
            assert!(!identity.is_in_place(), "{suffix} was deleted");
            fs::copy(&aside, &file).unwrap();
            assert!(!identity.is_in_place(), "{suffix} was replaced");
            fs::rename(&aside, &file).unwrap();
            assert!(identity.is_in_place());
        }
    }
}
