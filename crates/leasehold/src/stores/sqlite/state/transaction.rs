//! Runs the engine within a transaction: loads a lock, and writes the changes that the engine returns.

use std::time::Duration;

use rusqlite::{Connection, Params};

use super::boot::{Boot, micros};
use super::group::{Context, Group};
use super::holders::Holders;
use super::rows::{BY_WALL_CLOCK, HoldRow, LockRow, QueueRow, query_one, write};
use super::waiting::Waiters;
use crate::clock;
use crate::clock::collections::HashSet;
use crate::stores::common::engine::{
    Change, Decision, Hold, LockSnapshot, Position, Queue, TOMBSTONE_TTL, Waiter,
};
use crate::stores::sqlite::files::liveness::{LivenessCache, LivenessId, Processes};
use crate::stores::sqlite::platform::BINDS_HOLDS;
use crate::types::{
    Acquired, Binding, Claim, ClaimId, FencingToken, Held, Name, Released, Renewal, Result, Revoked,
    Withdrawal,
};

#[derive(Debug)]
pub(crate) struct Transaction<'a> {
    pub(crate) connection: &'a Connection,
    pub(crate) boot: &'a Boot,
    pub(crate) processes: &'a Processes,
    /// The start of the request, in microseconds on the boot-time clock.
    pub(crate) now: i64,
    /// The locks bound to this process.
    pub(crate) bound: &'a mut HashSet<Name>,
    pub(crate) waiters: &'a Waiters,
    /// The hand-offs of this transaction, which are reported after the commit.
    pub(crate) hand_offs: &'a mut Vec<HandOff>,
}

#[derive(Debug)]
pub(crate) struct HandOff {
    pub(crate) name: Name,
    pub(crate) claim: ClaimId,
    pub(crate) process: LivenessId,
    pub(crate) token: FencingToken,
    pub(crate) ttl: Duration,
}

fn is_bound(binding: Binding) -> bool {
    BINDS_HOLDS && binding == Binding::Process
}

/// One lock during a request.
struct Lock<'a> {
    transaction: &'a Transaction<'a>,
    context: Context<'a>,
    /// The hold as loaded, live or not.
    stored: Option<HoldRow>,
    may_have_waiters: bool,
    /// The group that changes are applied to, if the lock has one.
    group: Option<Group<'a>>,
    /// The process of the exclusive holder, or of the member written last.
    bound_to: Option<LivenessId>,
}

