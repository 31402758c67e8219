//! Ownership and permissions of a database's files. Write access to them allows taking any lock.
//!
//! Owners and modes are changed through descriptors: a user could redirect a path while root works on it.

use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, fchown};
use std::path::{Component, Path, PathBuf};

use rustix::fs::{Mode, OFlags, mkdirat, openat};
use rustix::io::Errno;

pub(super) const PRIVATE_FILE: u32 = 0o600;
pub(super) const PRIVATE_DIRECTORY: u32 = 0o700;
/// The mode of a database that a group shares.
pub(super) const GROUP_FILE: u32 = 0o660;

/// What to do when permission is denied.
pub(super) const ADVICE: &str = "use another path; to share locks between users, keep the file in a directory of their group: \
                                 install -d -g GROUP -m 2770 /var/lib/leasehold";

/// The directory of a new database.
pub(super) struct Directory {
    handle: File,
    /// The enclosing home directory, if root creates the database for its owner.
    home: Option<Metadata>,
}

/// Creates a directory and its parents. In another user's `HOME` (`sudo -E`), they belong to that user.
pub(super) fn create_directories(path: &Path) -> io::Result<Directory> {
    let Some((home, below)) = in_foreign_home(path) else {
        DirBuilder::new().recursive(true).mode(PRIVATE_DIRECTORY).create(path)?;
        // A directory can be writable without being readable.
        let handle = rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?.into();
        return Ok(Directory { handle, home: None });
    };
    let mut handle = File::open(home)?;
    let home = handle.metadata()?;
    for name in &below {
        let made = mkdirat(&handle, name, Mode::from_raw_mode(PRIVATE_DIRECTORY));
        if made != Err(Errno::EXIST) {
            made?;
        }
        handle =
            openat(&handle, name, OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?
                .into();
        if made.is_ok() {
            copy_owner(&handle, &home);
        }
    }
    Ok(Directory { handle, home: Some(home) })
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
    pub(super) fn create_database(&self, name: &OsStr) -> io::Result<()> {
        let is_for_group = self.handle.metadata()?.mode() & 0o3020 == 0o2020;
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let file = File::from(openat(&self.handle, name, flags, Mode::from_raw_mode(PRIVATE_FILE))?);
        if is_for_group {
            file.set_permissions(Permissions::from_mode(GROUP_FILE))?;
        } else if let Some(home) = &self.home {
            copy_owner(&file, home);
        }
        Ok(())
    }
}

/// Gives every user who can write the database access to this file or directory, where permitted. Skips a
/// file with hard links, which could be any file.
pub(super) fn match_database(file: &File, database: &Metadata) {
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
    let mode = found.mode() | read | write | search;
    if mode != found.mode() {
        let _ = file.set_permissions(Permissions::from_mode(mode));
    }
}

/// Copies owner and group from another file. Only root can change the owner.
fn copy_owner(file: &File, like: &Metadata) {
    let _ =
        fchown(file, Some(like.uid()), Some(like.gid())).or_else(|_| fchown(file, None, Some(like.gid())));
}
