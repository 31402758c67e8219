//! Reads rows of `locks` and `queue`, and decides whether they are still live.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use rusqlite::{Connection, OptionalExtension, Params, Row};

use super::boot::{Boot, micros};
use crate::clock;
use crate::store::alive_for;
use crate::stores::common::engine::Hold;
use crate::stores::sqlite::error::failure;
use crate::stores::sqlite::files::liveness::{Liveness, LivenessId};
use crate::types::{ClaimId, FencingToken, Mode, Name, Record, Result, Waiter};

/// The boot id of a note, which expires by the wall clock so that it survives a reboot.
pub(crate) const BY_WALL_CLOCK: [u8; 16] = [0; 16];

/// The claim of a row of `locks` that stands for a group of readers or permit holders.
pub(crate) const GROUP: ClaimId = ClaimId::from_bytes(*b"leasehold:group1");

/// The columns that [`LockRow::read`] expects.
pub(crate) const LOCK_COLUMNS: &str =
    "name, token, claim, boot, expires, lifeline, granted, record, line, spare, began, permits";

/// A query for [`QueueRow::read`].
macro_rules! select_waiters {
    ($condition:literal) => {
        concat!(
            "SELECT q.seq, q.claim, q.lifeline, q.bound, q.ttl, q.tokens, q.since, q.record, w.boot, \
             w.heard, q.name, q.mode FROM queue q LEFT JOIN waiting w ON w.lifeline = q.lifeline WHERE ",
            $condition
        )
    };
}

/// The query for the waiters of one owner, which uses the index `queue_owner`. The `+` keeps SQLite from
/// scanning the table in the requested order instead.
const WAITERS_OF_OWNER: &str = select_waiters!(
    r#"instr(q.record, '"owner":') > 0
       AND substr(q.record, instr(q.record, '"owner":'), 800) BETWEEN ?1 AND ?1 || '~'
       ORDER BY +q.name, q.seq"#
);