impl Transaction<'_> {
    pub(crate) fn acquire(&mut self, claim: &Claim) -> Result<Acquired> {
        self.step(&claim.name, |state| state.acquire(claim))
    }

    /// Renews the holds. Consecutive members of a group share one read and one write of its row.
    pub(crate) fn renew(&mut self, held: &[Held]) -> Result<Vec<Renewal>> {
        let mut replies = Vec::with_capacity(held.len());
        for members in held.chunk_by(|a, b| !a.mode.is_exclusive() && a.name == b.name) {
            self.step(&members[0].name, |state| {
                let mut all_changes = Vec::new();
                for member in members {
                    let (reply, changes) = state.renew(member)?;
                    replies.push(reply);
                    all_changes.extend(changes);
                }
                Ok(((), all_changes))
            })?;
        }
        Ok(replies)
    }

    pub(crate) fn revoke(&mut self, held: &Held, by: &Claim) -> Result<Revoked> {
        self.step(&held.name, |state| state.revoke(held, by))
    }

    pub(crate) fn release(&mut self, held: &Held) -> Result<Released> {
        self.step(&held.name, |state| state.release(held))
    }

    pub(crate) fn withdraw(&mut self, held: &Held) -> Result<Withdrawal> {
        self.step(&held.name, |state| state.withdraw(held))
    }

    /// Admits the waiters that are no longer blocked.
    pub(crate) fn advance(&mut self, name: &Name) -> Result<()> {
        self.step(name, |state| {
            // A program of schema version 1 deletes old rows of `locks` even if they have waiters.
            state.queue.may_have_waiters = true;
            state.advance()
        })
    }

    /// Removes a group's expired members and those of the `dead` processes, and admits waiters.
    pub(crate) fn clean_group(&mut self, name: &Name, dead: &[LivenessId]) -> Result<()> {
        self.step(name, |state| {
            state.queue.context.liveness.mark_dead(dead);
            state.advance()
        })
    }

    /// Removes claims from their queues, and releases any lock handed to them.
    pub(crate) fn release_waiters(&mut self, claims: &[Claim]) -> Result<()> {
        claims.iter().try_for_each(|claim| self.release(&Held::queued(claim, 0)).map(drop))
    }

    fn step<'c, T>(
        &mut self,
        name: &Name,
        decide: impl FnOnce(&mut LockSnapshot<Holders<'_>, Lock<'_>>) -> Result<Decision<'c, T, QueueRow>>,
    ) -> Result<T> {
        let liveness = LivenessCache::new(self.processes);
        let mut state = self.load(name, &liveness)?;
        let (reply, changes) = decide(&mut state).map_err(|error| error.for_name(name))?;
        let mut hand_offs = Vec::new();
        let is_bound = state.queue.apply_all(state.holders, changes, &mut hand_offs)?;
        if is_bound {
            self.bound.insert(name.clone());
        } else {
            self.bound.remove(name);
        }
        self.hand_offs.extend(hand_offs);
        Ok(reply)
    }

    fn load<'a>(
        &'a self,
        name: &'a Name,
        liveness: &'a LivenessCache<'a>,
    ) -> Result<LockSnapshot<Holders<'a>, Lock<'a>>> {
        let context = Context { connection: self.connection, boot: self.boot, liveness, name, now: self.now };
        let row = LockRow::find(self.connection, name)?;
        Ok(LockSnapshot {
            wall: clock::wall(),
            max_ttl: Duration::MAX,
            last_token: row.as_ref().map_or(0, |row| row.last_token.get()),
            holders: Holders::load(context, row.as_ref())?,
            queue: Lock {
                transaction: self,
                context,
                group: None,
                bound_to: None,
                may_have_waiters: row.as_ref().is_some_and(|row| row.may_have_waiters),
                stored: row.and_then(|row| row.hold),
            },
        })
    }

    /// Keeps all waiters of this process alive.
    pub(crate) fn mark_alive(&self) -> Result<()> {
        self.write(
            "INSERT INTO waiting (lifeline, boot, heard) VALUES (?1, ?2, ?3) \
             ON CONFLICT (lifeline) DO UPDATE SET boot = ?2, heard = ?3",
            (self.processes.id().as_bytes(), self.boot.id(), self.now),
        )
    }

    pub(crate) fn forget_waiters(&self, process: LivenessId) -> Result<()> {
        self.write("DELETE FROM queue WHERE lifeline = ?1", [process.as_bytes()])?;
        self.write("DELETE FROM waiting WHERE lifeline = ?1", [process.as_bytes()])
    }

    /// Checks that the database is writable.
    pub(crate) fn try_write(&self) -> Result<()> {
        self.write_tombstone(clock::claim_id(), Duration::ZERO)
    }

    fn write_tombstone(&self, claim: ClaimId, ttl: Duration) -> Result<()> {
        self.write(
            "INSERT OR REPLACE INTO withdrawn (claim, boot, until) VALUES (?1, ?2, ?3)",
            (claim.as_bytes(), self.boot.id(), self.now.saturating_add(micros(ttl))),
        )
    }

    pub(crate) fn write(&self, sql: &str, values: impl Params) -> Result<()> {
        write(self.connection, sql, values).map(drop)
    }

    fn process_for(&self, binding: Binding) -> Option<LivenessId> {
        is_bound(binding).then(|| self.processes.id())
    }
}

