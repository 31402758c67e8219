//! Lists holders and waiters. Reads bypass the gate, so they block no other process.

use rusqlite::{Params, Row};

use crate::stores::sqlite::error::with_cause;
use crate::stores::sqlite::files::liveness::LivenessCache;
use crate::stores::sqlite::state::holders::Holders;
use crate::stores::sqlite::state::rows::{LOCK_COLUMNS, LockRow, QueueRow, query_all, query_one};
use crate::stores::sqlite::worker::connection::Database;
use crate::types::{LockView, Name, Page, Query, Result, Waiter};

/// Rows per query. Many of them may have expired.
const CHUNK: usize = 256;

pub(crate) fn inspect(database: &Database, query: &Query) -> Result<Page<LockView>> {
    let reader = Reader { database, liveness: LivenessCache::new(&database.processes) };
    match query {
        Query::One(name) => Ok(Page { items: vec![reader.one(name)?], next: None }),
        Query::Waits { owner } => reader.waits(owner),
        Query::Prefix { prefix, after, limit } => reader.list(prefix, after.as_ref(), *limit),
    }
    .map_err(|e: crate::types::Error| with_cause(e, &database.path).on_store(&database.location))
}

struct Reader<'a> {
    database: &'a Database,
    liveness: LivenessCache<'a>,
}

impl Reader<'_> {
    fn one(&self, name: &Name) -> Result<LockView> {
        let mut view = self.view(name)?;
        if view.waiters > 0 {
            view.queue = self.queue(name)?;
            view.waiters = view.queue.len() as u64;
        }
        Ok(view)
    }

    /// A lock without its queue. The waiter count includes dead waiters.
    fn view(&self, name: &Name) -> Result<LockView> {
        let sql = format!(
            "SELECT {LOCK_COLUMNS}, (SELECT count(*) FROM queue WHERE queue.name = ?1) FROM locks WHERE name = ?1"
        );
        let read = |row: &Row<'_>| Ok((LockRow::read(row)?, row.get::<_, i64>(12)?));
        let lock = query_one(self.database.connection()?, &sql, [name.as_bytes()], read)?;
        let Some((lock, waiters)) = lock else { return Ok(LockView::free(name.clone())) };
        Ok(LockView { waiters: waiters.cast_unsigned(), ..self.with_holders(name, &lock)? })
    }

    /// The live waiters, in order.
    fn queue(&self, name: &Name) -> Result<Vec<Waiter>> {
        let entries = QueueRow::all(self.database.connection()?, name)?;
        Ok(entries.iter().filter(|entry| self.is_alive(entry)).map(QueueRow::view).collect())
    }

    /// The locks that `owner` waits for, each with that owner's queue entries.
    ///
    /// Every waiter with an owner calls this regularly, so SQL filters the records by text and only the
    /// matches are parsed.
    fn waits(&self, owner: &str) -> Result<Page<LockView>> {
        let as_written = format!("\"owner\":{}", serde_json::Value::from(owner));
        let rows = QueueRow::of_owner(self.database.connection()?, &as_written)?;
        let mut items: Vec<LockView> = Vec::new();
        for (name, entry) in rows {
            let waiter = entry.view();
            let (true, true, Ok(name)) = (waiter.belongs_to(owner), self.is_alive(&entry), Name::new(name))
            else {
                continue;
            };
            if items.last().is_none_or(|view| view.name != name) {
                items.push(self.view(&name)?);
            }
            items.last_mut().into_iter().for_each(|view| view.queue.push(waiter.clone()));
        }
        Ok(Page { items, next: None })
    }

    fn is_alive(&self, entry: &QueueRow) -> bool {
        let boot = &self.database.boot;
        entry.is_alive(boot, boot.now(), self.liveness.of(entry.process))
    }

    fn list(&self, prefix: &[u8], after: Option<&Name>, limit: usize) -> Result<Page<LockView>> {
        let mut after = after.map_or_default(|name| name.as_bytes().to_vec());
        let limit = limit.max(1);
        let mut items: Vec<LockView> = Vec::new();
        loop {
            let rows = self.chunk(prefix, &after)?;
            let at_end = rows.len() < CHUNK;
            if let Some(last) = rows.last() {
                after.clone_from(&last.name);
            }
            for lock in rows {
                // Leasehold never writes an invalid name.
                let Some(name) = Name::stored(&lock.name) else { continue };
                let mut view = self.with_holders(&name, &lock)?;
                if view.holder.is_none() {
                    continue;
                }
                if items.len() >= limit {
                    let next = items.last().map(|view| view.name.clone());
                    return Ok(Page { items, next });
                }
                if !name.is_listed_under(prefix) {
                    continue;
                }
                if lock.may_have_waiters {
                    view.waiters = self.queue(&view.name)?.len() as u64;
                }
                items.push(view);
            }
            if at_end {
                return Ok(Page { items, next: None });
            }
        }
    }

    /// The next rows with a hold whose names begin with `prefix` and come after `after`.
    fn chunk(&self, prefix: &[u8], after: &[u8]) -> Result<Vec<LockRow>> {
        // SQLite seeks by only one lower bound. With two, each chunk would step over all earlier ones.
        let start = [after, &[0]].concat().max(prefix.to_vec());
        match successor(prefix) {
            Some(end) => self.read("AND name < ?2", (start, end)),
            None => self.read("", (start,)),
        }
    }

    fn read(&self, bound: &str, values: impl Params) -> Result<Vec<LockRow>> {
        let sql = format!(
            "SELECT {LOCK_COLUMNS} FROM locks WHERE name >= ?1 {bound} AND claim IS NOT NULL \
             ORDER BY name LIMIT {CHUNK}"
        );
        query_all(self.database.connection()?, &sql, values, LockRow::read)
    }

    /// A view of the holders and the last token.
    fn with_holders(&self, name: &Name, lock: &LockRow) -> Result<LockView> {
        let view = |lock: Option<&LockRow>| {
            let holders = Holders::load(self.database.context(name, &self.liveness)?, lock)?.all()?;
            let view = LockView { last_token: lock.map(|it| it.last_token), ..LockView::free(name.clone()) };
            Ok(view.with_holders(holders.iter().map(|live| live.hold.view()).collect()))
        };
        if !lock.has_group() {
            return view(Some(lock));
        }
        // A writer may have replaced the group since its row was read.
        self.database.read_atomically(|| view(LockRow::find(self.database.connection()?, name)?.as_ref()))
    }
}

/// The smallest byte string above all that start with `prefix`, if there is one.
fn successor(prefix: &[u8]) -> Option<Vec<u8>> {
    let last = prefix.iter().rposition(|byte| *byte != u8::MAX)?;
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    Some(end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn successor_bounds_the_prefix() {
        assert_eq!(successor(b"ab"), Some(b"ac".to_vec()));
        assert_eq!(successor(b"a\xff\xff"), Some(b"b".to_vec()));
        assert_eq!(successor(b"\xff"), None);
        assert_eq!(successor(b""), None);
    }
}
