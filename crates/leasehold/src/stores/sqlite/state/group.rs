//! The readers or permit holders of one lock: rows of `members`, and a row of `locks` that stands for them.
//!
//! That row is an unbound holder with the longest lease of the group. Every client finds the members only through
//! it, so without it a writer would be granted beside them.

use std::cell::Cell;
use std::time::Duration;

use rusqlite::{Connection, Params, Row};

use super::boot::{Boot, micros};
use super::rows::{GROUP, HoldRow, LiveHold, query_all, query_one, read_mode, write};
use crate::clock;
use crate::stores::common::engine::Hold;
use crate::stores::sqlite::error::failure;
use crate::stores::sqlite::files::liveness::{Liveness, LivenessCache, LivenessId};
use crate::types::{ClaimId, FencingToken, Name, Result};

/// The record in the group's row. Clients cannot read a held row that has none.
const RECORD: &str = r#"{"host":"group","label":"readers or permit holders"}"#;

/// A query for [`Group::read`], over the members of the lock `?1` that expire after `?2`.
macro_rules! select_members {
    ($rest:literal) => {
        concat!(
            "SELECT claim, mode, token, expires, lifeline, granted, record FROM members ",
            "WHERE name = ?1 AND expires > ?2 ",
            $rest
        )
    };
}

/// One lock at one moment, and what is needed to read it.
#[derive(Clone, Copy)]
pub(crate) struct Context<'a> {
    pub(crate) connection: &'a Connection,
    pub(crate) boot: &'a Boot,
    pub(crate) liveness: &'a LivenessCache<'a>,
    pub(crate) name: &'a Name,
    /// Microseconds on the boot-time clock.
    pub(crate) now: i64,
}

/// A member is *stale* if it has expired or its process is dead. Reads skip stale members.
pub(crate) struct Group<'a> {
    context: Context<'a>,
    /// The time on the clock of the members' expiries. Differs from ours only after a reboot.
    now: i64,
    /// When the group began to use that clock, in microseconds on the wall clock.
    since: i64,
    last_token: u64,
    /// The permits of all members, including stale ones.
    permits: u32,
    stale_permits: Cell<Option<u32>>,
    is_changed: bool,
}

/// Reading.
impl<'a> Group<'a> {
    fn empty(context: Context<'a>, since: i64) -> Self {
        let (now, stale_permits) = (context.now, Cell::new(None));
        Self { context, now, since, last_token: 0, permits: 0, stale_permits, is_changed: false }
    }

    pub(crate) fn load(context: Context<'a>, row: &HoldRow) -> Result<Self> {
        let Context { boot, liveness, now, .. } = context;
        let mut group =
            Self { last_token: row.token.get(), permits: row.permits, ..Self::empty(context, row.granted) };
        // Another boot id may be that of a container, which shares our clock.
        let has_our_clock = row.boot == boot.id()
            || row.granted >= boot.began()
            || group.processes(usize::MAX)?.into_iter().any(|id| liveness.of(id) == Liveness::Alive);
        if !has_our_clock {
            group.now = row.own_time(boot, now);
        }
        Ok(group)
    }

    pub(crate) fn find(&self, claim: ClaimId) -> Result<Option<LiveHold>> {
        let (sql, values) = (select_members!("AND claim = ?3"), (self.name(), self.now, claim.as_bytes()));
        Ok(query_one(self.context.connection, sql, values, |row| self.read(row))?.flatten())
    }

    pub(crate) fn next_to_expire(&self, except: Option<ClaimId>) -> Result<Option<LiveHold>> {
        let sql = select_members!("AND claim IS NOT ?3 ORDER BY expires");
        let values = (self.name(), self.now, except.as_ref().map(ClaimId::as_bytes));
        let first = self.context.connection.prepare_cached(sql).and_then(|mut statement| {
            statement
                .query_map(values, |row| self.read(row))?
                .find_map(rusqlite::Result::transpose)
                .transpose()
        });
        first.map_err(|e| failure("read", e))
    }

    pub(crate) fn all(&self) -> Result<Vec<LiveHold>> {
        let values = (self.name(), self.now);
        let rows = query_all(self.context.connection, select_members!(""), values, |row| self.read(row))?;
        Ok(rows.into_iter().flatten().collect())
    }