impl Queue for Lock<'_> {
    type Entry = QueueRow;

    fn waiters(&self) -> impl Iterator<Item = Result<Waiter<QueueRow>>> {
        let Transaction { connection, boot, processes, now, waiters, .. } = *self.transaction;
        let rows = self.may_have_waiters.then(|| QueueRow::stream(connection, self.context.name));
        rows.into_iter().flatten().map(move |row| {
            row.map(|row| {
                let is_alive = if row.process == processes.id() {
                    waiters
                        .lock()
                        .find(self.context.name, row.claim)
                        .is_some_and(|waiter| waiter.is_wanted(clock::now()))
                } else {
                    row.is_alive(boot, now, self.context.liveness.of(row.process))
                };
                Waiter {
                    claim: row.claim,
                    mode: row.mode,
                    ttl: row.ttl,
                    tokens: row.tokens,
                    record: row.record.clone(),
                    is_alive,
                    entry: row,
                }
            })
        })
    }

    fn position(&self, claim: ClaimId) -> Result<Position> {
        let (connection, name) = (self.transaction.connection, self.context.name.as_bytes());
        let sql = "SELECT seq FROM queue WHERE name = ?1 AND claim = ?2";
        let seq: Option<i64> = query_one(connection, sql, (name, claim.as_bytes()), |row| row.get(0))?;
        let sql = "SELECT count(*) FROM queue WHERE name = ?1 AND seq < ?2";
        let ahead: Option<u32> =
            query_one(connection, sql, (name, seq.unwrap_or(i64::MAX)), |row| row.get(0))?;
        Ok(Position { ahead: ahead.unwrap_or(0) as usize, is_queued: seq.is_some() })
    }

    fn has_tombstone(&self, claim: ClaimId) -> Result<bool> {
        let Transaction { connection, boot, now, .. } = *self.transaction;
        let sql = "SELECT 1 FROM withdrawn WHERE claim = ?1 AND boot = ?2 AND until > ?3";
        Ok(query_one(connection, sql, (claim.as_bytes(), boot.id(), now), |_| Ok(()))?.is_some())
    }
}

impl<'a> Lock<'a> {
    /// Returns whether a hold is bound to this process afterwards.
    fn apply_all(
        mut self,
        holders: Holders<'a>,
        changes: Vec<Change<'_, QueueRow>>,
        hand_offs: &mut Vec<HandOff>,
    ) -> Result<bool> {
        match holders {
            Holders::Exclusive(live) => self.bound_to = live.and_then(|live| live.process),
            Holders::Group(group) if matches!(changes[..], [Change::Renew { .. }, ..]) => {
                self.group = Some(group);
            }
            // The engine may have given away the share of a stale member, which must then never count again.
            Holders::Group(group) => self.group.insert(group).remove_stale()?,
        }
        for change in changes {
            self.apply(change, hand_offs)?;
        }
        let own = self.transaction.processes.id();
        let mut is_bound = self.bound_to == Some(own);
        if let Some(group) = self.group {
            is_bound = is_bound || group.has_process(own)?;
            group.save(self.may_have_waiters)?;
        }
        Ok(is_bound)
    }

    fn apply(&mut self, change: Change<'_, QueueRow>, hand_offs: &mut Vec<HandOff>) -> Result<()> {
        let (transaction, name) = (self.transaction, self.context.name.as_bytes());
        match change {
            Change::Grant { hold, last_token, binding } => {
                self.add_hold(&hold, last_token, transaction.process_for(binding))
            }
            Change::HandOff { hold, last_token, entry } => {
                let Hold { claim, token, remaining: ttl, .. } = hold;
                hand_offs.push(HandOff {
                    name: self.context.name.clone(),
                    claim,
                    process: entry.process,
                    token,
                    ttl,
                });
                self.add_hold(&hold, last_token, entry.bound.then_some(entry.process))
            }
            Change::RaiseToken { claim, token, last_token } => match &mut self.group {
                Some(group) => group.raise_token(claim, token, last_token),
                None => transaction.write(
                    "UPDATE locks SET token = ?2, spare = ?3 WHERE name = ?1",
                    (name, last_token.cast_signed(), (last_token - token.get()).cast_signed()),
                ),
            },
            Change::Renew { claim, extend_to, binding } => {
                self.bound_to = transaction.process_for(binding);
                match &mut self.group {
                    Some(group) => group.renew(claim, extend_to, self.bound_to),
                    None => self.renew_exclusive(extend_to, self.bound_to),
                }
            }
            // An exclusive hold is overwritten by a later change.
            Change::Remove(claim) => self.group.as_mut().map_or(Ok(()), |group| group.remove(claim)),
            Change::Clear if self.stored.is_none() && !self.may_have_waiters => Ok(()),
            Change::Clear => {
                (self.group, self.bound_to, self.may_have_waiters) = (None, None, false);
                transaction.write(
                    "UPDATE locks SET claim = NULL, lifeline = NULL, record = NULL, line = 0 WHERE name = ?1",
                    [name],
                )
            }
            Change::Enqueue(claim) => self.enqueue(claim),
            Change::Dequeue(claim) => transaction
                .write("DELETE FROM queue WHERE name = ?1 AND claim = ?2", (name, claim.as_bytes())),
            Change::Tombstone(claim) => transaction.write_tombstone(claim, TOMBSTONE_TTL),
        }
    }

