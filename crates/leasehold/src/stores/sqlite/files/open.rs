//! Opens, creates and closes a database. Any other file is rejected and left untouched.

use std::fs::{self, Metadata};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use rusqlite::config::DbConfig;
use rusqlite::{Connection, OpenFlags};

use super::gate::Gate;
use super::pairing;
use super::registry::{self, Registration};
use super::schema::{BUSY_TIMEOUT, check_identity, prepare};
use super::{Identity, Incarnation};
use crate::clock::task::locked;
use crate::stores::sqlite::error::{failure, unusable_file, with_cause};
use crate::stores::sqlite::files::{self};
use crate::stores::sqlite::fork::barrier::Pass;
use crate::stores::sqlite::fork::per_process::PerProcess;
use crate::stores::sqlite::platform::{self, FileId, Pins};
use crate::types::{Error, Result};

pub(crate) fn location(path: &Path) -> Arc<str> {
    format!("sqlite:{}", path.display()).into()
}

/// A connection, and all that must last as long as it does. The fields are dropped in this order.
#[derive(Debug)]
pub(crate) struct Link {
    pub(crate) connection: Connection,
    pub(crate) pins: Pins,
    _registration: Registration,
    pub(crate) gate: Gate,
    _pass: Pass,
    /// The canonical path.
    pub(crate) path: PathBuf,
    pub(crate) found: Metadata,
    pub(crate) incarnation: Incarnation,
    pub(crate) identity: Identity,
}

impl Link {
    /// Blocks until the database is open and the gate is held, or `is_wanted` returns false.
    pub(crate) fn open(path: &Path, create: bool, is_wanted: &dyn Fn() -> bool) -> Result<Self> {
        let pass = Pass::take();
        Self::at(pass, &resolve(path, create)?, is_wanted)
    }

    /// The same for a canonical path that was accepted before.
    pub(crate) fn reopen(path: &Path) -> Result<Self> {
        Self::at(Pass::take(), path, &|| true)
    }

    fn at(pass: Pass, path: &Path, is_wanted: &dyn Fn() -> bool) -> Result<Self> {
        let located = |e: Error| with_cause(e, path).on_store(&location(path));
        let id = platform::id_at(path).map_err(|e| located(unusable_file(e)))?;
        let found = fs::metadata(path).map_err(|e| located(unusable_file(e)))?;
        registry::close_outdated(id);
        let gate = files::beside(path, "-gate");
        // Never create a gate beside another program's file. If a gate exists, check only behind it: a process
        // that creates or closes the database may have it locked.
        if !gate.exists()
            && let Err(error) = check_without_gate(path, id)
            && !gate.exists()
        {
            return Err(located(error));
        }
        let gate = Gate::open(gate, &found, is_wanted).map_err(located)?;
        let registration = Registration::new(id).map_err(located)?;
        pairing::remove_foreign_log(gate.file(), path).map_err(|e| located(unusable_file(e)))?;
        files::remove_stale_index(path);
        let connection = connect(path).map_err(located)?;
        check_identity(&connection).and_then(|()| prepare(&connection)).map_err(located)?;
        let identity = Identity::of(path);
        registration.opened(identity.clone());
        let pins = Pins::take(path, &files::beside(path, "-shm"), gate.file());
        // Otherwise `identity` or `pins` could describe other files than those that SQLite has open.
        if platform::id_at(path).ok() != Some(id) || !identity.is_in_place() {
            skip_checkpoint(&connection);
            let what = "the lock database was replaced or deleted while it was opened";
            return Err(located(Error::unavailable(what).advise("try again")));
        }
        let pins = pins.map_err(|e| {
            located(Error::unavailable("cannot lock the files of the lock database").caused_by(e))
        })?;
        pairing::record(gate.file(), path);
        let (path, incarnation) = (path.to_owned(), Incarnation::new(id, &found));
        Ok(Self {
            connection,
            pins,
            _registration: registration,
            gate,
            _pass: pass,
            path,
            found,
            incarnation,
            identity,
        })
    }

    /// Does the part of closing that waits for other processes.
    pub(crate) fn prepare_to_close(&mut self) {
        // The last connection to close locks the file for a checkpoint. Other processes should wait for that
        // at the gate, but we close even without it.
        if self.identity.is_in_place() {
            let _ = self.gate.take();
        }
        if !self.identity.is_in_place() {
            skip_checkpoint(&self.connection);
        }
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.prepare_to_close();
        // They would prevent our own checkpoint.
        self.pins.release();
    }
}

/// For a connection whose files are gone. Closing it would write an outdated log into the database, and remove
/// the log that others use.
fn skip_checkpoint(connection: &Connection) {
    // This fails only for an unknown option.
    let _ = connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true);
}

/// One thread at a time: creating the file also closes it, which would drop SQLite's locks on it if another
/// thread had opened it meanwhile.
fn resolve(path: &Path, create: bool) -> Result<PathBuf> {
    static RESOLVING: PerProcess<Mutex<()>> = PerProcess::new();
    let _one_at_a_time = locked(RESOLVING.get());
    files::resolve(path, create)
}

fn check_without_gate(path: &Path, id: FileId) -> Result<()> {
    let _registration = Registration::new(id)?;
    let connection = connect(path)?;
    check_identity(&connection)
}

fn connect(path: &Path) -> Result<Connection> {
    // No CREATE flag: the file was already created with the right mode.
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let connection = Connection::open_with_flags(path, flags).map_err(|e| failure("open", e))?;
    connection.busy_timeout(BUSY_TIMEOUT).map_err(|e| failure("open", e))?;
    connection.set_prepared_statement_cache_capacity(64);
    // Without stable plans, SQLite compiles some cached queries again whenever their parameters are bound.
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_QPSG, true).map_err(|e| failure("open", e))?;
    Ok(connection)
}

#[cfg(test)]
mod tests {
    use rusqlite::StatementStatus;

    use super::*;

    #[test]
    fn query_is_compiled_once() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("locks.db");
        fs::write(&path, "").unwrap();
        let connection = connect(&path).unwrap();
        prepare(&connection).unwrap();
        let sql = "SELECT name FROM locks WHERE name > ?1 ORDER BY name LIMIT ?2";
        let mut statement = connection.prepare_cached(sql).unwrap();
        for limit in 1..=3 {
            assert!(!statement.exists((b"a", limit)).unwrap());
        }
        assert_eq!(statement.get_status(StatementStatus::RePrepare), 0);
    }
}
