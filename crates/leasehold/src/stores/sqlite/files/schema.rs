//! The tables: recognises, creates, migrates and checks them.

use std::time::Duration;

use pollster::block_on;
use rusqlite::{Connection, ErrorCode};

use crate::clock;
use crate::stores::sqlite::error::failure;
use crate::stores::sqlite::platform::PERMISSION_ADVICE;
use crate::types::{Error, Result};

/// How long to wait for a program that locks the database without the gate, such as the `sqlite3` shell.
pub(crate) const BUSY_TIMEOUT: Duration = Duration::from_secs(2);
const BUSY_PAUSE: Duration = Duration::from_millis(2);

/// Identifies our files in the SQLite header.
const APPLICATION_ID: i32 = i32::from_be_bytes(*b"LsHd");
const SCHEMA_VERSION: i32 = 2;
/// Has no queue, and is migrated in place on opening.
const FIRST_VERSION: i32 = 1;

/// Version 1. `locks` has one row per name, with the holder and the last token, which outlives the hold.
///
/// - `expires`: microseconds on the boot-time clock of `boot`, or on the wall clock if `boot` is all zeros
///   (notes).
/// - `granted`: microseconds on the wall clock.
/// - `lifeline`: the process that the hold is bound to, if any. An index on it more than halves throughput.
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

/// Version 2 adds the queue.
///
/// - `locks.line`: whether there may be waiters, so that an uncontended lock never reads the queue.
/// - `locks.spare`: how many tokens of the last grant follow its first.
/// - `queue`: `seq` is the order of arrival, `lifeline` the waiting process, and `bound` whether the grant
///   will be bound to it.
/// - `waiting`: each process's last refresh on the boot-time clock, for all its waiters.
///
/// A running program that knows only version 1 may jump the queue, but mutual exclusion holds.
const ADD_QUEUE: &str = "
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

/// `began` is the wall-clock time at which `boot` started, in microseconds. It needs no new version, because
/// older programs work without it.
const ADD_BEGAN: &str = "ALTER TABLE locks ADD COLUMN began INTEGER";

/// Adds readers and permits, again without a new version.
///
/// - `members`: one row per reader or permit holder. `expires` is on the clock of the lock's row in `locks`.
/// - `locks.permits`: the sum of `members.permits`, if the row stands for a group.
/// - `queue.mode`: null for an exclusive claim.
const ADD_MODES: &str = "
    ALTER TABLE locks ADD COLUMN permits INTEGER NOT NULL DEFAULT 0;
    ALTER TABLE queue ADD COLUMN mode TEXT;
    CREATE TABLE members (
        name BLOB NOT NULL,
        claim BLOB NOT NULL,
        mode TEXT NOT NULL,
        permits INTEGER NOT NULL,
        token INTEGER NOT NULL,
        expires INTEGER NOT NULL,
        lifeline BLOB,
        granted INTEGER NOT NULL,
        record TEXT NOT NULL
    ) STRICT;
    CREATE UNIQUE INDEX members_claim ON members (name, claim);
    CREATE INDEX members_expiry ON members (name, expires);
    CREATE INDEX members_lifeline ON members (name, lifeline);
";

/// Finds an owner's waiters by the part of their records that starts at the owner. The length suffices for any
/// owner, even if escaped. It needs no new version, because SQLite maintains it for older programs too.
const ADD_OWNER_INDEX: &str = r#"
    CREATE INDEX IF NOT EXISTS queue_owner ON queue (substr(record, instr(record, '"owner":'), 800))
        WHERE instr(record, '"owner":') > 0
"#;

/// The name after which old locks are deleted next, in at most one row. Older programs ignore it.
const ADD_CLEANUP: &str =
    "CREATE TABLE IF NOT EXISTS cleanup (id INTEGER PRIMARY KEY, after_name BLOB NOT NULL) STRICT";

/// Databases up to this size (1 MiB) are checked on opening, which takes about a millisecond.
const CHECKED_PAGES: i64 = 256;
/// The size in bytes to which the write-ahead log is truncated after a burst.
const LOG_LIMIT: i64 = 8 << 20;

pub(crate) fn pragma(connection: &Connection, name: &str) -> Result<i64> {
    connection.pragma_query_value(None, name, |row| row.get(0)).map_err(|e| failure("read", e))
}