    /// Checks the members' processes only if the answer depends on them.
    pub(crate) fn permits_are_within(&self, limit: u32) -> Result<bool> {
        Ok(self.permits <= limit || self.permits.saturating_sub(self.stale_permits()?) <= limit)
    }

    fn stale_permits(&self) -> Result<u32> {
        const EXPIRED: &str = "SELECT permits FROM members WHERE name = ?1 AND expires <= ?2";
        const DEAD: &str = "SELECT permits FROM members INDEXED BY members_lifeline \
             WHERE name = ?1 AND expires > ?2 AND lifeline = ?3";
        if let Some(known) = self.stale_permits.get() {
            return Ok(known);
        }
        let mut stale: u32 = self.permits_of(EXPIRED, (self.name(), self.now))?.iter().sum();
        for id in self.processes(usize::MAX)? {
            if self.context.liveness.of(id) == Liveness::Dead {
                stale += self.permits_of(DEAD, (self.name(), self.now, id.as_bytes()))?.iter().sum::<u32>();
            }
        }
        self.stale_permits.set(Some(stale));
        Ok(stale)
    }

    /// At most `limit` of the processes that members are bound to, with one index seek for each.
    pub(crate) fn processes(&self, limit: usize) -> Result<Vec<LivenessId>> {
        let sql = "SELECT lifeline FROM members WHERE name = ?1 AND lifeline > ?2 ORDER BY lifeline LIMIT 1";
        let (mut found, mut after) = (Vec::new(), Vec::<u8>::new());
        while found.len() < limit
            && let Some(next) =
                query_one(self.context.connection, sql, (self.name(), &after), |row| row.get(0))?
        {
            after = next;
            found.extend(LivenessId::from_bytes(&after));
        }
        Ok(found)
    }

    pub(crate) fn has_process(&self, id: LivenessId) -> Result<bool> {
        let sql = "SELECT 1 FROM members WHERE name = ?1 AND lifeline = ?2 LIMIT 1";
        Ok(query_one(self.context.connection, sql, (self.name(), id.as_bytes()), |_| Ok(()))?.is_some())
    }

    /// Returns `None` if the member's process is dead.
    fn read(&self, row: &Row<'_>) -> rusqlite::Result<Option<LiveHold>> {
        let process = row.get_ref(4)?.as_blob_or_null()?.and_then(LivenessId::from_bytes);
        if process.is_some_and(|id| self.context.liveness.of(id) == Liveness::Dead) {
            return Ok(None);
        }
        let duration = |micros: i64| Duration::from_micros(u64::try_from(micros).unwrap_or(0));
        let hold = Hold {
            claim: ClaimId::from_bytes(row.get(0)?),
            mode: read_mode(row, 1)?,
            token: FencingToken::new(row.get::<_, i64>(2)?.cast_unsigned()),
            remaining: duration(row.get::<_, i64>(3)?.saturating_sub(self.now)),
            since: duration(row.get(5)?),
            record: row.get(6)?,
        };
        Ok(Some(LiveHold { hold, process }))
    }

    fn permits_of(&self, sql: &str, values: impl Params) -> Result<Vec<u32>> {
        query_all(self.context.connection, sql, values, |row| row.get(0))
    }

    fn name(&self) -> &'a [u8] {
        self.context.name.as_bytes()
    }
}

/// Writing, which must end with [`save`](Self::save) unless the group's row is replaced.
impl<'a> Group<'a> {
    pub(crate) fn create(context: Context<'a>) -> Result<Self> {
        // A file may still have the members of a group that the early 0.1.0 replaced.
        delete_members(context.connection, context.name.as_bytes())?;
        Ok(Self::empty(context, micros(clock::wall())))
    }

    pub(crate) fn add(&mut self, hold: &Hold, last_token: u64, process: Option<LivenessId>) -> Result<()> {
        self.remove(hold.claim)?;
        self.permits += hold.mode.permits();
        self.last_token = last_token;
        self.write(
            "INSERT INTO members (name, claim, mode, permits, token, expires, lifeline, granted, record) \
             VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9)",
            (
                self.name(),
                hold.claim.as_bytes(),
                hold.mode.encode(),
                hold.mode.permits(),
                hold.token.get().cast_signed(),
                self.now.saturating_add(micros(hold.remaining)),
                process.as_ref().map(LivenessId::as_bytes),
                micros(hold.since),
                &*hold.record,
            ),
        )
    }

