//! Ownership and permissions of a database's files. Write access to them allows taking any lock.
//!
//! Owners and modes are changed through descriptors: a user could redirect a path while root works on it.

use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File, Metadata, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Component, Path, PathBuf};

use rustix::fs::{Mode, OFlags, mkdirat, openat};
use rustix::io::Errno;

use crate::types::{Check, Finding};

const PRIVATE_FILE: u32 = 0o600;
const PRIVATE_DIRECTORY: u32 = 0o700;
/// The mode of a database that a group shares.
const GROUP_FILE: u32 = 0o660;

/// Opens a directory. On Linux, it need not be readable.
#[cfg(target_os = "linux")]
const SEARCH: OFlags = OFlags::PATH;
#[cfg(not(target_os = "linux"))]
const SEARCH: OFlags = OFlags::DIRECTORY;

/// What to do when permission is denied.
pub(crate) const PERMISSION_ADVICE: &str = "use another path; to share locks between users, keep the file in a directory of their group: \
                                 install -d -g GROUP -m 2770 /var/lib/leasehold";

/// The directory of a new database.
pub(crate) struct Directory {
    handle: File,
    /// The enclosing home directory, if root creates the database for its owner.
    home: Option<Metadata>,
}

/// Creates a directory and its parents. In another user's `HOME` (`sudo -E`), they belong to that user.
pub(crate) fn create_directories(path: &Path) -> io::Result<Directory> {
    let Some((home, below)) = in_foreign_home(path) else {
        create_missing(path)?;
        let handle = rustix::fs::open(path, SEARCH | OFlags::CLOEXEC, Mode::empty())?.into();
        return Ok(Directory { handle, home: None });
    };
    let mut handle = File::open(home)?;
    let home = handle.metadata()?;
    for name in &below {
        let made = mkdirat(&handle, name, Mode::RWXU);
        if made != Err(Errno::EXIST) {
            made?;
        }
        handle =
            openat(&handle, name, OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?
                .into();
        if made.is_ok() {
            undo_umask(&handle, PRIVATE_DIRECTORY);
            copy_owner(&handle, &home);
        }
    }
    Ok(Directory { handle, home: Some(home) })
}

fn create_missing(path: &Path) -> io::Result<()> {
    let missing: Vec<_> = path.ancestors().take_while(|ancestor| !ancestor.is_dir()).collect();
    for directory in missing.into_iter().rev() {
        match create_private_directory(directory) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists && directory.is_dir() => {}
            created => created?,
        }
    }
    Ok(())
}

/// Restores the owner's permissions, where permitted. A umask such as 0177 would leave a database that nobody can use.
fn undo_umask(file: &File, wanted: u32) {
    if let Some(found) = file.metadata().ok().filter(|found| found.mode() & wanted != wanted) {
        let _ = file.set_permissions(Permissions::from_mode(found.mode() | wanted));
    }
}

/// If root is running with another user's `HOME`: that directory, and the canonical `path` relative to it.
fn in_foreign_home(path: &Path) -> Option<(PathBuf, PathBuf)> {
    let home = fs::canonicalize(std::env::home_dir()?).ok()?;
    if !rustix::process::geteuid().is_root() || fs::metadata(&home).ok()?.uid() == 0 {
        return None;
    }
    let existing = path.ancestors().find(|ancestor| ancestor.exists())?;
    let real = fs::canonicalize(existing).ok()?.join(path.strip_prefix(existing).ok()?);
    let below = real.strip_prefix(&home).ok()?.to_owned();
    below.components().all(|part| matches!(part, Component::Normal(_))).then_some((home, below))
}

impl Directory {
    /// Creates an empty database. It is private unless the directory is set up for a group: set-group-ID,
    /// group-writable and not sticky.
    pub(crate) fn create_database(&self, name: &OsStr) -> io::Result<()> {
        let is_for_group = self.handle.metadata()?.mode() & 0o3020 == 0o2020;
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let file = File::from(openat(&self.handle, name, flags, Mode::RUSR | Mode::WUSR)?);
        undo_umask(&file, PRIVATE_FILE);
        if is_for_group {
            file.set_permissions(Permissions::from_mode(GROUP_FILE))?;
        } else if let Some(home) = &self.home {
            copy_owner(&file, home);
        }
        Ok(())
    }
}