/// Fails unless the file is ours or empty. A failure spoils the connection. Reads in one transaction, because
/// another process may be creating the schema.
pub(crate) fn check_identity(connection: &Connection) -> Result<()> {
    connection.execute_batch("BEGIN").map_err(|e| failure("read", e))?;
    recognise(connection)?;
    connection.execute_batch("ROLLBACK").map_err(|e| failure("read", e))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Found {
    Empty,
    Version1,
    Current,
}

/// Fails unless the file is ours or empty. Writes nothing.
fn recognise(connection: &Connection) -> Result<Found> {
    let rejected = |what: String, advice: &'static str| Err(Error::rejected(what).advise(advice));
    let application = pragma(connection, "application_id")?;
    let version = pragma(connection, "user_version")?;
    let objects: i64 = connection
        .query_row("SELECT count(*) FROM sqlite_schema", [], |row| row.get(0))
        .map_err(|e| failure("read", e))?;
    if connection.is_readonly(rusqlite::MAIN_DB).map_err(|e| failure("read", e))? {
        return rejected("the lock database cannot be written".into(), PERMISSION_ADVICE);
    }
    if application == 0 && version == 0 && objects == 0 {
        return Ok(Found::Empty);
    }
    if application != i64::from(APPLICATION_ID) {
        return rejected(
            "the file is an SQLite database of another program".into(),
            "it was left untouched: use a separate file for Leasehold",
        );
    }
    match version.cmp(&i64::from(SCHEMA_VERSION)) {
        std::cmp::Ordering::Equal => Ok(Found::Current),
        std::cmp::Ordering::Less if version == i64::from(FIRST_VERSION) => Ok(Found::Version1),
        std::cmp::Ordering::Greater => rejected(
            format!("the lock database has schema version {version}, this program knows {SCHEMA_VERSION}"),
            "it was created by a newer Leasehold: update this program, or use another path",
        ),
        std::cmp::Ordering::Less => rejected(
            format!("the lock database has schema version {version}, which no Leasehold ever wrote"),
            "the file is damaged: move it away and a new one will be created",
        ),
    }
}

/// Configures the connection, and creates or migrates the schema. The gate must be held.
pub(crate) fn prepare(connection: &Connection) -> Result<()> {
    let failed = |e| failure("configure", e);
    let mode = enter_wal_mode(connection).map_err(failed)?;
    if !mode.eq_ignore_ascii_case("wal") {
        return Err(Error::rejected(format!("the lock database stays in journal mode {mode}"))
            .advise("its file system lacks shared memory: use another path"));
    }
    connection.pragma_update(None, "synchronous", "NORMAL").map_err(failed)?;
    connection.pragma_update(None, "journal_size_limit", LOG_LIMIT).map_err(failed)?;
    connection.execute_batch("BEGIN IMMEDIATE").map_err(failed)?;
    let ready = recognise(connection).and_then(|found| match found {
        Found::Current => check(connection).and_then(|()| extend(connection)),
        Found::Version1 => check(connection).and_then(|()| migrate(connection)),
        Found::Empty => create(connection),
    });
    // Beginning the transaction has created the write-ahead log and its index.
    connection.execute_batch(if ready.is_ok() { "COMMIT" } else { "ROLLBACK" }).map_err(failed)?;
    ready
}

/// Returns the resulting journal mode. SQLite does not wait for another writer here, because it already reads.
fn enter_wal_mode(connection: &Connection) -> rusqlite::Result<String> {
    let deadline = clock::now().plus(BUSY_TIMEOUT);
    loop {
        let mode = connection.pragma_update_and_check(None, "journal_mode", "WAL", |row| row.get(0));
        let code = mode.as_ref().err().and_then(rusqlite::Error::sqlite_error_code);
        if code != Some(ErrorCode::DatabaseBusy) || clock::now() >= deadline {
            return mode;
        }
        block_on(clock::sleep(BUSY_PAUSE + clock::jitter(BUSY_PAUSE)));
    }
}

fn create(connection: &Connection) -> Result<()> {
    let failed = |e| failure("create", e);
    connection.execute_batch(SCHEMA).map_err(failed)?;
    connection.pragma_update(None, "application_id", APPLICATION_ID).map_err(failed)?;
    migrate(connection)
}

/// Migrates version 1, within the caller's transaction.
fn migrate(connection: &Connection) -> Result<()> {
    let failed = |e| failure("migrate", e);
    connection.execute_batch(ADD_QUEUE).map_err(failed)?;
    connection.pragma_update(None, "user_version", SCHEMA_VERSION).map_err(failed)?;
    extend(connection)
}

/// Makes the additions to version 2 that the file lacks.
fn extend(connection: &Connection) -> Result<()> {
    let failed = |e| failure("migrate", e);
    for (column, addition) in [("began", ADD_BEGAN), ("permits", ADD_MODES)] {
        let exists = "SELECT EXISTS (SELECT 1 FROM pragma_table_info('locks') WHERE name = ?1)";
        if !connection.query_row(exists, [column], |row| row.get::<_, bool>(0)).map_err(failed)? {
            connection.execute_batch(addition).map_err(failed)?;
        }
    }
    connection.execute_batch(ADD_OWNER_INDEX).map_err(failed)?;
    connection.execute_batch(ADD_CLEANUP).map_err(failed)
}

fn check(connection: &Connection) -> Result<()> {
    if pragma(connection, "page_count")? > CHECKED_PAGES {
        return Ok(());
    }
    match quick_check(connection)?.as_str() {
        "ok" => Ok(()),
        damage => Err(Error::rejected(format!("the lock database is damaged: {damage}"))
            .advise(
                "stop the programs that use it, move it away with the files beside it, and a new one will be created",
            )),
    }
}

/// `ok`, or the first damage that SQLite finds.
pub(crate) fn quick_check(connection: &Connection) -> Result<String> {
    connection.query_row("PRAGMA quick_check(1)", [], |row| row.get(0)).map_err(|e| failure("check", e))
}
