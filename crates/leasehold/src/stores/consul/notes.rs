//! Notes, which outlive the session that holds their key. `internals.md` has the form, and the reasons for it.
//!
//! Each call reads the key, and then writes it if it is unchanged, so a late request changes no later note. A note's
//! claim is neither renewed nor withdrawn, so it needs no tombstone, and no place in the ledger.

use std::time::Duration;

use super::connection::AtSessionEnd;
use super::error::{missing_entry, not_a_lock};
use super::keys::{LOCK_FLAGS, Occupant, Value, encode_value, note_deadline};
use super::messages::{Entry, Op, Txn, mentions};
use super::{ConsulStore, MAX_ATTEMPTS};
use crate::clock;
use crate::store::{check_record, check_ttl_of};
use crate::types::{
    Acquired, Claim, Error, ErrorKind, FencingToken, Grant, Held, Holder, Released, Result, Revoked,
};

/// A note for less than this ends with its session, unless a job relies on it. Otherwise a job that runs every
/// second would leave 86,400 keys for the sweep.
const BRIEF: Duration = Duration::from_secs(3600);

fn outlives_its_session(note: &Claim) -> bool {
    note.ttl >= BRIEF || note.name.is_last_proof_of_run()
}

/// What the key of a note holds now. That may be a value that is no note.
pub(super) fn holder(entry: &Entry) -> Option<Holder> {
    let now = clock::wall();
    let is_kept = match note_deadline(entry) {
        Some(deadline) if deadline <= now => return None,
        Some(_) => true,
        None => entry.session().is_some(),
    };
    let Some(value) = Value::read(&entry.value).filter(|_| is_kept) else {
        return Occupant::of(Some(entry)).into_holder(None);
    };
    let remaining = value.deadline().map(|deadline| deadline.saturating_sub(now));
    Occupant::Claim { value, token: FencingToken::new(entry.modify_index) }.into_holder(remaining)
}

impl ConsulStore {
    pub(super) async fn create_note(&self, note: &Claim) -> Result<Acquired> {
        self.check_note(note)?;
        let granted = |token, ttl| Acquired::Granted(Grant { token, ttl, session: 0 });
        for _ in 0..MAX_ATTEMPTS {
            let entry = self.read_note(note).await?;
            match entry.as_ref().and_then(|entry| Some((entry, holder(entry)?))) {
                Some((entry, holder)) if holder.id == Some(note.id) => {
                    let token = FencingToken::new(entry.modify_index);
                    return Ok(granted(token, holder.remaining.unwrap_or_default()));
                }
                Some((entry, _)) if entry.flags != LOCK_FLAGS => return Err(not_a_lock(entry)),
                Some((_, holder)) => return Ok(Acquired::Busy(holder)),
                None => {}
            }
            if let Some(token) = self.write_note(entry.as_ref(), note).await? {
                return Ok(granted(token, note.ttl));
            }
        }
        Err(kept_changing())
    }

    pub(super) async fn replace_note(&self, old: &Held, note: &Claim) -> Result<Revoked> {
        self.check_note(note)?;
        for _ in 0..MAX_ATTEMPTS {
            let entry = self.read_note(note).await?;
            let Some(holder) = entry.as_ref().and_then(holder) else { return Ok(Revoked::NotHeld) };
            if holder.id == Some(note.id) {
                // An earlier request succeeded, but its reply was lost.
                return Ok(Revoked::Revoked(holder.remaining.unwrap_or_default()));
            }
            if holder.id != Some(old.id) {
                return Ok(Revoked::HeldByOther);
            }
            if self.write_note(entry.as_ref(), note).await?.is_some() {
                return Ok(Revoked::Revoked(note.ttl));
            }
        }
        Err(kept_changing())
    }

    pub(super) async fn delete_note(&self, note: &Held) -> Result<Released> {
        let (client, key) = (&self.release_client, self.keyspace.key(&note.name));
        for _ in 0..MAX_ATTEMPTS {
            let Some(entry) = client.entry(&key, client.timeout).await? else { return Ok(Released::NotHeld) };
            let Some(holder) = holder(&entry) else { return Ok(Released::NotHeld) };
            if holder.id != Some(note.id) {
                return Ok(Released::HeldByOther);
            }
            let ops = [Op::unchanged(&key, Some(&entry)), Op::new("delete", &key)];
            if let Txn::Done(_) = client.write(&ops, client.timeout).await? {
                self.destroy_dedicated_session(&entry);
                return Ok(Released::Released);
            }
        }
        Err(kept_changing())
    }

    fn check_note(&self, note: &Claim) -> Result<()> {
        check_ttl_of(&self.guarantees, &note.name, note.ttl, false)?;
        check_record(note)
    }

    async fn read_note(&self, note: &Claim) -> Result<Option<Entry>> {
        self.client.entry(&self.keyspace.key(&note.name), self.client.timeout_for(note.ttl)).await
    }

    /// Puts the note in the place of `old`. Returns `None` if the key has changed, or the session has ended.
    async fn write_note(&self, old: Option<&Entry>, note: &Claim) -> Result<Option<FencingToken>> {
        let (key, timeout) = (self.keyspace.key(&note.name), self.client.timeout_for(note.ttl));
        let lasts = outlives_its_session(note);
        let at_end = if lasts { AtSessionEnd::KeepKeys } else { AtSessionEnd::DeleteKeys };
        let session = self.note_sessions.for_note(note.ttl, at_end, timeout).await?;
        let deadline = lasts.then(|| Value::token_for_deadline(clock::wall() + note.ttl));
        let value = encode_value(note.id, note.ttl, session.is_shared, deadline, &note.record);
        // The condition matters even to a writer that holds the job's lock. Otherwise:
        // 1. a pause times out, but is still on its way;
        // 2. the operator pauses the job again, and later resumes it;
        // 3. the first request arrives, and the job is paused.
        let ops = [
            Op::unchanged(&key, old),
            Op::new("delete", &key),
            Op::new("lock", &key).session(&session.id).with(&value, LOCK_FLAGS),
        ];
        let reply = self.client.write(&ops, timeout).await;
        let may_hold = match &reply {
            Ok(txn) => matches!(txn, Txn::Done(_)),
            Err(error) => error.kind() == ErrorKind::Unknown,
        };
        if !may_hold && !session.is_shared {
            self.sessions.destroy_in_background(&session.id);
        }
        let entries = match reply? {
            Txn::Done(entries) => entries,
            Txn::Conflict(errors) => {
                if mentions(&errors, "invalid session") {
                    self.note_sessions.forget(&session);
                }
                return Ok(None);
            }
        };
        if let Some(old) = old {
            self.destroy_dedicated_session(old);
        }
        if lasts {
            self.sweeper.sweep_if_due().await;
        }
        Ok(Some(FencingToken::new(entries.last().ok_or_else(missing_entry)?.modify_index)))
    }
}

fn kept_changing() -> Error {
    Error::unavailable("the note's key kept changing")
}
