//! The open database of one store: its connection, the gate before it, and the transactions, in which each verb is done or not at all.

use std::collections::HashSet;
use std::error::Error as _;
use std::fs::File;
use std::io;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rusqlite::{Connection, ErrorCode, OptionalExtension};

use super::boot::{Boot, micros};
use super::files::{self, Identity};
use super::liveness::{LifelineId, Lifelines};
use super::line::Handed;
use super::waiting::Room;
use super::monitor::Rounds;
use super::transaction::{BY_WALL_CLOCK, TOMBSTONE};
use crate::clock;
use crate::types::{ClaimId, Error, ErrorKind, Name, Result};

/// How long a name's last token is kept after its grant. Older ones are overtaken by the wall clock anyway.
const TOKEN_RETENTION: Duration = Duration::from_secs(24 * 3600);
/// How many requests pass between two steps of cleaning up, and how many rows one step looks at.
const TIDY_EVERY: u32 = 256;
const TIDY_STEP: i64 = 128;
/// The most steps that an opening does to clear the dead away: a millisecond or two.
const SWEEP_STEPS: usize = 32;

/// The file whose kernel lock is a turn with the database. Freed when it is dropped: to close it would not do where a forked process has a
/// copy.
#[derive(Debug)]
pub(super) struct Gate(File);

impl Gate {
    pub(super) fn new(file: File) -> Self {
        Self(file)
    }

    /// Waits for its turn.
    fn pass(&self) -> io::Result<()> {
        loop {
            match self.0.lock() {
                // A signal handler of the program may interrupt the wait.
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                done => return done,
            }
        }
    }
}

impl Deref for Gate {
    type Target = File;

    fn deref(&self) -> &File {
        &self.0
    }
}

impl Drop for Gate {
    fn drop(&mut self) {
        let _ = self.0.unlock();
    }
}

/// What a worker thread works with.
#[derive(Debug)]
pub(super) struct Database {
    pub(super) connection: Connection,
    pub(super) path: PathBuf,
    pub(super) location: Arc<str>,
    pub(super) boot: Boot,
    pub(super) lifelines: Lifelines,
    gate: Gate,
    identity: Identity,
    entered: bool,
    /// Whether a transaction is open.
    begun: bool,
    /// Why what requests did in this turn was undone.
    undone: Option<Error>,
    /// Whether something was ever undone of which `bound` may not know.
    in_doubt: bool,
    /// Requests since the last step of cleaning up.
    requests: u32,
    /// Where the last step of cleaning up stopped.
    tidied_to: Vec<u8>,
    /// Processes whose holds this round of cleaning up clears, and then their files.
    doomed: Vec<LifelineId>,
    /// Locks bound to our own lifeline, as far as we know: while there are none its file can go.
    pub(super) bound: HashSet<Name>,
    /// Handed on by the transaction under way.
    pub(super) handed: Vec<Handed>,
    /// Those who do not wait any more once it is committed.
    pub(super) left: Vec<(Name, ClaimId)>,
    /// Those who wait through this store, and what is done for them.
    pub(super) room: Arc<Room>,
    pub(super) rounds: Rounds,
}

/// What a verb sees inside its transaction.
#[derive(Debug)]
pub(super) struct Transaction<'a> {
    pub(super) connection: &'a Connection,
    pub(super) boot: &'a Boot,
    pub(super) lifelines: &'a Lifelines,
    /// Microseconds of the boot-time clock when it began.
    pub(super) now: i64,
    /// Locks bound to our own lifeline.
    pub(super) bound: &'a mut HashSet<Name>,
    /// Those who wait through our own store.
    pub(super) room: &'a Room,
    /// What was handed on, to be told after the commit.
    pub(super) handed: &'a mut Vec<Handed>,
}

impl Database {
    /// Puts the parts together. `gate` is locked: a turn at it has begun.
    pub(super) fn new(
        connection: Connection,
        path: PathBuf,
        location: Arc<str>,
        boot: Boot,
        lifelines: Lifelines,
        gate: Gate,
    ) -> Self {
        let identity = Identity::note(&path);
        Self {
            connection,
            path,
            location,
            boot,
            lifelines,
            gate,
            identity,
            entered: true,
            begun: false,
            undone: None,
            in_doubt: false,
            requests: 0,
            tidied_to: Vec::new(),
            doomed: Vec::new(),
            bound: HashSet::new(),
            handed: Vec::new(),
            left: Vec::new(),
            room: Arc::default(),
            rounds: Rounds::default(),
        }
    }