    pub(crate) fn raise_token(&mut self, claim: ClaimId, token: FencingToken, last_token: u64) -> Result<()> {
        self.last_token = last_token;
        let sql = "UPDATE members SET token = ?3 WHERE name = ?1 AND claim = ?2";
        self.write(sql, (self.name(), claim.as_bytes(), token.get().cast_signed()))
    }

    pub(crate) fn renew(
        &mut self,
        claim: ClaimId,
        extend_to: Option<Duration>,
        process: Option<LivenessId>,
    ) -> Result<()> {
        // Assigning even the same `lifeline` would rewrite its index entry.
        const EXTEND: &str = "UPDATE members SET expires = max(expires, ?3) \
             WHERE name = ?1 AND claim = ?2 AND lifeline IS ?4";
        const REBIND: &str = "UPDATE members SET expires = max(expires, ?3), lifeline = ?4 \
             WHERE name = ?1 AND claim = ?2 AND lifeline IS NOT ?4";
        let expires = self.now.saturating_add(extend_to.map_or(0, micros));
        let values = (self.name(), claim.as_bytes(), expires, process.as_ref().map(LivenessId::as_bytes));
        if extend_to.is_some() && write(self.context.connection, EXTEND, values)? > 0 {
            self.is_changed = true;
            return Ok(());
        }
        self.write(REBIND, values)
    }

    pub(crate) fn remove(&mut self, claim: ClaimId) -> Result<()> {
        let sql = "DELETE FROM members WHERE name = ?1 AND claim = ?2 RETURNING permits";
        self.delete(sql, (self.name(), claim.as_bytes()))
    }

    /// Removes the expired members, and those of every process that this request found dead.
    pub(crate) fn remove_stale(&mut self) -> Result<()> {
        let sql = "DELETE FROM members WHERE name = ?1 AND expires <= ?2 RETURNING permits";
        self.delete(sql, (self.name(), self.now))?;
        let sql = "DELETE FROM members WHERE name = ?1 AND lifeline = ?2 RETURNING permits";
        self.context.liveness.dead().iter().try_for_each(|id| self.delete(sql, (self.name(), id.as_bytes())))
    }

    /// Updates the group's row of `locks`. After a reboot, first converts the expiries to the new clock.
    pub(crate) fn save(mut self, may_have_waiters: bool) -> Result<()> {
        let Context { boot, now, .. } = self.context;
        if self.now != now {
            self.since = micros(clock::wall());
            let sql = "UPDATE members SET expires = expires + ?2 WHERE name = ?1";
            self.write(sql, (self.name(), now.saturating_sub(self.now)))?;
        }
        if !self.is_changed {
            return Ok(());
        }
        self.write(
            "INSERT INTO locks (name, token, claim, boot, began, granted, record, permits, line, expires) \
             VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, \
             ifnull((SELECT max(expires) FROM members WHERE name = ?1), 0)) \
             ON CONFLICT (name) DO UPDATE SET token = ?2, claim = ?3, boot = ?4, began = ?5, granted = ?6, \
             record = ?7, permits = ?8, line = line OR ?9, expires = excluded.expires, \
             lifeline = NULL, spare = 0",
            (
                self.name(),
                self.last_token.cast_signed(),
                GROUP.as_bytes(),
                boot.id(),
                boot.began(),
                self.since,
                RECORD,
                self.permits,
                may_have_waiters,
            ),
        )
    }

    fn delete(&mut self, sql: &str, values: impl Params) -> Result<()> {
        for permits in self.permits_of(sql, values)? {
            (self.permits, self.is_changed) = (self.permits.saturating_sub(permits), true);
        }
        Ok(())
    }

    fn write(&mut self, sql: &str, values: impl Params) -> Result<()> {
        self.is_changed |= write(self.context.connection, sql, values)? > 0;
        Ok(())
    }
}

pub(crate) fn delete_members(connection: &Connection, name: &[u8]) -> Result<()> {
    write(connection, "DELETE FROM members WHERE name = ?1", [name]).map(drop)
}
