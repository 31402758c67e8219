//! Opening: recognises a database of ours, makes a new one, and refuses everything else without touching it.

use std::collections::BTreeSet;
use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use pollster::block_on;
use rusqlite::{Connection, OpenFlags};

use super::boot::Boot;
use super::connection::{Database, Gate, failure, with_cause};
use super::liveness::Lifelines;
use super::{Options, files};
use crate::clock;
use crate::types::{Error, ErrorKind, Result};

/// `LsHd` in the header says that the file is ours.
const APPLICATION_ID: i32 = i32::from_be_bytes(*b"LsHd");
/// The version of the schema below, both parts together.
const SCHEMA_VERSION: i32 = 2;
/// The first version: without a line of waiters. It is brought up to date in place when it is opened.
const FIRST_VERSION: i32 = 1;

/// The first part of the schema. One row a name: who holds it, and the last token, which stays after the hold.
///
/// `expires` is in microseconds of the boot-time clock and means something in the boot `boot` only; where that is 16
/// zero bytes (notes) it is in microseconds of the wall clock. `granted` is the wall clock in microseconds, for display. A hold that is bound to no process has no `lifeline`. There is no index but
/// the names: one on `lifeline`, to find what a dead process held, more than halved the throughput.
const SCHEMA: &str = "
    CREATE TABLE locks (
        name BLOB NOT NULL PRIMARY KEY,
        token INTEGER NOT NULL,
        claim BLOB,
        boot BLOB,
        expires INTEGER,
        lifeline BLOB,
        granted INTEGER,
        record TEXT
    ) STRICT, WITHOUT ROWID;
    CREATE TABLE withdrawn (
        claim BLOB NOT NULL PRIMARY KEY,
        boot BLOB NOT NULL,
        until INTEGER NOT NULL
    ) STRICT, WITHOUT ROWID;
";

/// The second part of the schema: the waiters.
///
/// `locks.line` says whether somebody may stand in line, so that a lock for which nobody waits costs no look at the line;
/// `locks.spare` is how many tokens of the last grant come after its first. The order of `seq` is the order of arrival;
/// `queue.liveness_file` is the process that waits, `bound` whether the grant is to be bound to it. `waiting` says when a process
/// was last heard of, by the boot-time clock: one row for all its waiters.
///
/// A program that knows the first part only goes on working with the file: it looks at no line, and so may come before its
/// turn, but excludes and is excluded.
const LINE: &str = "
    ALTER TABLE locks ADD COLUMN line INTEGER NOT NULL DEFAULT 0;
    ALTER TABLE locks ADD COLUMN spare INTEGER NOT NULL DEFAULT 0;
    CREATE TABLE queue (
        seq INTEGER PRIMARY KEY,
        name BLOB NOT NULL,
        claim BLOB NOT NULL,
        lifeline BLOB NOT NULL,
        bound INTEGER NOT NULL,
        ttl INTEGER NOT NULL,
        tokens INTEGER NOT NULL,
        since INTEGER NOT NULL,
        record TEXT NOT NULL
    ) STRICT;
    CREATE UNIQUE INDEX queue_claim ON queue (name, claim);
    CREATE INDEX queue_order ON queue (name, seq);
    CREATE INDEX queue_lifeline ON queue (lifeline);
    CREATE TABLE waiting (
        lifeline BLOB NOT NULL PRIMARY KEY,
        boot BLOB NOT NULL,
        heard INTEGER NOT NULL
    ) STRICT, WITHOUT ROWID;
";

/// What the schema has besides since a claim from another boot counts too: `began` is the wall clock, in microseconds, at which the boot
/// `boot` began. The version stays, for programs that do not know the column go on working with the file.
const BEGAN: &str = "ALTER TABLE locks ADD COLUMN began INTEGER";

/// How long a verb waits for a program that locks the database without passing the gate (the `sqlite3` shell).
const BUSY_TIMEOUT: Duration = Duration::from_secs(2);
/// Databases up to this many pages (1 MiB) are read through at opening: it takes about a millisecond.
const CHECKED_PAGES: i64 = 256;
/// What a log that a burst made long is cut back to, in bytes.
const LOG_LIMIT: i64 = 8 << 20;

/// How often an opening looks whether the gate is free, if another one of this process waits for it in the kernel.
const GATE_LOOK: Duration = Duration::from_millis(1);

/// What the store at `path` is called.
pub(super) fn location(path: &Path) -> Arc<str> {
    format!("sqlite:{}", path.display()).into()
}

