//! Who owns the files of a database, and who else may use them. Write access to them is the right to take every lock.
//!
//! Owners and modes are changed through open files, never by path: a user could redirect a path while root works on it.

use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, fchown};
use std::path::{Component, Path, PathBuf};

use rustix::fs::{Mode, OFlags, mkdirat, openat};
use rustix::io::Errno;

pub(super) const PRIVATE_FILE: u32 = 0o600;
pub(super) const PRIVATE_FOLDER: u32 = 0o700;
/// The mode of a database that a group shares.
pub(super) const GROUP_FILE: u32 = 0o660;

/// What to do when permission is denied.
pub(super) const ADVICE: &str = "give another path; to share locks between users, keep the file in a folder of their group: \
                                 install -d -g GROUP -m 2770 /var/lib/leasehold";

/// The folder of a new database.
pub(super) struct Folder {
    handle: File,
    /// The home that it is in, if root creates the database for that home's owner.
    home: Option<Metadata>,
}

/// Makes a folder and its missing parents. What root makes in another user's `HOME` (`sudo -E`) belongs to that user.
pub(super) fn make_folders(path: &Path) -> io::Result<Folder> {
    let Some((home, below)) = in_anothers_home(path) else {
        DirBuilder::new().recursive(true).mode(PRIVATE_FOLDER).create(path)?;
        // A folder may be writable without being readable.
        let handle = rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?.into();
        return Ok(Folder { handle, home: None });
    };
    let mut handle = File::open(home)?;
    let home = handle.metadata()?;
    for name in &below {
        let made = mkdirat(&handle, name, Mode::from_raw_mode(PRIVATE_FOLDER));
        if made != Err(Errno::EXIST) {
            made?;
        }
        handle =
            openat(&handle, name, OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?
                .into();
        if made.is_ok() {
            give(&handle, &home);
        }
    }
    Ok(Folder { handle, home: Some(home) })
}

/// `HOME` and the way from there to `path`, without links, if this is root and that is the home of another user.
fn in_anothers_home(path: &Path) -> Option<(PathBuf, PathBuf)> {
    let home = fs::canonicalize(std::env::home_dir()?).ok()?;
    if !rustix::process::geteuid().is_root() || fs::metadata(&home).ok()?.uid() == 0 {
        return None;
    }
    let existing = path.ancestors().find(|ancestor| ancestor.exists())?;
    let real = fs::canonicalize(existing).ok()?.join(path.strip_prefix(existing).ok()?);
    let below = real.strip_prefix(&home).ok()?.to_owned();
    below.components().all(|part| matches!(part, Component::Normal(_))).then_some((home, below))
}

impl Folder {
    /// Creates an empty database. It is private, unless the folder is set up for a group: set-group-ID, writable by the group, and not sticky.
    pub(super) fn create_database(&self, name: &OsStr) -> io::Result<()> {
        let is_for_group = self.handle.metadata()?.mode() & 0o3020 == 0o2020;
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let file = File::from(openat(&self.handle, name, flags, Mode::from_raw_mode(PRIVATE_FILE))?);
        if is_for_group {
            file.set_permissions(Permissions::from_mode(GROUP_FILE))?;
        } else if let Some(home) = &self.home {
            give(&file, home);
        }
        Ok(())
    }
}

/// Opens a file or folder beside the database to all who can write the database, as far as this process may. A file with a second name is
/// left alone, since it may be anything.
pub(super) fn match_database(file: &File, database: &Metadata) {
    let Some(found) = file.metadata().ok().filter(|found| found.is_dir() || found.nlink() == 1) else {
        return;
    };
    if (found.uid(), found.gid()) != (database.uid(), database.gid()) {
        give(file, database);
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

/// Sets owner and group to those of another file. Only root can change the owner; a member can change the group.
fn give(file: &File, like: &Metadata) {
    let _ =
        fchown(file, Some(like.uid()), Some(like.gid())).or_else(|_| fchown(file, None, Some(like.gid())));
}
