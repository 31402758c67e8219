//! Notes. One either ends with the session that holds its key, or is *durable*: it has no session, and carries its
//! deadline. Only a brief note is written with a session, but any note is read in both forms.
//!
//! Each call reads the key, and then writes it if it is unchanged, so a late request changes no later note. A note's
//! claim is neither renewed nor withdrawn, so it needs no tombstone, and no place in the ledger.

use std::time::Duration;

use crate::clock;
use crate::store::{check_record, check_ttl_of};
use crate::stores::consul::client::error::{missing_entry, not_a_lock};
use crate::stores::consul::format::keys::{LOCK_FLAGS, Occupant, Value, encode_value, note_deadline};
use crate::stores::consul::format::messages::{Entry, Op, Txn};
use crate::stores::consul::state::leases::whole_millis;
use crate::stores::consul::{ConsulStore, MAX_ATTEMPTS};
use crate::types::{
    Acquired, Claim, Error, ErrorKind, FencingToken, Grant, Held, Holder, Released, Result, Revoked,
};

/// A note for less than this ends with its session, unless a job relies on it. Otherwise a job that runs every
/// second would leave 86,400 keys for the sweep.
const BRIEF: Duration = Duration::from_secs(3600);

/// What the key of a note holds now. That may be a value that is no note.
pub(crate) fn holder(entry: &Entry) -> Option<Holder> {
    let Some(deadline) = note_deadline(entry) else {
        return Occupant::of(Some(entry)).into_holder(None);
    };
    let remaining = deadline.checked_sub(clock::wall()).filter(|left| !left.is_zero())?;
    let token = FencingToken::new(entry.modify_index);
    Occupant::Claim { value: Value::read(&entry.value)?, token }.into_holder(Some(remaining))
}

impl ConsulStore {
    pub(crate) async fn create_note(&self, note: &Claim) -> Result<Acquired> {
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

    pub(crate) async fn replace_note(&self, old: &Held, note: &Claim) -> Result<Revoked> {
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

    pub(crate) async fn delete_note(&self, note: &Held) -> Result<Released> {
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
        let key = self.keyspace.key(&note.name);
        if note.ttl < BRIEF && !note.name.is_last_proof_of_run() {
            return self.write_with_session(&key, old, note).await;
        }
        let deadline = Value::token_for_deadline(clock::wall() + note.ttl);
        let value = encode_value(note.id, note.ttl, false, Some(deadline), &note.record);
        let token = self.put(&key, old, Op::new("set", &key).with(&value, LOCK_FLAGS), note.ttl).await?;
        self.sweeper.sweep_if_due().await;
        Ok(token)
    }

    async fn write_with_session(
        &self,
        key: &str,
        old: Option<&Entry>,
        note: &Claim,
    ) -> Result<Option<FencingToken>> {
        let session = self.create_note_session(whole_millis(note.ttl)).await?;
        let value = encode_value(note.id, note.ttl, false, None, &note.record);
        let lock = Op::new("lock", key).session(&session).with(&value, LOCK_FLAGS);
        let reply = self.put(key, old, lock, note.ttl).await;
        let may_hold = match &reply {
            Ok(token) => token.is_some(),
            Err(error) => error.kind() == ErrorKind::Unknown,
        };
        if !may_hold {
            self.sessions.destroy_in_background(&session);
        }
        reply
    }

    async fn create_note_session(&self, ttl: Duration) -> Result<String> {
        let timeout = self.client.timeout_for(ttl);
        let permit = self.client.permit(timeout).await?;
        // A note is meant to end, and the next one must be writable at once.
        let lock_delay = Duration::ZERO;
        let session = self.client.create_session(permit, ttl, lock_delay, timeout).await;
        session.map_err(|error| match error.kind() {
            // If the session was created after all, it holds nothing.
            ErrorKind::Unknown => {
                Error::unavailable("could not create a session for the note").caused_by(error)
            }
            _ => error,
        })
    }

    /// Creates the key anew with `write`, if it is still `old`.
    async fn put(
        &self,
        key: &str,
        old: Option<&Entry>,
        write: Op<'_>,
        ttl: Duration,
    ) -> Result<Option<FencingToken>> {
        // The condition matters even to a writer that holds the job's lock. Otherwise:
        // 1. a pause times out, but is still on its way;
        // 2. the operator pauses the job again, and later resumes it;
        // 3. the first request arrives, and the job is paused.
        let unchanged = Op::unchanged(key, old);
        // Without the deletion, the old note's session would still hold the key, and take it along when it ends.
        let ops = [unchanged, Op::new("delete", key), write];
        let reply = self.client.write(&ops, self.client.timeout_for(ttl)).await?;
        let Txn::Done(entries) = reply else { return Ok(None) };
        if let Some(old) = old {
            self.destroy_dedicated_session(old);
        }
        Ok(Some(FencingToken::new(entries.last().ok_or_else(missing_entry)?.modify_index)))
    }
}

fn kept_changing() -> Error {
    Error::unavailable("the note's key kept changing")
}