/// Opens the database, blocking, as long as `is_wanted` says so.
pub(super) fn open(path: &Path, options: &Options, is_wanted: &dyn Fn() -> bool) -> Result<Database> {
    let boot = Boot::read()?;
    let path = resolve(path, options)?;
    let location = location(&path);
    let located = |e: Error| with_cause(e, &path).on_store(&location);

    let gate = files::beside(&path, "-gate");
    // No gate is put beside a file of another program. Where there is one, whoever makes or closes the file behind it may have the
    // file locked for as long as the disk takes.
    if !gate.exists()
        && let Err(error) = connect(&path).and_then(|connection| recognise_at_once(&connection))
        && !gate.exists()
    {
        return Err(located(error));
    }
    let found = fs::metadata(&path).map_err(|e| located(lost(e)))?;
    let gate = Gate::new(files::open_private(&gate, &found)?);
    pass(&gate, is_wanted).map_err(located)?;
    let connection = connect(&path).map_err(located)?;
    recognise_at_once(&connection).map_err(located)?;
    prepare(&connection).map_err(located)?;
    let lifelines = Lifelines::create(&path, &found)?;
    let mut database = Database::new(connection, path.clone(), location.clone(), boot, lifelines, gate);
    // Else it could be a file that nobody else finds any more, noted as the one that they find.
    let is_found = |now: fs::Metadata| (now.dev(), now.ino()) == (found.dev(), found.ino());
    if !fs::metadata(&database.path).is_ok_and(is_found) {
        let what = "the lock database was replaced or deleted while it was opened";
        return Err(located(Error::new(ErrorKind::Unavailable, what).advise("try again")));
    }
    database.sweep();
    database.leave();
    Ok(database)
}

/// One at a time in a process: whoever makes the file closes it, and that would drop SQLite's own locks on it, were another
/// thread to have it open by then.
fn resolve(path: &Path, options: &Options) -> Result<PathBuf> {
    static RESOLVING: Mutex<()> = Mutex::new(());
    let _one_at_a_time = RESOLVING.lock().unwrap_or_else(PoisonError::into_inner);
    files::resolve(path, options.create)
}

/// Takes the gate: waits for it in the kernel, if nobody else of this process does so for an opening, and looks now and then whether
/// it is free or that place is.
///
/// Whoever only looks loses against all who wait in the kernel, where a gate that is used all the time is handed on. Whoever waits
/// there cannot be called off: were it all of them, there would be one thread more for each try to open a database in whose
/// gate a stopped program stands.
fn pass(gate: &File, is_wanted: &dyn Fn() -> bool) -> Result<()> {
    loop {
        match gate.try_lock() {
            Ok(()) => return Ok(()),
            Err(TryLockError::WouldBlock) => {}
            Err(TryLockError::Error(error)) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(TryLockError::Error(error)) => return Err(lost(error)),
        }
        if let Some(_place) = PlaceInLine::take(gate)? {
            wait_in_line(gate, is_wanted)?;
            if is_wanted() {
                return Ok(());
            }
            // Cannot fail for an open file; were it to, closing the file frees the gate.
            let _ = gate.unlock();
            return Err(unwanted());
        }
        if !is_wanted() {
            return Err(unwanted());
        }
        block_on(clock::sleep(GATE_LOOK + clock::jitter(GATE_LOOK)));
    }
}

fn wait_in_line(gate: &File, is_wanted: &dyn Fn() -> bool) -> Result<()> {
    while let Err(error) = gate.lock() {
        // A signal handler of the program may interrupt the wait.
        if error.kind() != io::ErrorKind::Interrupted {
            return Err(lost(error));
        }
        if !is_wanted() {
            return Err(unwanted());
        }
    }
    Ok(())
}

fn unwanted() -> Error {
    Error::new(ErrorKind::Unavailable, "nobody waits any more for the lock database to be opened")
}

/// The right to wait for a gate in the kernel, of which each process has one for its openings.
struct PlaceInLine(GateId);

/// The process, the device and the file: a forked process has a copy of the places, but not the threads that stand there.
type GateId = (u32, u64, u64);

static PLACES_IN_LINE: Mutex<BTreeSet<GateId>> = Mutex::new(BTreeSet::new());

impl PlaceInLine {
    fn take(gate: &File) -> Result<Option<Self>> {
        let found = gate.metadata().map_err(lost)?;
        let id = (std::process::id(), found.dev(), found.ino());
        let mut places = PLACES_IN_LINE.lock().unwrap_or_else(PoisonError::into_inner);
        Ok(places.insert(id).then(|| Self(id)))
    }
}

impl Drop for PlaceInLine {
    fn drop(&mut self) {
        PLACES_IN_LINE.lock().unwrap_or_else(PoisonError::into_inner).remove(&self.0);
    }
}

fn lost(source: io::Error) -> Error {
    Error::new(ErrorKind::Rejected, "a file of the lock database cannot be used").caused_by(source)
}

fn connect(path: &Path) -> Result<Connection> {
    // Never created here: that was done, with the right mode.
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let connection = Connection::open_with_flags(path, flags).map_err(|e| failure("open", e))?;
    connection.busy_timeout(BUSY_TIMEOUT).map_err(|e| failure("open", e))?;
    connection.set_prepared_statement_cache_capacity(64);
    Ok(connection)
}

fn pragma(connection: &Connection, name: &str) -> Result<i64> {
    connection.pragma_query_value(None, name, |row| row.get(0)).map_err(|e| failure("be read", e))
}

