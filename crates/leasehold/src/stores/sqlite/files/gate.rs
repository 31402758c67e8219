//! A kernel lock that gives each process its turn to write.
//!
//! SQLite's own lock makes processes sleep and retry, so one of them can starve for seconds.

use std::collections::BTreeSet;
use std::fs::{File, Metadata, TryLockError};
use std::io;
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::Duration;

use pollster::block_on;

use crate::clock;
use crate::clock::task::locked;
use crate::stores::sqlite::error::unusable_file;
use crate::stores::sqlite::files;
use crate::stores::sqlite::fork::per_process::PerProcess;
use crate::stores::sqlite::platform::{self, FileId};
use crate::types::{Error, Result};

const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Unlocked explicitly on drop: closing is not enough if a forked process has a copy of the descriptor.
#[derive(Debug)]
pub(crate) struct Gate {
    file: File,
    path: PathBuf,
    is_held: bool,
}

impl Gate {
    /// Opens or creates the gate and takes it, or gives up once `is_wanted` returns false.
    pub(crate) fn open(path: PathBuf, database: &Metadata, is_wanted: &dyn Fn() -> bool) -> Result<Self> {
        let file = files::open_private(&path, database)?;
        take_for_opening(&file, is_wanted)?;
        Ok(Self { file, path, is_held: true })
    }

    pub(crate) fn file(&self) -> &File {
        &self.file
    }

    pub(crate) fn is_held(&self) -> bool {
        self.is_held
    }

    /// Blocks until this store has the gate.
    pub(crate) fn take(&mut self) -> io::Result<()> {
        if self.is_held {
            return Ok(());
        }
        // A child's copy of the old descriptor would keep the gate locked if this process died behind it. And if
        // the file was replaced, others use the new one.
        if let Ok(file) = platform::private().read(true).write(true).open(&self.path) {
            self.file = file;
        }
        while let Err(error) = self.file.lock() {
            // A signal handler can interrupt the wait.
            if error.kind() != io::ErrorKind::Interrupted {
                return Err(error);
            }
        }
        self.is_held = true;
        Ok(())
    }

    pub(crate) fn release(&mut self) {
        if std::mem::take(&mut self.is_held) {
            // This cannot fail for an open file, and closing the file frees the gate anyway.
            let _ = self.file.unlock();
        }
    }
}

impl Drop for Gate {
    fn drop(&mut self) {
        self.release();
    }
}

/// Takes the gate in order to open the database, or gives up once `is_wanted` returns false.
///
/// One thread per process blocks in the kernel, and the others poll. Polling alone starves at a busy gate.
/// Blocking cannot be cancelled, so it would leak a thread per attempt while a stopped process holds the
/// gate.
fn take_for_opening(gate: &File, is_wanted: &dyn Fn() -> bool) -> Result<()> {
    loop {
        match gate.try_lock() {
            Ok(()) => return Ok(()),
            Err(TryLockError::WouldBlock) => {}
            Err(TryLockError::Error(error)) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(TryLockError::Error(error)) => return Err(unusable_file(error)),
        }
        if let Some(_permit) = BlockingPermit::take(gate)? {
            block_for(gate, is_wanted)?;
            if is_wanted() {
                return Ok(());
            }
            // This cannot fail for an open file, and closing the file frees the gate anyway.
            let _ = gate.unlock();
            return Err(cancelled());
        }
        if !is_wanted() {
            return Err(cancelled());
        }
        block_on(clock::sleep(POLL_INTERVAL + clock::jitter(POLL_INTERVAL)));
    }
}

fn block_for(gate: &File, is_wanted: &dyn Fn() -> bool) -> Result<()> {
    while let Err(error) = gate.lock() {
        // A signal handler can interrupt the wait.
        if error.kind() != io::ErrorKind::Interrupted {
            return Err(unusable_file(error));
        }
        if !is_wanted() {
            return Err(cancelled());
        }
    }
    Ok(())
}

fn cancelled() -> Error {
    Error::unavailable("opening the lock database was cancelled")
}

/// Permits one opening thread per process to block on a gate.
struct BlockingPermit(FileId);

static PERMITS: PerProcess<Mutex<BTreeSet<FileId>>> = PerProcess::new();

impl BlockingPermit {
    fn take(gate: &File) -> Result<Option<Self>> {
        let id = platform::id_of(gate).map_err(unusable_file)?;
        let mut permits = locked(PERMITS.get());
        Ok(permits.insert(id).then(|| Self(id)))
    }
}

impl Drop for BlockingPermit {
    fn drop(&mut self) {
        locked(PERMITS.get()).remove(&self.0);
    }
}
