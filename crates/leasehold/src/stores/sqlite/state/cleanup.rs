//! Deletes old tokens, expired tombstones and members, and the rows of dead processes, mostly a few at a time.

use rusqlite::{Connection, Row};

use super::boot::micros;
use super::group::delete_members;
use super::rows::{BY_WALL_CLOCK, GROUP, LockRow, query_all, query_one};
use super::transaction::Transaction;
use crate::clock;
use crate::clock::collections::HashSet;
use crate::stores::common::engine::TOMBSTONE_TTL;
use crate::stores::sqlite::files::liveness::LivenessId;
use crate::types::{MAX_NAME_BYTES, Name, Result};

const ROWS_PER_STEP: i64 = 128;
/// How many names one call of `continue_deleting` covers. A request adds at most one name, and a step covers
/// two names for each request since the previous step, so deleting keeps up.
const NAMES_PER_SHARED_STEP: i64 = 512;

/// What dead processes may have left under one name.
#[derive(Debug)]
pub(crate) enum Leftover {
    /// A lock whose holder is dead, or whose queue may have lost waiters.
    Lock(Vec<u8>),
    /// The readers or permits of a dead process.
    Members(Name, LivenessId),
}

/// Finds what the `dead` processes have left. Reads every lock, because no index has their processes.
pub(crate) fn find_leftovers(connection: &Connection, dead: &HashSet<LivenessId>) -> Result<Vec<Leftover>> {
    let sql = "SELECT lifeline, line, name FROM locks WHERE lifeline IS NOT NULL OR line <> 0";
    let locks = query_all(connection, sql, [], |row| {
        let is_affected = dead_process(row, dead)?.is_some() || row.get(1)?;
        Ok(if is_affected { Some(Leftover::Lock(row.get(2)?)) } else { None })
    })?;
    let members = query_all(connection, "SELECT DISTINCT lifeline, name FROM members", [], |row| {
        let name = Name::stored(row.get_ref(1)?.as_blob()?);
        Ok(name.zip(dead_process(row, dead)?).map(|(name, id)| Leftover::Members(name, id)))
    })?;
    Ok(locks.into_iter().chain(members).flatten().collect())
}

/// The process in the row's first column, if it is one of the `dead`.
fn dead_process(row: &Row<'_>, dead: &HashSet<LivenessId>) -> rusqlite::Result<Option<LivenessId>> {
    let process = row.get_ref(0)?.as_blob_or_null()?.and_then(LivenessId::from_bytes);
    Ok(process.filter(|id| dead.contains(id)))
}