/// Fails unless the file is a database of ours or empty, seen at one moment: another process may be making it just now. The connection is
/// of no more use then.
fn recognise_at_once(connection: &Connection) -> Result<()> {
    connection.execute_batch("BEGIN").map_err(|e| failure("be read", e))?;
    recognise(connection)?;
    connection.execute_batch("ROLLBACK").map_err(|e| failure("be read", e))
}

/// What was found in a file that may be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Found {
    Empty,
    /// Ours, of the first version.
    First,
    /// Ours, of this version.
    Ours,
}

/// Whether the file is a database of ours or an empty one. Anything else is an error. Writes nothing.
fn recognise(connection: &Connection) -> Result<Found> {
    let refused =
        |what: String, advice: &'static str| Err(Error::new(ErrorKind::Rejected, what).advise(advice));
    let application = pragma(connection, "application_id")?;
    let version = pragma(connection, "user_version")?;
    let objects: i64 = connection
        .query_row("SELECT count(*) FROM sqlite_schema", [], |row| row.get(0))
        .map_err(|e| failure("be read", e))?;
    if connection.is_readonly("main").map_err(|e| failure("be read", e))? {
        return refused("the lock database cannot be written".into(), super::ownership::ADVICE);
    }
    if application == 0 && version == 0 && objects == 0 {
        return Ok(Found::Empty);
    }
    if application != i64::from(APPLICATION_ID) {
        return refused(
            "the file is an SQLite database of another program".into(),
            "it was left as it is: give the path of a file of Leasehold's own",
        );
    }
    match version.cmp(&i64::from(SCHEMA_VERSION)) {
        std::cmp::Ordering::Equal => Ok(Found::Ours),
        std::cmp::Ordering::Less if version == i64::from(FIRST_VERSION) => Ok(Found::First),
        std::cmp::Ordering::Greater => refused(
            format!("the lock database has schema version {version}, this program knows {SCHEMA_VERSION}"),
            "it was made by a newer Leasehold: update this program, or give another path",
        ),
        std::cmp::Ordering::Less => refused(
            format!("the lock database has schema version {version}, which no Leasehold ever wrote"),
            "the file is damaged: move it away and a new one is made",
        ),
    }
}

/// Makes the connection and, in an empty file, the schema ready. The gate is held.
fn prepare(connection: &Connection) -> Result<()> {
    let failed = |e| failure("be prepared", e);
    let mode: String =
        connection.pragma_update_and_check(None, "journal_mode", "WAL", |row| row.get(0)).map_err(failed)?;
    if !mode.eq_ignore_ascii_case("wal") {
        return Err(Error::new(
            ErrorKind::Rejected,
            format!("the lock database stays in journal mode {mode}"),
        )
        .advise("its file system lacks shared memory: give another path"));
    }
    connection.pragma_update(None, "synchronous", "NORMAL").map_err(failed)?;
    connection.pragma_update(None, "journal_size_limit", LOG_LIMIT).map_err(failed)?;
    connection.execute_batch("BEGIN IMMEDIATE").map_err(failed)?;
    let ready = recognise(connection).and_then(|found| match found {
        Found::Ours => check(connection).and_then(|()| complete(connection)),
        Found::First => check(connection).and_then(|()| update(connection)),
        Found::Empty => make(connection),
    });
    // The log and its index exist from here on, as this transaction was begun.
    connection.execute_batch(if ready.is_ok() { "COMMIT" } else { "ROLLBACK" }).map_err(failed)?;
    ready
}

fn make(connection: &Connection) -> Result<()> {
    let failed = |e| failure("be made", e);
    connection.execute_batch(SCHEMA).map_err(failed)?;
    connection.pragma_update(None, "application_id", APPLICATION_ID).map_err(failed)?;
    update(connection)
}

/// Brings the first version up to date; it all happens in the caller's transaction, or not at all.
fn update(connection: &Connection) -> Result<()> {
    let failed = |e| failure("be brought up to date", e);
    connection.execute_batch(LINE).map_err(failed)?;
    connection.pragma_update(None, "user_version", SCHEMA_VERSION).map_err(failed)?;
    complete(connection)
}

/// Adds the column that came without a new version, unless it is there.
fn complete(connection: &Connection) -> Result<()> {
    let failed = |e| failure("be brought up to date", e);
    if connection.column_exists(None, "locks", "began").map_err(failed)? {
        return Ok(());
    }
    connection.execute_batch(BEGAN).map_err(failed)
}

fn check(connection: &Connection) -> Result<()> {
    if pragma(connection, "page_count")? > CHECKED_PAGES {
        return Ok(());
    }
    match quick_check(connection)?.as_str() {
        "ok" => Ok(()),
        damage => Err(Error::new(ErrorKind::Rejected, format!("the lock database is damaged: {damage}"))
            .advise(
                "stop the programs that use it, move it away with the files beside it, and a new one is made",
            )),
    }
}

/// `ok`, or the first damage that SQLite finds.
pub(super) fn quick_check(connection: &Connection) -> Result<String> {
    connection.query_row("PRAGMA quick_check(1)", [], |row| row.get(0)).map_err(|e| failure("be checked", e))
}
