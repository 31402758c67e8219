//! A store's database. Requests of one turn at the gate share a transaction; each is atomic.

use std::error::Error as _;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rusqlite::Connection;

use super::schedule::Schedule;
use crate::clock;
use crate::clock::collections::HashSet;
use crate::stores::sqlite::Options;
use crate::stores::sqlite::error::{failure, unusable_file, with_cause};
use crate::stores::sqlite::files::Incarnation;
use crate::stores::sqlite::files::liveness::{LivenessCache, LivenessId, Processes};
use crate::stores::sqlite::files::open::{Link, location};
use crate::stores::sqlite::files::schema::pragma;
use crate::stores::sqlite::state::boot::{Boot, micros};
use crate::stores::sqlite::state::cleanup::find_leftovers;
use crate::stores::sqlite::state::group::Context;
use crate::stores::sqlite::state::transaction::{HandOff, Transaction};
use crate::stores::sqlite::state::waiting::Waiters;
use crate::types::{ClaimId, Error, Name, Result};

/// How long a free lock's last token is kept. By then the wall clock has overtaken it.
const TOKEN_RETENTION: Duration = Duration::from_secs(24 * 3600);
/// Requests between two cleanup steps.
const CLEANUP_INTERVAL: u32 = 256;
/// The maximum number of dead processes that a cleanup pass removes. The limit keeps each step short.
const MAX_DEAD_PER_PASS: usize = 8;
/// The maximum number of dead processes that the scan on opening removes. The limit keeps the scan short,
/// even if very many files have piled up.
const MAX_DEAD_PER_SCAN: usize = 1024;
/// How much of the database one dead process justifies scanning: 1 MiB, which takes about a millisecond.
const SCANNED_PAGES_PER_DEAD: usize = 256;
/// How many of the scan's results are removed in one turn at the gate.
const LEFTOVERS_PER_TURN: usize = 128;

/// What a request does if the database was deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IfMissing {
    /// The request creates a new database, if the store's options allow it.
    Create,
    /// The request fails. Requests about existing claims do so, because a new database would not know them.
    Fail,
}

/// The state of the worker thread.
#[derive(Debug)]
pub(crate) struct Database {
    /// The open connection. After it is closed, the field is `None` until a request needs the connection
    /// again.
    pub(crate) link: Option<Link>,
    /// The path that the user gave, made absolute. It may lead through links.
    pub(crate) given_path: PathBuf,
    pub(crate) may_create: bool,
    /// The canonical path.
    pub(crate) path: PathBuf,
    /// The identity of the database file, or `None` from when the files are found deleted or replaced until
    /// new ones are open.
    pub(crate) incarnation: Option<Incarnation>,
    /// The session number, which every grant carries. It starts at 1, and grows whenever the files are found
    /// deleted or replaced.
    pub(crate) session: u64,
    pub(crate) location: Arc<str>,
    pub(crate) boot: Boot,
    pub(crate) processes: Processes,
    /// Our own liveness file from `processes`, which other threads access through this field.
    pub(crate) liveness_file: Arc<Mutex<Arc<File>>>,
    in_transaction: bool,
    /// The error to report if SQLite has rolled back the whole shared transaction.
    aborted: Option<Error>,
    /// Whether a rollback may have left `bound` out of date.
    pub(crate) in_doubt: bool,
    /// The number of requests since the last cleanup step.
    requests: u32,
    /// The name at which the last cleanup step stopped.
    pub(crate) cleaned_to: Vec<u8>,
    /// The processes whose rows, and then files, the current cleanup pass removes.
    dead: Vec<LivenessId>,
    /// The locks bound to this process. Its liveness file must stay while there are any.
    pub(crate) bound: HashSet<Name>,
    /// The hand-offs of the open transaction.
    pub(crate) hand_offs: Vec<HandOff>,
    /// The claims that stop waiting when the open transaction commits.
    pub(crate) dequeued: Vec<ClaimId>,
    pub(crate) waiters: Arc<Waiters>,
    pub(crate) schedule: Schedule,
}

impl Database {
    /// Blocks until the database is open, or `is_wanted` returns false.
    pub(crate) fn open(path: &Path, options: &Options, is_wanted: &dyn Fn() -> bool) -> Result<Self> {
        let boot = Boot::read()?;
        let link = Link::open(path, options.create, is_wanted)?;
        let processes = Processes::create(&link.path, &link.found)?;
        let mut database = Self {
            given_path: std::path::absolute(path).map_err(unusable_file)?,
            may_create: options.create,
            path: link.path.clone(),
            incarnation: Some(link.incarnation),
            session: 1,
            location: location(&link.path),
            link: Some(link),
            boot,
            liveness_file: Arc::new(Mutex::new(processes.file())),
            processes,
            in_transaction: false,
            aborted: None,
            in_doubt: false,
            requests: 0,
            cleaned_to: Vec::new(),
            dead: Vec::new(),
            bound: HashSet::default(),
            hand_offs: Vec::new(),
            dequeued: Vec::new(),
            waiters: Arc::default(),
            schedule: Schedule::default(),
        };
        // Errors are left for the first request to report.
        let _ = database.sweep();
        database.release_gate();
        Ok(database)
    }

