//! A FIFO through which other processes notify this store of hand-offs. It exists only while the store has
//! waiters.
//!
//! A message is only a hint to read the database. Polling recovers from a lost one.

use std::fs::{self, File, Metadata, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rustix::fs::{CWD, Mode, OFlags, mkfifoat};

use super::ownership::{match_database, private};
use crate::types::ClaimId;

/// Waiters need not poll.
pub(crate) const POLL_INTERVAL: Option<Duration> = None;

/// A message is a claim id. A pipe write this short is atomic.
const MESSAGE_BYTES: usize = 16;

/// Our pipe and its reader thread. Dropping it removes both.
#[derive(Debug)]
pub(crate) struct WakePipe {
    path: PathBuf,
    pipe: Arc<File>,
    closed: Arc<AtomicBool>,
}

impl WakePipe {
    /// Creates the pipe. Its thread calls `on_wake` with the claims that it reads.
    pub(crate) fn create(
        path: PathBuf,
        database: &Metadata,
        on_wake: impl Fn(Vec<ClaimId>) + Send + 'static,
    ) -> io::Result<Self> {
        let pipe = Arc::new(create_pipe(&path, database)?);
        let wake_pipe = Self { path, pipe: pipe.clone(), closed: Arc::default() };
        let closed = wake_pipe.closed.clone();
        let listen = move || {
            let mut read = [0; 256 * MESSAGE_BYTES];
            loop {
                match (&*pipe).read(&mut read) {
                    _ if closed.load(Ordering::Acquire) => return,
                    Ok(length) => on_wake(
                        read[..length].as_chunks().0.iter().copied().map(ClaimId::from_bytes).collect(),
                    ),
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                    Err(error) => {
                        tracing::debug!(%error, "cannot read the wake pipe; waiters will poll");
                        return;
                    }
                }
            }
        };
        std::thread::Builder::new().name("leasehold-wake".into()).spawn(listen)?;
        Ok(wake_pipe)
    }

    /// Whether the pipe is still at its path.
    pub(crate) fn in_place(&self) -> bool {
        let number = |found: io::Result<Metadata>| found.map(|found| (found.dev(), found.ino())).ok();
        number(fs::symlink_metadata(&self.path))
            .is_some_and(|at_path| Some(at_path) == number(self.pipe.metadata()))
    }
}

impl Drop for WakePipe {
    fn drop(&mut self) {
        self.closed.store(true, Ordering::Release);
        // This cannot block for long, because the reader drains the pipe.
        let _ = (&*self.pipe).write(&[0; MESSAGE_BYTES]);
        let _ = fs::remove_file(&self.path);
    }
}

/// Sends a hint without blocking. If the pipe is full or broken, the waiter finds out by polling.
pub(crate) fn notify(path: &Path, claim: ClaimId) -> io::Result<()> {
    match open_pipe(path)?.write(claim.as_bytes()) {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(()),
        written => written.map(drop),
    }
}

/// Creates a private FIFO.
///
/// It is opened for reading and writing, so that readers never see EOF and writers never get SIGPIPE.
fn create_pipe(path: &Path, database: &Metadata) -> io::Result<File> {
    mkfifoat(CWD, path, Mode::RUSR | Mode::WUSR)?;
    let open = || private().read(true).write(true).open(path);
    let pipe = match open() {
        // The umask has removed the owner's permissions. That does not stop root, so root never uses the path.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            rustix::fs::chmod(path, Mode::RUSR | Mode::WUSR)?;
            open()?
        }
        opened => opened?,
    };
    match_database(&pipe, database);
    Ok(pipe)
}

/// Opens another process's FIFO for non-blocking writes.
fn open_pipe(path: &Path) -> io::Result<File> {
    let flags = OFlags::NONBLOCK | OFlags::NOFOLLOW;
    let flags = flags.bits().cast_signed();
    let pipe = OpenOptions::new().read(true).write(true).custom_flags(flags).open(path)?;
    if !pipe.metadata()?.file_type().is_fifo() {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "not a pipe"));
    }
    Ok(pipe)
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    #[test]
    fn pipe_delivers_claims_until_dropped() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("bell");
        let found = fs::metadata(directory.path()).unwrap();
        let (sender, messages) = channel();
        let wake_pipe =
            WakePipe::create(path.clone(), &found, move |claims| sender.send(claims).unwrap()).unwrap();
        assert!(wake_pipe.in_place());
        let claims = [[1; 16], [2; 16]].map(ClaimId::from_bytes);
        let mut received = Vec::new();
        for claim in claims {
            notify(&path, claim).unwrap();
        }
        while received.len() < 2 {
            received.extend(messages.recv().unwrap());
        }
        assert_eq!(received, claims);
        fs::remove_file(&path).unwrap();
        create_pipe(&path, &found).unwrap();
        assert!(!wake_pipe.in_place(), "it was replaced");
        drop(wake_pipe);
        assert!(messages.recv().is_err(), "the thread has ended");
        assert!(!path.exists() && notify(&path, claims[0]).is_err());
    }

    #[test]
    fn full_or_unread_pipe_does_not_block() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("bell");
        let found = fs::metadata(directory.path()).unwrap();
        let claim = ClaimId::from_bytes([7; 16]);
        let unread = create_pipe(&path, &found).unwrap();
        for _ in 0..10_000 {
            notify(&path, claim).unwrap();
        }
        drop(unread);
        notify(&path, claim).unwrap();
    }

    #[test]
    fn regular_files_and_links_are_not_written_to() {
        let directory = tempfile::tempdir().unwrap();
        let (file, link) = (directory.path().join("file"), directory.path().join("link"));
        fs::write(&file, "kept").unwrap();
        std::os::unix::fs::symlink(&file, &link).unwrap();
        for path in [&file, &link] {
            assert!(notify(path, ClaimId::from_bytes([7; 16])).is_err());
        }
        assert_eq!(fs::read(&file).unwrap(), b"kept");
    }
}
