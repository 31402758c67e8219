//! The databases that this process has open.
//!
//! SQLite keeps one record of locks and one index of the log for each file, which all connections of a process
//! share. A new connection must not join a record that is inherited through a fork, or whose files are gone.

use std::sync::{Arc, OnceLock, PoisonError, RwLock};
use std::time::Duration;

use pollster::block_on;

use super::Identity;
use crate::clock;
use crate::stores::sqlite::fork::barrier;
use crate::stores::sqlite::fork::per_process::PerProcess;
use crate::stores::sqlite::platform::FileId;
use crate::types::{Error, Result};

/// How long opening waits for other stores to close files that are gone.
const OUTDATED_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Used only with a pass of the barrier, so an announced fork finds it unlocked.
static OPEN: PerProcess<RwLock<Vec<Arc<Entry>>>> = PerProcess::new();

#[derive(Debug)]
struct Entry {
    database: FileId,
    /// Known once the connection is open.
    identity: OnceLock<Identity>,
}

/// Lists a connection from before it is opened until after it is closed.
#[derive(Debug)]
pub(crate) struct Registration(Arc<Entry>);

impl Registration {
    /// Fails if a connection to `database` would be unsafe.
    pub(crate) fn new(database: FileId) -> Result<Self> {
        if is_inherited(database) {
            return Err(Error::rejected("the lock database was open when this process was forked").advise(
                "SQLite cannot lock it here: call leasehold::stores::sqlite::suspend_for_fork before the fork, \
                 connect only after it, or let the child start a program",
            ));
        }
        if is_outdated(database) {
            let what = "another store of this process still has deleted files of the lock database open";
            return Err(Error::unavailable(what).advise("try again"));
        }
        let entry = Arc::new(Entry { database, identity: OnceLock::new() });
        OPEN.get().write().unwrap_or_else(PoisonError::into_inner).push(entry.clone());
        Ok(Self(entry))
    }

    /// Notes the files that the connection has opened.
    pub(crate) fn opened(&self, identity: Identity) {
        let _ = self.0.identity.set(identity);
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let mut open = OPEN.get().write().unwrap_or_else(PoisonError::into_inner);
        open.retain(|entry| !Arc::ptr_eq(entry, &self.0));
    }
}

fn is_inherited(database: FileId) -> bool {
    // A list that was being changed at the fork may contain anything.
    OPEN.inherited()
        .any(|open| open.try_read().map_or(true, |open| open.iter().any(|it| it.database == database)))
}

fn is_outdated(database: FileId) -> bool {
    let open = OPEN.get().read().unwrap_or_else(PoisonError::into_inner).clone();
    let mut identities = open.iter().filter(|it| it.database == database).filter_map(|it| it.identity.get());
    identities.any(|identity| !identity.is_in_place())
}

/// Makes the other stores close `database` if its files are gone, and waits a while for that. They may need the
/// gate.
pub(crate) fn close_outdated(database: FileId) {
    if !is_outdated(database) {
        return;
    }
    barrier::alert_stores();
    let deadline = clock::now().plus(OUTDATED_TIMEOUT);
    while is_outdated(database) && clock::now() < deadline {
        block_on(clock::sleep(POLL_INTERVAL));
    }
}