    /// Fails if the files are no longer those that were opened.
    pub(super) fn verify(&self) -> Result<()> {
        self.identity.verify().map_err(|e| e.on_store(&self.location))
    }

    /// Takes this process's turn at the gate, unless it has it.
    ///
    /// SQLite's own lock is a race of sleepers that one of eight processes can lose for seconds; the kernel hands a file
    /// lock on to who waits.
    pub(super) fn enter(&mut self) -> Result<()> {
        if self.entered {
            return Ok(());
        }
        self.gate.pass().map_err(|error| {
            Error::new(ErrorKind::Unavailable, "the gate of the lock database cannot be passed")
                .caused_by(error)
                .on_store(&self.location)
        })?;
        self.entered = true;
        Ok(())
    }

    /// Ends this process's turn, if it has it.
    pub(super) fn leave(&mut self) {
        if !self.entered {
            return;
        }
        debug_assert!(!self.begun, "whoever leaves has committed");
        if self.requests >= TIDY_EVERY {
            self.requests = 0;
            // Cleaning up is nobody's request: if it cannot be done now, it is done another time.
            let _ = self.tidy();
        }
        self.entered = false;
        // Cannot fail for an open file; were it to, closing the file at the end frees the gate.
        let _ = self.gate.unlock();
    }

    /// Runs `work` in a transaction of its own: all of it is done, or nothing.
    pub(super) fn transaction<T>(
        &mut self,
        work: impl FnOnce(&mut Transaction<'_>) -> Result<T>,
    ) -> Result<T> {
        let done = self.request(work)?;
        self.commit()?;
        Ok(done)
    }

    /// Runs `work` as a part of the transaction that the requests of one turn share: all of it is done, or nothing.
    ///
    /// Nobody may hear of it before [`commit`](Self::commit). Many requests write a page once in this way, and not once each.
    pub(super) fn request<T>(&mut self, work: impl FnOnce(&mut Transaction<'_>) -> Result<T>) -> Result<T> {
        if let Some(error) = &self.undone {
            return Err(error.clone());
        }
        self.enter()?;
        let is_first = !self.begun;
        if is_first {
            self.verify()?;
        }
        self.requests += 1;
        let begin = if is_first { "BEGIN IMMEDIATE" } else { "SAVEPOINT request" };
        let handed_before = self.handed.len();
        if let Err(error) = execute(&self.connection, begin) {
            return Err(self.undo(is_first, handed_before, error));
        }
        self.begun = true;
        let mut transaction = Transaction {
            connection: &self.connection,
            boot: &self.boot,
            lifelines: &self.lifelines,
            now: self.boot.now(),
            bound: &mut self.bound,
            room: &self.room,
            handed: &mut self.handed,
        };
        let mut done = work(&mut transaction);
        if !is_first {
            done = done.and_then(|out| execute(&self.connection, "RELEASE request").map(|()| out));
        }
        done.map_err(|error| self.undo(is_first, handed_before, error))
    }

    /// Undoes a request that failed. SQLite may have undone those before it too: a full disk is such an error.
    fn undo(&mut self, is_first: bool, handed_before: usize, error: Error) -> Error {
        // Else it is an answer: this claim was withdrawn, that line is full.
        self.in_doubt |= error.source().is_some();
        let error = with_cause(error, &self.path).on_store(&self.location);
        self.handed.truncate(handed_before);
        let done = |sql| execute(&self.connection, sql).is_ok();
        if !is_first && done("ROLLBACK TO request") && done("RELEASE request") {
            return error;
        }
        self.roll_back();
        self.begun = false;
        if !is_first {
            let what = "a request made at the same moment failed, and SQLite undid this one with it";
            let undone = Error::new(ErrorKind::Unavailable, what).caused_by(error.clone());
            self.undone = Some(undone.on_store(&self.location));
        }
        error
    }

    fn roll_back(&self) {
        if !self.connection.is_autocommit() {
            // If this fails too the next BEGIN says so.
            let _ = execute(&self.connection, "ROLLBACK");
        }
    }

    /// Ends the transaction that requests share, if there is one. From here on what they did counts; after an error, nothing
    /// of it does.
    pub(super) fn commit(&mut self) -> Result<()> {
        let (handed, left) = (std::mem::take(&mut self.handed), std::mem::take(&mut self.left));
        if let Some(error) = self.undone.take() {
            return Err(error);
        }
        if !std::mem::take(&mut self.begun) {
            return Ok(());
        }
        if let Err(error) = execute(&self.connection, "COMMIT") {
            self.in_doubt = true;
            self.roll_back();
            return Err(with_cause(error, &self.path).on_store(&self.location));
        }
        for (name, claim) in left {
            self.room.leave(&name, claim);
        }
        if !handed.is_empty() {
            self.ring(handed);
        }
        Ok(())
    }

    /// One step of a round through all names: forgets old tokens and tombstones, and clears the dead away.
    ///
    /// The dead are looked for at the beginning of a round only, so that at its end no row of theirs is left.
    fn tidy(&mut self) -> Result<()> {
        let after = std::mem::take(&mut self.tidied_to);
        if after.is_empty() {
            self.doomed = self.lifelines.dead();
        }
        let doomed = std::mem::take(&mut self.doomed);
        let oldest = micros(clock::wall().saturating_sub(TOKEN_RETENTION));
        // If it fails, the round ends here and buries nobody.
        self.tidied_to = self.transaction(|transaction| transaction.tidy(&after, oldest, &doomed))?;
        if self.tidied_to.is_empty() {
            for id in doomed {
                self.lifelines.bury(id);
            }
        } else {
            self.doomed = doomed;
        }
        Ok(())
    }

    /// Clears the dead away, as far as some steps go; the rest is done between requests. For the opening, which has its turn at
    /// the gate. If it cannot be done the first request meets the same error and reports it.
    pub(super) fn sweep(&mut self) {
        for _ in 0..SWEEP_STEPS {
            if self.tidy().is_err() || self.doomed.is_empty() {
                break;
            }
        }
    }

    /// Leaves nothing behind that can be cleared away, and closes the database: the end of the store. `closing` is called when only the
    /// disk is waited for.
    pub(super) fn retire(mut self, closing: impl FnOnce()) {
        // What is bound to it may be kept by a child; whoever finds all of them dead clears it away.
        if self.stop_waiting() && self.bound.is_empty() && !self.in_doubt {
            self.lifelines.bury(self.lifelines.id());
        }
        // What is bound to it passes on from here on, however long the gate is waited for.
        drop(self.lifelines);
        // The last one to close the file locks it for as long as the disk takes, which others wait for at the gate. If that cannot
        // be passed, the file is closed all the same.
        let _ = self.gate.pass();
        closing();
        drop(self.connection);
    }
}

impl Transaction<'_> {
    /// One step of cleaning up, from the name `after` on; says where the next one begins.
    ///
    /// A token is at least the wall clock of its grant in microseconds, so it tells its own age, and a token made anew
    /// after it was forgotten is larger.
    fn tidy(&mut self, after: &[u8], oldest: i64, doomed: &[LifelineId]) -> Result<Vec<u8>> {
        if after.is_empty() {
            for id in doomed {
                self.forget_waiters(*id)?;
            }
        }
        let (last, waited_for) =
            self.tidy_locks(after, oldest, doomed).map_err(|e| failure("clean up", e))?;
        for name in waited_for.iter().filter_map(|name| Name::new(name).ok()) {
            self.hand_on(&name)?;
        }
        Ok(last)
    }

    /// The part of a step that looks at no line; gives the name where it ended, and the locks for which somebody waits.
    fn tidy_locks(
        &self,
        after: &[u8],
        oldest: i64,
        doomed: &[LifelineId],
    ) -> rusqlite::Result<(Vec<u8>, Vec<Vec<u8>>)> {
        let last: Option<Vec<u8>> = self
            .connection
            .prepare_cached(
                "SELECT name FROM (SELECT name FROM locks WHERE name > ?1 ORDER BY name LIMIT ?2) \
                 ORDER BY name DESC LIMIT 1",
            )?
            .query_row((after, TIDY_STEP), |row| row.get(0))
            .optional()?;
        let mut waited_for = Vec::new();
        if let Some(last) = &last {
            for id in doomed {
                self.connection
                    .prepare_cached(
                        "UPDATE locks SET claim = NULL, lifeline = NULL, record = NULL \
                         WHERE name > ?1 AND name <= ?2 AND lifeline = ?3 AND line = 0",
                    )?
                    .execute((after, last, id.as_bytes()))?;
            }
            waited_for = self
                .connection
                .prepare_cached("SELECT name FROM locks WHERE name > ?1 AND name <= ?2 AND line <> 0")?
                .query_map((after, last), |row| row.get(0))?
                .collect::<rusqlite::Result<_>>()?;
            self.connection
                .prepare_cached(
                    "DELETE FROM locks WHERE name > ?1 AND name <= ?2 AND token < ?3 AND line = 0 \
                     AND (claim IS NULL OR CASE boot WHEN ?4 THEN expires <= ?5 WHEN ?6 THEN expires <= ?7 \
                     ELSE expires <= ?7 - ifnull(began, ?8) AND (lifeline IS NULL OR expires <= ?5) END)",
                )?
                .execute((
                    after,
                    last,
                    oldest,
                    self.boot.id(),
                    self.now,
                    &BY_WALL_CLOCK,
                    micros(clock::wall()),
                    self.boot.began(),
                ))?;
        }
        // Those of containers with a boot id of their own go by the same clock: one that lasts for longer than any can is
        // of an earlier boot of the machine.
        self.connection
            .prepare_cached(
                "DELETE FROM withdrawn WHERE claim IN \
                 (SELECT claim FROM withdrawn WHERE until <= ?1 OR (boot <> ?2 AND until > ?3) LIMIT ?4)",
            )?
            .execute((self.now, self.boot.id(), self.now.saturating_add(micros(TOMBSTONE)), TIDY_STEP))?;
        Ok((last.unwrap_or_default(), waited_for))
    }
}

pub(super) fn execute(connection: &Connection, sql: &str) -> Result<()> {
    connection
        .prepare_cached(sql)
        .and_then(|mut statement| statement.execute([]))
        .map(drop)
        .map_err(|e| failure("run a transaction", e))
}

/// An error of SQLite as the caller should take it.
pub(super) fn failure(doing: &str, source: rusqlite::Error) -> Error {
    use ErrorKind::{Rejected, Unavailable, Unknown};
    let (kind, advice) = match source.sqlite_error_code() {
        Some(ErrorCode::DatabaseBusy | ErrorCode::DatabaseLocked) => {
            (Unavailable, "another program has the lock database open and locked")
        }
        Some(ErrorCode::OutOfMemory) => (Unavailable, "the machine is out of memory"),
        Some(ErrorCode::DiskFull) => (Rejected, "the disk is full: free some space"),
        Some(ErrorCode::ReadOnly | ErrorCode::PermissionDenied | ErrorCode::CannotOpen) => {
            (Rejected, "the database, its folder and the files beside it must be writable")
        }
        Some(ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase) => (
            Rejected,
            "the file is damaged or no database: stop the programs that use it, move it away with the files beside it, \
             and a new one is made",
        ),
        Some(ErrorCode::SystemIoFailure) => (Unknown, "the disk or file system failed: see the system's log"),
        _ => (Rejected, "this is a fault of Leasehold or of the file"),
    };
    Error::new(kind, format!("the lock database failed to {doing}")).caused_by(source).advise(advice)
}

/// The error with the cause that the system gives, if nothing can be written beside the database at `path`: of a full disk or a file
/// size limit SQLite often says no more than "disk I/O error".
pub(super) fn with_cause(error: Error, path: &Path) -> Error {
    use ErrorCode::{CannotOpen, DiskFull, PermissionDenied, ReadOnly, SystemIoFailure};
    let source = error.cause().and_then(|cause| cause.downcast_ref::<rusqlite::Error>());
    let code = source.and_then(rusqlite::Error::sqlite_error_code);
    if !matches!(code, Some(CannotOpen | DiskFull | PermissionDenied | ReadOnly | SystemIoFailure)) {
        return error;
    }
    match files::check_writable(path) {
        Ok(()) => error,
        Err(cause) => {
            let advice = files::advice(&cause);
            error.caused_by(cause).advise(advice)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Options, open};
    use super::*;
    use crate::types::{Acquired, Claim, Held, Released};

    fn database() -> (tempfile::TempDir, Database) {
        let folder = tempfile::tempdir().unwrap();
        let database = open::open(&folder.path().join("db"), &Options::default(), &|| true).unwrap();
        (folder, database)
    }

    fn write(database: &mut Database, name: &str, length: usize) -> Result<()> {
        let sql = "INSERT INTO locks (name, token, record) VALUES (?1, 1, ?2)";
        database.request(|transaction| {
            transaction.run("write", sql, (name.as_bytes(), "x".repeat(length))).map(drop)
        })
    }

    fn names(database: &Database) -> Vec<String> {
        let mut statement =
            database.connection.prepare("SELECT CAST(name AS TEXT) FROM locks ORDER BY name").unwrap();
        statement.query_map([], |row| row.get(0)).unwrap().collect::<rusqlite::Result<_>>().unwrap()
    }

    #[test]
    fn a_request_that_fails_undoes_itself_and_not_those_beside_it() {
        let (_folder, mut database) = database();
        let fail = |database: &mut Database, name: &str| {
            let failed = database.request(|transaction| {
                transaction.run(
                    "write",
                    "INSERT INTO locks (name, token) VALUES (?1, 1)",
                    [name.as_bytes()],
                )?;
                Err::<(), _>(Error::invalid("no"))
            });
            assert_eq!(failed.unwrap_err().kind(), ErrorKind::Invalid);
        };
        fail(&mut database, "first");
        write(&mut database, "a", 1).unwrap();
        fail(&mut database, "between");
        write(&mut database, "b", 1).unwrap();
        database.commit().unwrap();
        fail(&mut database, "alone");
        database.commit().unwrap();
        assert_eq!(names(&database), ["a", "b"]);
    }

    /// As if the disk had no more space than this.
    fn most_pages(database: &Database, pages: i64) {
        database.connection.pragma_update_and_check(None, "max_page_count", pages, |_| Ok(())).unwrap();
    }

    #[test]
    fn whoever_waited_and_is_granted_the_lock_keeps_his_seat_until_that_is_committed() {
        let (_folder, mut database) = database();
        let claim = || {
            let name = Name::new("a").unwrap();
            Claim::new(name, clock::claim_id(), Duration::from_secs(30)).with_queue(true)
        };
        let (first, next) = (claim(), claim());
        let Acquired::Granted(grant) = database.acquire(&first, clock::look()).unwrap() else {
            panic!("busy")
        };
        assert!(matches!(database.acquire(&next, clock::look()).unwrap(), Acquired::Queued(_)));
        assert_eq!(database.release(&Held::new(&first, &grant)).unwrap(), Released::Released);
        database.commit().unwrap();
        let is_seated = |database: &Database| database.room.find(&next.name, next.id).is_some();
        most_pages(&database, 1);
        assert!(matches!(database.acquire(&next, clock::look()).unwrap(), Acquired::Granted(_)));
        assert!(write(&mut database, "b", 100_000).is_err());
        assert!(database.commit().is_err());
        assert!(is_seated(&database), "nobody told him that he has it");
        assert!(matches!(database.acquire(&next, clock::look()).unwrap(), Acquired::Granted(_)));
        database.commit().unwrap();
        assert!(!is_seated(&database));
    }

    #[test]
    fn requests_that_sqlite_undoes_with_one_that_fails_are_not_said_to_be_done() {
        let (_folder, mut database) = database();
        write(&mut database, "a", 1).unwrap();
        database.commit().unwrap();
        most_pages(&database, 1);
        write(&mut database, "b", 1).unwrap();
        assert!(write(&mut database, "c", 100_000).unwrap_err().to_string().contains("the disk is full"));
        assert!(database.connection.is_autocommit(), "SQLite has undone everything");
        assert!(write(&mut database, "d", 1).is_err(), "it would be committed without the others");
        let error = database.commit().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable, "alone it may fit: {error}");
        assert_eq!(names(&database), ["a"]);
        most_pages(&database, 1_000_000);
        write(&mut database, "e", 100_000).unwrap();
        database.commit().unwrap();
        assert_eq!(names(&database), ["a", "e"]);
    }
}