    pub(crate) fn connection(&self) -> Result<&Connection> {
        self.link.as_ref().map(|link| &link.connection).ok_or_else(closed)
    }

    /// Runs `read`, which does not need the gate. The connection must be open, and calls must not nest.
    pub(crate) fn read<T>(&self, read: impl FnOnce() -> Result<T>) -> Result<T> {
        self.link.as_ref().ok_or_else(closed)?.pins.while_reading(read).map_err(|error| {
            Error::unavailable("cannot lock the database for reading")
                .caused_by(error)
                .on_store(&self.location)
        })?
    }

    /// Runs a part of a [`read`](Self::read) on one version of the database. No transaction may be open.
    pub(crate) fn read_atomically<T>(&self, read: impl FnOnce() -> Result<T>) -> Result<T> {
        self.execute("BEGIN")?;
        let found = read();
        self.execute("COMMIT")?;
        found
    }

    pub(crate) fn context<'a>(
        &'a self,
        name: &'a Name,
        liveness: &'a LivenessCache<'a>,
    ) -> Result<Context<'a>> {
        Ok(Context { connection: self.connection()?, boot: &self.boot, liveness, name, now: self.boot.now() })
    }

    /// Takes the gate, unless this store already has it, and then makes sure that the files are in place.
    pub(crate) fn take_gate(&mut self, if_missing: IfMissing) -> Result<()> {
        if let Some(Link { gate, .. }) = &mut self.link {
            if gate.is_held() {
                return Ok(());
            }
            gate.take().map_err(|error| {
                Error::unavailable("cannot lock the gate file of the database")
                    .caused_by(error)
                    .on_store(&self.location)
            })?;
        }
        self.ensure_open(if_missing)
    }

    pub(crate) fn has_gate(&self) -> bool {
        self.link.as_ref().is_some_and(|link| link.gate.is_held())
    }

    /// Releases the gate, if this store has it.
    pub(crate) fn release_gate(&mut self) {
        debug_assert!(!self.in_transaction, "commit before releasing the gate");
        if self.requests >= CLEANUP_INTERVAL && self.has_gate() {
            self.requests = 0;
            // A failed cleanup is retried later.
            let _ = self.clean_up();
        }
        if let Some(link) = &mut self.link {
            link.gate.release();
        }
    }

    fn execute(&self, sql: &str) -> Result<()> {
        self.connection()?
            .prepare_cached(sql)
            .and_then(|mut statement| statement.execute([]))
            .map(drop)
            .map_err(|e| failure("run a transaction on", e))
    }

    /// Runs `work` and commits it.
    pub(crate) fn transaction<T>(
        &mut self,
        work: impl FnOnce(&mut Transaction<'_>) -> Result<T>,
    ) -> Result<T> {
        let done = self.request(work)?;
        self.commit()?;
        Ok(done)
    }

    /// Runs `work` atomically within the shared transaction, which writes each page only once.
    ///
    /// The result must not be reported before [`commit`](Self::commit).
    pub(crate) fn request<T>(&mut self, work: impl FnOnce(&mut Transaction<'_>) -> Result<T>) -> Result<T> {
        if let Some(error) = &self.aborted {
            return Err(error.clone());
        }
        self.take_gate(IfMissing::Fail)?;
        let is_first = !self.in_transaction;
        self.requests += 1;
        let begin = if is_first { "BEGIN IMMEDIATE" } else { "SAVEPOINT request" };
        let earlier_hand_offs = self.hand_offs.len();
        if let Err(error) = self.execute(begin) {
            return Err(self.undo(is_first, earlier_hand_offs, error));
        }
        self.in_transaction = true;
        let mut transaction = Transaction {
            connection: &self.link.as_ref().ok_or_else(closed)?.connection,
            boot: &self.boot,
            processes: &self.processes,
            now: self.boot.now(),
            bound: &mut self.bound,
            waiters: &self.waiters,
            hand_offs: &mut self.hand_offs,
        };
        let mut done = work(&mut transaction);
        if !is_first {
            done = done.and_then(|out| self.execute("RELEASE request").map(|()| out));
        }
        done.map_err(|error| self.undo(is_first, earlier_hand_offs, error))
    }

    /// Rolls back a failed request. After some errors, such as a full disk, SQLite has rolled back the
    /// earlier requests too.
    fn undo(&mut self, is_first: bool, earlier_hand_offs: usize, error: Error) -> Error {
        // Errors without a source come from the engine, before anything was changed.
        self.in_doubt |= error.source().is_some();
        let error = with_cause(error, &self.path).on_store(&self.location);
        self.hand_offs.truncate(earlier_hand_offs);
        let done = |sql| self.execute(sql).is_ok();
        if !is_first && done("ROLLBACK TO request") && done("RELEASE request") {
            return error;
        }
        self.roll_back();
        self.in_transaction = false;
        if !is_first {
            let what = "SQLite rolled this request back because another in its batch failed";
            let aborted = Error::unavailable(what).caused_by(error.clone());
            self.aborted = Some(aborted.on_store(&self.location));
        }
        error
    }

    fn roll_back(&self) {
        if self.connection().is_ok_and(|connection| !connection.is_autocommit()) {
            // If the rollback fails, the next BEGIN reports an error.
            let _ = self.execute("ROLLBACK");
        }
    }

    /// Discards the state of a transaction that ended with its connection. The transaction may have been
    /// committed.
    pub(crate) fn forget_transaction(&mut self) {
        (self.in_transaction, self.aborted, self.in_doubt) = (false, None, true);
        self.hand_offs.clear();
        self.dequeued.clear();
    }

    /// Commits the shared transaction, if one is open. After an error, none of its requests took effect.
    pub(crate) fn commit(&mut self) -> Result<()> {
        let (hand_offs, dequeued) = (std::mem::take(&mut self.hand_offs), std::mem::take(&mut self.dequeued));
        if let Some(error) = self.aborted.take() {
            return Err(error);
        }
        if !std::mem::take(&mut self.in_transaction) {
            return Ok(());
        }
        if let Err(error) = self.execute("COMMIT") {
            self.in_doubt = true;
            self.roll_back();
            return Err(with_cause(error, &self.path).on_store(&self.location));
        }
        for claim in dequeued {
            self.waiters.lock().remove(claim);
        }
        if !hand_offs.is_empty() {
            self.notify(hand_offs);
        }
        Ok(())
    }

    /// Runs one step of a cleanup pass over all names.
    ///
    /// Dead processes are collected only at the start of a pass, so that by its end all their rows are gone.
    fn clean_up(&mut self) -> Result<()> {
        let after = std::mem::take(&mut self.cleaned_to);
        if after.is_empty() {
            self.dead = self.processes.dead(MAX_DEAD_PER_PASS);
        }
        let dead = std::mem::take(&mut self.dead);
        let oldest = micros(clock::wall().saturating_sub(TOKEN_RETENTION));
        // An error ends the pass before any liveness file is removed.
        self.cleaned_to = self.transaction(|transaction| {
            transaction.continue_deleting(oldest)?;
            transaction.clean_up(&after, oldest, &dead)
        })?;
        if self.cleaned_to.is_empty() {
            for id in dead {
                self.processes.remove_files(id);
            }
        } else {
            self.dead = dead;
        }
        Ok(())
    }

    /// Cleans up on opening. The gate must be held, and is released for the scan.
    ///
    /// Every store adds a liveness file, and may not live to finish a cleanup pass. The dead processes that
    /// the first step leaves are therefore removed with one scan of all names. In a large database, the scan
    /// is put off until several processes are dead.
    fn sweep(&mut self) -> Result<()> {
        self.clean_up()?;
        if self.dead.is_empty() {
            return Ok(());
        }
        let pages = usize::try_from(pragma(self.connection()?, "page_count")?).unwrap_or(usize::MAX);
        if self.dead.len() < (pages / SCANNED_PAGES_PER_DEAD).min(MAX_DEAD_PER_PASS) {
            return Ok(());
        }
        let Some(_scan) = self.processes.try_begin_scan() else { return Ok(()) };
        let dead: HashSet<_> = self.processes.dead(MAX_DEAD_PER_SCAN).into_iter().collect();
        // Remove the waiters first, so that none is handed a lock that the scan has passed.
        self.transaction(|transaction| dead.iter().try_for_each(|id| transaction.forget_waiters(*id)))?;
        self.release_gate();
        let session = self.session;
        let leftovers = self.read(|| find_leftovers(self.connection()?, &dead))?;
        // Delete the rows before the files, because a hold whose liveness file is missing lasts for its TTL.
        for turn in leftovers.chunks(LEFTOVERS_PER_TURN) {
            self.take_gate(IfMissing::Fail)?;
            if self.session != session {
                // The database was replaced, and the scan says nothing about the new one.
                return Ok(());
            }
            self.transaction(|transaction| {
                turn.iter().try_for_each(|it| transaction.remove_leftover(it, &dead))
            })?;
            self.release_gate();
        }
        self.dead.clear();
        for id in dead {
            self.processes.remove_files(id);
        }
        Ok(())
    }

    /// Cleans up and closes the database. Calls `closing` when only disk I/O remains.
    pub(crate) fn close(mut self, closing: impl FnOnce()) {
        // A child may still hold locks through the liveness file; another process removes it later.
        if self.stop_waiting() && self.bound.is_empty() && !self.in_doubt {
            self.processes.remove_files(self.processes.id());
        }
        // Free our locks now, however long the gate takes.
        drop((self.processes, self.liveness_file));
        if let Some(link) = &mut self.link {
            link.prepare_to_close();
        }
        closing();
        drop(self.link);
    }
}

fn closed() -> Error {
    Error::unavailable("the lock database is closed")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::ErrorKind;
    use crate::types::{Acquired, Claim, Held, Released};

    fn database() -> (tempfile::TempDir, Database) {
        let directory = tempfile::tempdir().unwrap();
        let database = Database::open(&directory.path().join("db"), &Options::default(), &|| true).unwrap();
        (directory, database)
    }

    fn write(database: &mut Database, name: &str, length: usize) -> Result<()> {
        let sql = "INSERT INTO locks (name, token, record) VALUES (?1, 1, ?2)";
        database.request(|transaction| transaction.write(sql, (name.as_bytes(), "x".repeat(length))))
    }

    fn names(database: &Database) -> Vec<String> {
        let mut statement = database
            .connection()
            .unwrap()
            .prepare("SELECT CAST(name AS TEXT) FROM locks ORDER BY name")
            .unwrap();
        statement.query_map([], |row| row.get(0)).unwrap().collect::<rusqlite::Result<_>>().unwrap()
    }

    #[test]
    fn failed_request_rolls_back_only_itself() {
        let (_directory, mut database) = database();
        let fail = |database: &mut Database, name: &str| {
            let failed = database.request(|transaction| {
                transaction.write("INSERT INTO locks (name, token) VALUES (?1, 1)", [name.as_bytes()])?;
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

    /// Simulates a full disk.
    fn limit_pages(database: &Database, pages: i64) {
        database
            .connection()
            .unwrap()
            .pragma_update_and_check(None, "max_page_count", pages, |_| Ok(()))
            .unwrap();
    }

    #[test]
    fn waiter_stays_registered_until_its_grant_is_committed() {
        let (_directory, mut database) = database();
        let claim = || {
            let name = Name::new("a").unwrap();
            Claim::new(name, clock::claim_id(), Duration::from_secs(30)).with_queue(true)
        };
        let (first, next) = (claim(), claim());
        let Acquired::Granted(grant) = database.acquire(&first, clock::read()).unwrap() else {
            panic!("busy")
        };
        assert!(matches!(database.acquire(&next, clock::read()).unwrap(), Acquired::Queued(_)));
        assert_eq!(database.release(&Held::new(&first, &grant)).unwrap(), Released::Released);
        database.commit().unwrap();
        let is_registered = |database: &Database| database.waiters.lock().get(next.id).is_some();
        limit_pages(&database, 1);
        assert!(matches!(database.acquire(&next, clock::read()).unwrap(), Acquired::Granted(_)));
        assert!(write(&mut database, "b", 100_000).is_err());
        assert!(database.commit().is_err());
        assert!(is_registered(&database), "the grant was never reported");
        assert!(matches!(database.acquire(&next, clock::read()).unwrap(), Acquired::Granted(_)));
        database.commit().unwrap();
        assert!(!is_registered(&database));
    }

    #[test]
    fn requests_rolled_back_with_a_failed_one_fail_too() {
        let (_directory, mut database) = database();
        write(&mut database, "a", 1).unwrap();
        database.commit().unwrap();
        limit_pages(&database, 1);
        write(&mut database, "b", 1).unwrap();
        assert!(write(&mut database, "c", 100_000).unwrap_err().to_string().contains("the disk is full"));
        assert!(database.connection().unwrap().is_autocommit(), "SQLite has undone everything");
        assert!(write(&mut database, "d", 1).is_err(), "it would be committed without the others");
        let error = database.commit().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable, "alone it may fit: {error}");
        assert_eq!(names(&database), ["a"]);
        limit_pages(&database, 1_000_000);
        write(&mut database, "e", 100_000).unwrap();
        database.commit().unwrap();
        assert_eq!(names(&database), ["a", "e"]);
    }
}
