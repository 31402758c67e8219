//! Detects dead processes. Each open store holds a kernel lock on its own liveness file.
//!
//! Children that inherit the descriptor share the lock, and the kernel releases it when the last of them
//! exits. Process ids would not work: containers share directories but not pids.

use std::cell::RefCell;
use std::fs::{self, File, Metadata, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::clock;
use crate::clock::collections::HashMap;
use crate::stores::sqlite::files;
use crate::stores::sqlite::platform::{self, FileId};
use crate::types::{Error, Result};

const PIPE_SUFFIX: &str = ".bell";

/// Identifies a process by its liveness file: 16 random bytes, then the inode number.
///
/// The inode prevents an unlocked copy, such as a restored backup, from being mistaken for a dead process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct LivenessId([u8; 24]);

impl LivenessId {
    fn new(random: [u8; 16], inode: u64) -> Self {
        let mut id = [0; 24];
        id[..16].copy_from_slice(&random);
        id[16..].copy_from_slice(&inode.to_be_bytes());
        Self(id)
    }

    pub(crate) fn as_bytes(&self) -> &[u8; 24] {
        &self.0
    }

    pub(crate) fn from_bytes(bytes: &[u8]) -> Option<Self> {
        bytes.try_into().ok().map(Self)
    }

    fn inode(&self) -> u64 {
        self.0[16..].iter().fold(0, |number, byte| number << 8 | u64::from(*byte))
    }

    fn file_name(&self) -> String {
        self.0[..16].iter().fold(String::new(), |text, byte| text + &format!("{byte:02x}"))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Liveness {
    /// The process and all children that inherited its file have exited.
    Dead,
    /// The process, or a child that inherited its file, is running on this kernel.
    Alive,
    Unknown,
}

/// The directory of liveness files beside a database, including our own.
#[derive(Debug)]
pub(crate) struct Processes {
    directory: PathBuf,
    id: LivenessId,
    own: Arc<File>,
    /// The id of our own file. The id is read through the path, because some file systems report another
    /// device for a descriptor.
    own_at_path: Option<FileId>,
}

impl Processes {
    /// Creates our file. The gate must be held, or a cleanup could see the file before it is locked.
    pub(crate) fn create(database: &Path, found: &Metadata) -> Result<Self> {
        let directory = files::beside(database, "-live");
        files::private_directory(&directory, found)?;
        let random = *clock::claim_id().as_bytes();
        let path = directory.join(LivenessId::new(random, 0).file_name());
        let own = files::create_private(&path, found)?;
        let inode =
            platform::id_of(&own).and_then(|id| own.try_lock().map(|()| id.number).map_err(Into::into));
        let inode = inode.map_err(|e| {
            Error::rejected(format!("a kernel lock cannot be taken on {}", path.display()))
                .caused_by(e)
                .advise("the file system does not support flock: use another path")
        })?;
        let own_at_path = platform::id_at(&path).ok().filter(|found| found.number == inode);
        Ok(Self { directory, id: LivenessId::new(random, inode), own: Arc::new(own), own_at_path })
    }

    pub(crate) fn id(&self) -> LivenessId {
        self.id
    }

    pub(crate) fn file(&self) -> Arc<File> {
        self.own.clone()
    }

    /// Whether our file is still at its path. A snapshot has the same inode number, but another device.
    pub(crate) fn in_place(&self) -> bool {
        platform::id_at(&self.path(self.id)).is_ok_and(|found| Some(found) == self.own_at_path)
    }

    fn path(&self, id: LivenessId) -> PathBuf {
        self.directory.join(id.file_name())
    }

    pub(crate) fn pipe_path(&self, id: LivenessId) -> PathBuf {
        files::beside(&self.path(id), PIPE_SUFFIX)
    }

    /// Checks whether a process is alive. Returns `Unknown` if its file is missing, is unreadable or has
    /// another inode number.
    pub(crate) fn liveness(&self, id: LivenessId) -> Liveness {
        if id == self.id {
            return Liveness::Alive;
        }
        match File::open(self.path(id)) {
            Ok(file) if platform::id_of(&file).is_ok_and(|found| found.number == id.inode()) => probe(&file),
            _ => Liveness::Unknown,
        }
    }

    pub(crate) fn is_dead(&self, id: LivenessId) -> bool {
        self.liveness(id) == Liveness::Dead
    }

    /// Removes the files of a process that has no rows left.
    pub(crate) fn remove_files(&self, id: LivenessId) {
        // Remove the pipe first: after a failure, a later cleanup finds it through the liveness file.
        let _ = fs::remove_file(self.pipe_path(id));
        let _ = fs::remove_file(self.path(id));
    }

    /// Returns up to `limit` dead processes. The gate must be held, so that no file is seen before it is locked.
    pub(crate) fn dead(&self, limit: usize) -> Vec<LivenessId> {
        let Ok(entries) = fs::read_dir(&self.directory) else { return Vec::new() };
        let known = |entry: fs::DirEntry| {
            let random = parse_file_name(&entry.file_name().to_string_lossy())?;
            entry.file_type().ok().filter(fs::FileType::is_file)?;
            Some(LivenessId::new(random, platform::id_at(&entry.path()).ok()?.number))
        };
        entries.flatten().filter_map(known).filter(|id| self.is_dead(*id)).take(limit).collect()
    }

    /// Returns `None` if another store is already scanning for the rows of dead processes.
    pub(crate) fn try_begin_scan(&self) -> Option<Scan> {
        // Where a directory cannot be locked, as on Windows, overlapping scans only waste time.
        let directory = File::open(&self.directory).ok();
        let is_taken = matches!(directory.as_ref().map(File::try_lock), Some(Err(TryLockError::WouldBlock)));
        (!is_taken).then(|| Scan(directory))
    }
}

/// A lock on the directory, which keeps stores that open together from all doing the same scan.
pub(crate) struct Scan(Option<File>);

impl Drop for Scan {
    fn drop(&mut self) {
        // Closing is not enough if a forked child has inherited the descriptor.
        let _ = self.0.as_ref().map(File::unlock);
    }
}

/// Checks each process at most once, so that all answers within a request agree.
pub(crate) struct LivenessCache<'a> {
    processes: &'a Processes,
    seen: RefCell<HashMap<LivenessId, Liveness>>,
}

impl<'a> LivenessCache<'a> {
    pub(crate) fn new(processes: &'a Processes) -> Self {
        Self { processes, seen: RefCell::default() }
    }

    pub(crate) fn of(&self, id: LivenessId) -> Liveness {
        if id == self.processes.id {
            return Liveness::Alive;
        }
        *self.seen.borrow_mut().entry(id).or_insert_with(|| self.processes.liveness(id))
    }

    pub(crate) fn mark_dead(&self, dead: &[LivenessId]) {
        self.seen.borrow_mut().extend(dead.iter().map(|id| (*id, Liveness::Dead)));
    }

    /// The processes found dead so far.
    pub(crate) fn dead(&self) -> Vec<LivenessId> {
        self.seen.borrow().iter().filter(|(_, it)| **it == Liveness::Dead).map(|(id, _)| *id).collect()
    }
}

/// Checks whether the owner of `file` is alive by trying to take a shared lock. If the attempt succeeds, the
/// owner is dead, and the lock is held until `file` is closed.
fn probe(file: &File) -> Liveness {
    match file.try_lock_shared() {
        Ok(()) => Liveness::Dead,
        Err(TryLockError::WouldBlock) => Liveness::Alive,
        Err(TryLockError::Error(_)) => Liveness::Unknown,
    }
}

fn parse_file_name(name: &str) -> Option<[u8; 16]> {
    let is_ours = name.len() == 32 && name.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
    is_ours.then(|| u128::from_str_radix(name, 16).ok().map(u128::to_be_bytes)).flatten()
}

/// The number of liveness files beside `database`.
pub(crate) fn count(database: &Path) -> io::Result<usize> {
    let is_pipe =
        |entry: &fs::DirEntry| entry.file_name().as_encoded_bytes().ends_with(PIPE_SUFFIX.as_bytes());
    fs::read_dir(files::beside(database, "-live"))
        .map(|entries| entries.flatten().filter(|entry| !is_pipe(entry)).count())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pair() -> (tempfile::TempDir, Processes, Processes) {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("db");
        fs::write(&path, "").unwrap();
        let found = fs::metadata(&path).unwrap();
        let (a, b) = (Processes::create(&path, &found).unwrap(), Processes::create(&path, &found).unwrap());
        (directory, a, b)
    }

    #[test]
    fn process_is_dead_once_every_descriptor_is_closed() {
        let (_directory, a, b) = pair();
        let (a_id, inherited) = (a.id(), a.file().try_clone().unwrap());
        assert!(!b.is_dead(a_id) && !a.is_dead(a_id));
        drop(a);
        assert!(!b.is_dead(a_id), "a child's copy keeps it alive");
        drop(inherited);
        assert!(b.is_dead(a_id));
        assert_eq!(LivenessId::from_bytes(a_id.as_bytes()), Some(a_id));
    }

    #[test]
    fn a_missing_or_copied_file_proves_nothing() {
        let (_directory, a, b) = pair();
        let path = b.path(a.id());
        let aside = path.with_extension("aside");
        fs::rename(&path, &aside).unwrap();
        assert!(!b.is_dead(a.id()) && !a.in_place());
        fs::copy(&aside, &path).unwrap();
        assert!(!b.is_dead(a.id()) && !a.in_place());
        fs::rename(&aside, &path).unwrap();
        assert!(a.in_place());
        let a_id = a.id();
        drop(a);
        assert!(b.is_dead(a_id));
    }

    #[test]
    fn only_dead_processes_are_collected() {
        let (directory, a, b) = pair();
        fs::write(directory.path().join("db-live/stranger"), "").unwrap();
        assert_eq!(b.dead(8), [], "both are alive");
        assert_eq!(count(&directory.path().join("db")).unwrap(), 3);
        let a_id = a.id();
        drop(a);
        assert_eq!(b.dead(8), [a_id]);
        b.remove_files(a_id);
        assert!(!b.path(a_id).exists() && b.in_place() && !b.is_dead(a_id));
    }
}