/// Creates files for their owner only, and does not follow a symbolic link, with which a user could make root
/// open any file and change its owner.
pub(crate) fn private() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.mode(PRIVATE_FILE).custom_flags(OFlags::NOFOLLOW.bits().cast_signed());
    options
}

pub(crate) fn create_private_directory(path: &Path) -> io::Result<()> {
    DirBuilder::new().mode(PRIVATE_DIRECTORY).create(path)?;
    match rustix::fs::open(path, OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty()) {
        Ok(directory) => undo_umask(&directory.into(), PRIVATE_DIRECTORY),
        // The umask forbids even reading. That does not stop root, so root never uses the path.
        Err(Errno::ACCESS) => fs::set_permissions(path, Permissions::from_mode(PRIVATE_DIRECTORY))?,
        Err(error) => return Err(error.into()),
    }
    Ok(())
}

/// [`match_database`] for a directory.
pub(crate) fn share_directory(path: &Path, database: &Metadata) -> io::Result<()> {
    private().read(true).open(path).map(|directory| match_database(&directory, database))
}

/// Gives every user who can write the database access to this file or directory, where permitted. Skips a
/// file with hard links, which could be any file.
pub(crate) fn match_database(file: &File, database: &Metadata) {
    let Some(found) = file.metadata().ok().filter(|found| found.is_dir() || found.nlink() == 1) else {
        return;
    };
    if (found.uid(), found.gid()) != (database.uid(), database.gid()) {
        copy_owner(file, database);
    }
    let mut write = database.mode() & 0o022;
    if write == 0o020 && !file.metadata().is_ok_and(|now| now.gid() == database.gid()) {
        // Its group is not the one that shares the database.
        write = 0;
    }
    let (read, search) = (write << 1, if found.is_dir() { write >> 1 } else { 0 });
    let mode = found.mode() | PRIVATE_FILE | read | write | search;
    if mode != found.mode() {
        let _ = file.set_permissions(Permissions::from_mode(mode));
    }
}

/// Copies owner and group from another file. Only root can change the owner, and only the owner the group.
///
/// Avoids calls that cannot change anything, because systemd's `SystemCallFilter=~@privileged` kills a process for
/// `fchown`. SQLite itself makes that call for root, so root's unit needs `SystemCallErrorNumber=EPERM` too.
fn copy_owner(file: &File, like: &Metadata) {
    let user = rustix::process::geteuid();
    let copy_group = || fchown(file, None, Some(like.gid()));
    if user.is_root() {
        let _ = fchown(file, Some(like.uid()), Some(like.gid())).or_else(|_| copy_group());
    } else if file.metadata().is_ok_and(|found| found.uid() == user.as_raw() && found.gid() != like.gid()) {
        let _ = copy_group();
    }
}

pub(crate) fn check_permissions(database: &Path) -> Finding {
    let check = Check("file mode");
    let directory = database.parent().and_then(|directory| fs::metadata(directory).ok());
    // Even in a sticky directory, another user can create the write-ahead log while the database is closed.
    let is_exposed = directory.is_some_and(|found| found.mode() & 0o002 != 0);
    match fs::metadata(database).map(|found| found.mode() & 0o777) {
        Ok(mode) if is_exposed => check.warning(
            format!("{mode:04o}, in a world-writable directory"),
            "other users can create the database's files, and so change who holds a lock: use a directory that \
             only its owner or group can write to",
        ),
        Ok(mode) if matches!(mode, 0o600 | 0o400) => {
            check.good(format!("{mode:04o}"), "only its owner can take or read locks")
        }
        Ok(mode @ GROUP_FILE) => check.good(format!("{mode:04o}"), "its owner and its group share the locks"),
        Ok(mode) => {
            check.warning(format!("{mode:04o}"), "other users can read or change who holds a lock: chmod 600")
        }
        Err(error) => check.failure(error, "the file is not accessible"),
    }
}