impl Transaction<'_> {
    /// Cleans the next rows after the name `after`, and returns the last name (empty at the end).
    ///
    /// A token is at least the time of its grant in microseconds. It therefore shows its own age, and a token
    /// issued after the row is deleted is larger.
    pub(crate) fn clean_up(&mut self, after: &[u8], oldest: i64, dead: &[LivenessId]) -> Result<Vec<u8>> {
        if after.is_empty() {
            for id in dead {
                self.forget_waiters(*id)?;
            }
        }
        let (last, waited_for) = self.clean_locks(after, oldest, dead)?;
        for name in waited_for.iter().filter_map(|name| Name::new(name).ok()) {
            self.advance(&name)?;
        }
        self.clean_members(after, &last, dead)?;
        Ok(last)
    }

    /// Removes a result of [`find_leftovers`], if it is still there.
    pub(crate) fn remove_leftover(&mut self, leftover: &Leftover, dead: &HashSet<LivenessId>) -> Result<()> {
        let name = match leftover {
            Leftover::Members(name, id) => return self.clean_group(name, &[*id]),
            Leftover::Lock(name) => name,
        };
        // Read the row again, because a live process may have taken the lock since the search.
        let sql = "SELECT lifeline, line FROM locks WHERE name = ?1";
        let read = |row: &Row<'_>| Ok((dead_process(row, dead)?.is_some(), row.get::<_, bool>(1)?));
        let (has_dead_holder, may_have_waiters) =
            query_one(self.connection, sql, [name], read)?.unwrap_or_default();
        if may_have_waiters && let Some(name) = Name::stored(name) {
            self.advance(&name)?;
        } else if has_dead_holder {
            let sql = "UPDATE locks SET claim = NULL, lifeline = NULL, record = NULL WHERE name = ?1";
            self.write(sql, [name])?;
        }
        Ok(())
    }

    /// Deletes unused locks from where any process last stopped. A process's own pass starts at the first
    /// name, and may never reach the last.
    pub(crate) fn continue_deleting(&self, oldest: i64) -> Result<()> {
        let after = query_one(self.connection, "SELECT after_name FROM cleanup", [], |row| row.get(0))?;
        let after: Vec<u8> = after.unwrap_or_default();
        let sql = "SELECT name FROM locks WHERE name > ?1 ORDER BY name LIMIT 1 OFFSET ?2";
        let last: Option<Vec<u8>> =
            query_one(self.connection, sql, (&after, NAMES_PER_SHARED_STEP - 1), |row| row.get(0))?;
        let end = last.as_deref().unwrap_or(&[u8::MAX; MAX_NAME_BYTES + 1]);
        self.delete_unused(&after, end, oldest)?;
        let next = last.unwrap_or_default();
        if next == after {
            return Ok(());
        }
        self.write("INSERT OR REPLACE INTO cleanup (id, after_name) VALUES (1, ?1)", [next])
    }

    /// Cleans the members of the names after `after`, up to `last` unless that is empty.
    fn clean_members(&mut self, after: &[u8], last: &[u8], dead: &[LivenessId]) -> Result<()> {
        let sql = "SELECT name FROM members WHERE name > ?1 ORDER BY name LIMIT 1";
        let mut after = after.to_vec();
        while let Some(next) = query_one(self.connection, sql, [&after], |row| row.get::<_, Vec<u8>>(0))?
            && (last.is_empty() || next.as_slice() <= last)
        {
            match Name::stored(&next) {
                Some(name) if LockRow::find(self.connection, &name)?.is_some_and(|it| it.has_group()) => {
                    self.clean_group(&name, dead)?;
                }
                // The early build of 0.1.0 has replaced or deleted the group's row.
                _ => delete_members(self.connection, &next)?,
            }
            after = next;
        }
        Ok(())
    }

    /// Cleans the locks without waiters. Returns the last name, and the locks that have waiters.
    fn clean_locks(&self, after: &[u8], oldest: i64, dead: &[LivenessId]) -> Result<(Vec<u8>, Vec<Vec<u8>>)> {
        let Self { connection, boot, now, .. } = *self;
        let sql = "SELECT name FROM (SELECT name FROM locks WHERE name > ?1 ORDER BY name LIMIT ?2) \
                   ORDER BY name DESC LIMIT 1";
        let last: Option<Vec<u8>> = query_one(connection, sql, (after, ROWS_PER_STEP), |row| row.get(0))?;
        let mut waited_for = Vec::new();
        if let Some(last) = &last {
            let sql = "UPDATE locks SET claim = NULL, lifeline = NULL, record = NULL \
                       WHERE name > ?1 AND name <= ?2 AND lifeline = ?3 AND line = 0";
            for id in dead {
                self.write(sql, (after, last, id.as_bytes()))?;
            }
            let sql = "SELECT name FROM locks WHERE name > ?1 AND name <= ?2 AND line <> 0";
            waited_for = query_all(connection, sql, (after, last), |row| row.get(0))?;
            self.delete_unused(after, last, oldest)?;
        }
        // Containers with their own boot id share our clock. A tombstone that outlasts the maximum is
        // therefore from an earlier boot.
        self.write(
            "DELETE FROM withdrawn WHERE claim IN \
             (SELECT claim FROM withdrawn WHERE until <= ?1 OR (boot <> ?2 AND until > ?3) LIMIT ?4)",
            (now, boot.id(), now.saturating_add(micros(TOMBSTONE_TTL)), ROWS_PER_STEP),
        )?;
        Ok((last.unwrap_or_default(), waited_for))
    }

    /// Deletes the locks after `after` and up to `last` that are free and have a token below `oldest`.
    fn delete_unused(&self, after: &[u8], last: &[u8], oldest: i64) -> Result<()> {
        let Self { boot, now, .. } = *self;
        let wall = micros(clock::wall());
        self.write(
            "DELETE FROM locks WHERE name > ?1 AND name <= ?2 AND token < ?3 AND line = 0 \
             AND (claim IS NOT ?9 OR NOT EXISTS (SELECT 1 FROM members WHERE name = locks.name)) \
             AND (claim IS NULL OR CASE boot WHEN ?4 THEN expires <= ?5 WHEN ?6 THEN expires <= ?7 \
             ELSE expires <= ?7 - ifnull(began, ?8) AND (lifeline IS NULL OR expires <= ?5) END)",
            (after, last, oldest, boot.id(), now, &BY_WALL_CLOCK, wall, boot.began(), GROUP.as_bytes()),
        )
    }
}