    fn add_hold(&mut self, hold: &Hold, last_token: u64, process: Option<LivenessId>) -> Result<()> {
        self.bound_to = process;
        match self.group.take() {
            _ if hold.mode.is_exclusive() => self.write_exclusive(hold, last_token, process),
            Some(group) => self.group.insert(group).add(hold, last_token, process),
            None => self.group.insert(Group::create(self.context)?).add(hold, last_token, process),
        }
    }

    fn write_exclusive(&self, hold: &Hold, last_token: u64, process: Option<LivenessId>) -> Result<()> {
        let Transaction { boot, now, .. } = *self.transaction;
        let (boot, now, began) = if self.context.name.is_note() && process.is_none() {
            (&BY_WALL_CLOCK, micros(hold.since), None)
        } else {
            (boot.id(), now, Some(boot.began()))
        };
        self.transaction.write(
            "INSERT INTO locks \
             (name, token, claim, boot, expires, lifeline, granted, record, line, spare, began) \
             VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10, ?11) \
             ON CONFLICT (name) DO UPDATE SET token = ?2, claim = ?3, boot = ?4, expires = ?5, \
             lifeline = ?6, granted = ?7, record = ?8, line = ?9, spare = ?10, began = ?11",
            (
                self.context.name.as_bytes(),
                last_token.cast_signed(),
                hold.claim.as_bytes(),
                boot,
                now.saturating_add(micros(hold.remaining)),
                process.as_ref().map(LivenessId::as_bytes),
                micros(hold.since),
                &*hold.record,
                self.may_have_waiters,
                (last_token - hold.token.get()).cast_signed(),
                began,
            ),
        )
    }

    fn renew_exclusive(&self, extend_to: Option<Duration>, process: Option<LivenessId>) -> Result<()> {
        let Transaction { boot, now, .. } = *self.transaction;
        let Some(row) = self.stored.as_ref().filter(|row| extend_to.is_some() || row.process != process)
        else {
            return Ok(());
        };
        let expires =
            extend_to.map_or(row.expires, |ttl| row.own_time(boot, now).saturating_add(micros(ttl)));
        // The wall clock may have been set since the grant.
        let began = if row.boot == boot.id() { Some(boot.began()) } else { row.began };
        self.transaction.write(
            "UPDATE locks SET expires = max(expires, ?2), lifeline = ?3, began = ?4 WHERE name = ?1",
            (self.context.name.as_bytes(), expires, process.as_ref().map(LivenessId::as_bytes), began),
        )
    }

    fn enqueue(&self, claim: &Claim) -> Result<()> {
        let (transaction, name) = (self.transaction, self.context.name.as_bytes());
        transaction.write(
            "INSERT INTO queue (name, claim, lifeline, bound, ttl, tokens, since, record, mode) \
             VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9) \
             ON CONFLICT (name, claim) DO UPDATE SET lifeline = ?3 WHERE lifeline <> ?3",
            (
                name,
                claim.id.as_bytes(),
                transaction.processes.id().as_bytes(),
                is_bound(claim.binding),
                micros(claim.ttl),
                claim.tokens.max(1),
                micros(clock::wall()),
                &*claim.record,
                (!claim.mode.is_exclusive()).then(|| claim.mode.encode()),
            ),
        )?;
        if !self.may_have_waiters {
            transaction.write("UPDATE locks SET line = 1 WHERE name = ?1", [name])?;
        }
        transaction.mark_alive()
    }
}
