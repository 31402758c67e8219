//! The checks of `leasehold doctor`.

use std::time::Duration;

use rusqlite::Connection;

use crate::stores::sqlite::files::{liveness, schema};
use crate::stores::sqlite::platform::{self, Reach};
use crate::stores::sqlite::worker::connection::Database;
use crate::types::{Check, Error, Finding, Result, Severity};

/// Less free disk space than this is worth a warning.
const LOW_SPACE: u64 = 64 << 20;

/// The checks that need no write.
pub(crate) fn diagnose(database: &Database) -> Result<Vec<Finding>> {
    let connection = database.connection()?;
    Ok(vec![
        Check("reach").good(database.path.display().to_string(), "the database is open and can be written"),
        file_system(database),
        platform::check_permissions(&database.path),
        journal_mode(connection),
        integrity(connection),
        free_space(database),
        boot(database),
        liveness(database, connection),
    ])
}

/// Why not even the reading checks could run.
pub(crate) fn unreadable(error: Error) -> Finding {
    if error.is_transient() {
        return round_trip(Err(error));
    }
    Check("reach").failure(
        error,
        "the files that this program had open are gone, and no usable ones are in their place",
    )
}

/// How long a request took, or why it failed.
pub(crate) fn round_trip(outcome: Result<Duration>) -> Finding {
    let check = Check("round trip");
    match outcome {
        Ok(took) => check.good(format!("{:.3} ms", took.as_secs_f64() * 1000.0), "a lock and an unlock take about this long each"),
        Err(error) if error.is_transient() => check.failure(error, "if a process that uses the file is stopped (SIGSTOP, Ctrl-Z, a debugger) in the middle of a request, or the \
             disk hangs, nobody gets a lock until it resumes or is killed"),
        Err(error) => {
            check.failure(error, "requests for locks fail like this")
        }
    }
}

fn file_system(database: &Database) -> Finding {
    let check = Check("file system");
    match platform::file_system(&database.path) {
        Ok((name, reach)) => {
            let (severity, meaning) = assess_file_system(reach);
            check.rated(severity, name, meaning)
        }
        Err(error) => check.warning(error, "cannot determine whether the file is local"),
    }
}

fn assess_file_system(reach: Reach) -> (Severity, &'static str) {
    if reach == Reach::Network {
        let meaning =
            "another machine could write the same file, and kernel locks do not reach it: locks do not hold";
        return (Severity::Failure, meaning);
    }
    if reach == Reach::Container {
        let meaning = "probably private to this container: two containers that open this path both get \
                       the lock. Mount a directory that all of them share, or use a lock server";
        return (Severity::Warning, meaning);
    }
    let meaning = "local: shared by all processes that open this path, and by containers that mount it";
    (Severity::Good, meaning)
}

fn journal_mode(connection: &Connection) -> Finding {
    let check = Check("journal mode");
    match connection.pragma_query_value(None, "journal_mode", |row| row.get::<_, String>(0)) {
        Ok(mode) if mode.eq_ignore_ascii_case("wal") => check.good(mode, "a killed process loses nothing; a power cut may lose the latest grants, which a reboot ends anyway, \
             and tokens keep growing with the clock"),
        Ok(mode) => check.failure(mode, "another program changed the journal mode: stop it, and restart the programs that use the file"),
        Err(error) => {
            check.failure(error, "the database cannot be read")
        }
    }
}

fn integrity(connection: &Connection) -> Finding {
    let check = Check("integrity");
    let meaning = "locks cannot be trusted: stop the programs that use the file, move it away with the files \
                   beside it, and a new one will be created";
    match schema::quick_check(connection) {
        Ok(found) if found == "ok" => check.good(found, "the file is intact"),
        Ok(found) => check.failure(found, meaning),
        Err(error) => check.failure(error, meaning),
    }
}

fn free_space(database: &Database) -> Finding {
    let check = Check("free space");
    let size = |bytes: u64| format!("{} MiB", bytes >> 20);
    match platform::free_bytes(&database.path) {
        Ok(bytes) if bytes < LOW_SPACE => check
            .warning(size(bytes), "on a full disk no lock is granted, renewed or released: free some space"),
        Ok(bytes) => check.good(size(bytes), "on a full disk no lock could be granted or renewed"),
        Err(error) => check.warning(error, "cannot determine the free space"),
    }
}

fn boot(database: &Database) -> Finding {
    let id = database.boot.id().iter().fold(String::new(), |text, byte| text + &format!("{byte:02x}"));
    Check("boot id").good(id, "leases are counted by this machine's boot-time clock: a restart of the machine frees the locks of its processes, a \
         change of the wall clock does not")
}

fn liveness(database: &Database, connection: &Connection) -> Finding {
    let check = Check("liveness");
    let stores = liveness::count(&database.path).unwrap_or(0);
    if database.processes.in_place() {
        let meaning = if platform::BINDS_HOLDS {
            "locks of a killed process are freed immediately"
        } else {
            "a killed process leaves the queues immediately, and its locks last for their TTL"
        };
        let found = format!("{stores} stores open at most, {}", waiters(connection));
        return check.good(found, meaning);
    }
    check.warning(
        "this process's file is missing",
        "it was removed: if this process is killed, its locks stay held until they expire",
    )
}

/// Includes dead waiters that have not been removed yet.
fn waiters(connection: &Connection) -> String {
    let count = connection.query_row("SELECT count(*) FROM queue", [], |row| row.get::<_, i64>(0));
    count.map_or_else(|_| "waiters not known".into(), |count| format!("{count} waiters"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlay_file_system_gets_a_warning() {
        let severity = |reach| assess_file_system(reach).0;
        assert_eq!(severity(Reach::Container), Severity::Warning);
        assert!(assess_file_system(Reach::Container).1.contains("Mount a directory"));
        assert_eq!(severity(Reach::Machine), Severity::Good);
        assert_eq!(severity(Reach::Network), Severity::Failure);
    }
}