pub(crate) fn query_one<T>(
    connection: &Connection,
    sql: &str,
    values: impl Params,
    read: impl FnOnce(&Row<'_>) -> rusqlite::Result<T>,
) -> Result<Option<T>> {
    let statement = connection.prepare_cached(sql);
    statement.and_then(|mut it| it.query_row(values, read).optional()).map_err(|e| failure("read", e))
}

pub(crate) fn query_all<T>(
    connection: &Connection,
    sql: &str,
    values: impl Params,
    read: impl FnMut(&Row<'_>) -> rusqlite::Result<T>,
) -> Result<Vec<T>> {
    let statement = connection.prepare_cached(sql);
    statement.and_then(|mut it| it.query_map(values, read)?.collect()).map_err(|e| failure("read", e))
}

/// Returns the number of rows changed.
pub(crate) fn write(connection: &Connection, sql: &str, values: impl Params) -> Result<usize> {
    let statement = connection.prepare_cached(sql);
    statement.and_then(|mut it| it.execute(values)).map_err(|e| failure("write to", e))
}

/// A missing or unknown mode is exclusive.
pub(crate) fn read_mode(row: &Row<'_>, column: usize) -> rusqlite::Result<Mode> {
    Ok(row.get_ref(column)?.as_str_or_null()?.and_then(Mode::decode).unwrap_or_default())
}

#[derive(Clone, Debug)]
pub(crate) struct LiveHold {
    pub(crate) hold: Hold,
    /// The process that the hold is bound to.
    pub(crate) process: Option<LivenessId>,
}

#[derive(Debug)]
pub(crate) struct LockRow {
    pub(crate) name: Vec<u8>,
    pub(crate) last_token: FencingToken,
    pub(crate) may_have_waiters: bool,
    /// The stored hold, which may have expired, or belong to a dead process.
    pub(crate) hold: Option<HoldRow>,
}

/// The holder's columns, which `schema` describes.
#[derive(Debug)]
pub(crate) struct HoldRow {
    pub(crate) claim: ClaimId,
    /// The first token of the grant.
    pub(crate) token: FencingToken,
    pub(crate) boot: Vec<u8>,
    pub(crate) expires: i64,
    /// The wall-clock time at which the holder's machine booted. The early build of 0.1.0 did not write this
    /// column, so it can be missing or left over from an earlier grant.
    pub(crate) began: Option<i64>,
    pub(crate) process: Option<LivenessId>,
    pub(crate) granted: i64,
    /// The total permits of a group's members. The value is valid only if the row stands for a group.
    pub(crate) permits: u32,
    record: Arc<str>,
}

impl LockRow {
    pub(crate) fn find(connection: &Connection, name: &Name) -> Result<Option<Self>> {
        static SQL: LazyLock<String> =
            LazyLock::new(|| format!("SELECT {LOCK_COLUMNS} FROM locks WHERE name = ?1"));
        query_one(connection, &SQL, [name.as_bytes()], Self::read)
    }

    pub(crate) fn read(row: &Row<'_>) -> rusqlite::Result<Self> {
        let token = row.get::<_, i64>(1)?.cast_unsigned();
        let hold = match row.get(2)? {
            None => None,
            Some(claim) => Some(HoldRow {
                claim: ClaimId::from_bytes(claim),
                token: FencingToken::new(token.saturating_sub(row.get::<_, i64>(9)?.cast_unsigned())),
                boot: row.get(3)?,
                expires: row.get(4)?,
                began: row.get(10)?,
                process: row.get::<_, Option<Vec<u8>>>(5)?.as_deref().and_then(LivenessId::from_bytes),
                granted: row.get(6)?,
                permits: row.get(11)?,
                record: row.get(7)?,
            }),
        };
        Ok(Self {
            name: row.get(0)?,
            last_token: FencingToken::new(token),
            may_have_waiters: row.get(8)?,
            hold,
        })
    }

    pub(crate) fn has_group(&self) -> bool {
        self.hold.as_ref().is_some_and(HoldRow::is_group)
    }
}

impl HoldRow {
    pub(crate) fn is_group(&self) -> bool {
        self.claim == GROUP
    }

    /// Whether the hold has not expired and its process is not known to be dead.
    ///
    /// LXC and systemd-nspawn give each container its own boot id, so a running process shares our clock
    /// whatever its id. Any other hold from another boot can only be judged by the wall clock.
    pub(crate) fn is_live(
        &self,
        boot: &Boot,
        now: i64,
        liveness: impl FnOnce(LivenessId) -> Liveness,
    ) -> bool {
        let has_expired = self.expires <= self.own_time(boot, now);
        if self.boot == BY_WALL_CLOCK || (has_expired && self.boot == boot.id()) {
            return !has_expired;
        }
        match self.process.map_or(Liveness::Unknown, liveness) {
            Liveness::Dead => false,
            Liveness::Alive => self.expires > now,
            Liveness::Unknown => !has_expired,
        }
    }

    /// Converts `now` to the clock that `expires` refers to.
    pub(crate) fn own_time(&self, boot: &Boot, now: i64) -> i64 {
        if self.boot == boot.id() {
            return now;
        }
        let wall = micros(clock::wall());
        if self.boot == BY_WALL_CLOCK {
            return wall;
        }
        // A hold granted since this machine booted comes from a container, which shares our clock.
        let began = if self.granted >= boot.began() { Some(boot.began()) } else { self.began };
        began.map_or(i64::MAX, |began| wall.saturating_sub(began))
    }

    fn remaining(&self, boot: &Boot, now: i64) -> Duration {
        let left = self.expires.saturating_sub(self.own_time(boot, now));
        Duration::from_micros(u64::try_from(left).unwrap_or(0))
    }

    pub(crate) fn to_hold(&self, boot: &Boot, now: i64) -> Hold {
        Hold {
            claim: self.claim,
            mode: Mode::Exclusive,
            token: self.token,
            remaining: self.remaining(boot, now),
            since: Duration::from_micros(u64::try_from(self.granted).unwrap_or(0)),
            record: self.record.clone(),
        }
    }
}

#[derive(Debug)]
pub(crate) struct QueueRow {
    pub(crate) seq: i64,
    pub(crate) claim: ClaimId,
    pub(crate) mode: Mode,
    pub(crate) process: LivenessId,
    pub(crate) bound: bool,
    pub(crate) ttl: Duration,
    pub(crate) tokens: u32,
    since: i64,
    pub(crate) record: Arc<str>,
    /// The boot id and the time of the last refresh by the waiter's process.
    refreshed: Option<(Vec<u8>, i64)>,
}

impl QueueRow {
    pub(crate) fn all(connection: &Connection, name: &Name) -> Result<Vec<Self>> {
        query_all(connection, select_waiters!("q.name = ?1 ORDER BY q.seq"), [name.as_bytes()], Self::read)
    }

    /// Reads the queue lazily: the head, which is usually enough, and then one page at a time.
    pub(crate) fn stream(connection: &Connection, name: &Name) -> impl Iterator<Item = Result<Self>> {
        const HEAD: &str = select_waiters!("q.name = ?1 AND q.seq > ?2 ORDER BY q.seq LIMIT 1");
        const PAGE: &str = select_waiters!("q.name = ?1 AND q.seq > ?2 ORDER BY q.seq LIMIT 64");
        let mut next = Some((HEAD, i64::MIN));
        let pages = std::iter::from_fn(move || {
            let (sql, after) = next.take()?;
            Some(match query_all(connection, sql, (name.as_bytes(), after), Self::read) {
                Ok(rows) => {
                    next = rows.last().map(|row| (PAGE, row.seq));
                    rows.into_iter().map(Ok).collect()
                }
                Err(error) => vec![Err(error)],
            })
        });
        pages.flatten()
    }

    /// The waiters whose record has `text` at its first `"owner":`, with the names of their locks.
    pub(crate) fn of_owner(connection: &Connection, text: &str) -> Result<Vec<(Vec<u8>, Self)>> {
        query_all(connection, WAITERS_OF_OWNER, [text], |row| Ok((row.get(10)?, Self::read(row)?)))
    }

    fn read(row: &Row<'_>) -> rusqlite::Result<Self> {
        let process: Vec<u8> = row.get(2)?;
        let broken = || rusqlite::Error::InvalidColumnType(2, "lifeline".into(), rusqlite::types::Type::Blob);
        Ok(Self {
            seq: row.get(0)?,
            claim: ClaimId::from_bytes(row.get(1)?),
            mode: read_mode(row, 11)?,
            process: LivenessId::from_bytes(&process).ok_or_else(broken)?,
            bound: row.get(3)?,
            ttl: Duration::from_micros(u64::try_from(row.get::<_, i64>(4)?).unwrap_or(0)),
            tokens: row.get(5)?,
            since: row.get(6)?,
            record: row.get(7)?,
            refreshed: Option::zip(row.get(8)?, row.get(9)?),
        })
    }

    /// Whether the waiter is alive. A recent refresh is required, so that a stopped process is not handed the
    /// lock again and again.
    pub(crate) fn is_alive(&self, boot: &Boot, now: i64, liveness: Liveness) -> bool {
        let Some((its_boot, refreshed)) = &self.refreshed else { return false };
        let may_run =
            if its_boot == boot.id() { liveness != Liveness::Dead } else { liveness == Liveness::Alive };
        may_run && refreshed.saturating_add(micros(alive_for(self.ttl))) > now
    }

    pub(crate) fn view(&self) -> Waiter {
        Waiter::new(self.claim, u64::try_from(self.since).ok(), Record::decode(self.record.as_bytes()))
            .with_mode(self.mode)
    }
}

#[cfg(test)]
mod tests {
    use rusqlite::StatementStatus;

    use super::*;

    #[test]
    fn waiters_of_an_owner_are_found_without_reading_the_others() {
        let directory = tempfile::tempdir().unwrap();
        let connection = Connection::open(directory.path().join("locks.db")).unwrap();
        crate::stores::sqlite::files::schema::prepare(&connection).unwrap();
        let fill = r#"
            WITH RECURSIVE numbers (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < 1000)
            INSERT INTO queue (name, claim, lifeline, bound, ttl, tokens, since, record)
            SELECT x'61', randomblob(16), x'', 0, 0, 1, 0, '{"owner":"' || n || '"}' FROM numbers"#;
        connection.execute_batch(fill).unwrap();
        let mut statement = connection.prepare(WAITERS_OF_OWNER).unwrap();
        assert_eq!(statement.query_map([r#""owner":"10""#], |_| Ok(())).unwrap().count(), 1);
        let steps = statement.get_status(StatementStatus::VmStep);
        assert!(steps < 200, "{steps} steps");
    }
}
