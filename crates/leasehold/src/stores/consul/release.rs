//! Releasing a lock.

use std::sync::Arc;
use std::time::Duration;

use super::claims::ClaimState;
use super::keys::Occupant;
use super::leases::Session;
use super::messages::{Entry, Op, Txn, Version, mentions};
use super::{ConsulStore, MAX_ATTEMPTS};
use crate::types::{ClaimId, Error, ErrorKind, Held, Released, Result};

impl ConsulStore {
    pub(super) async fn release_claim(&self, held: &Held) -> Result<Released> {
        if held.suspect {
            self.claims.withdraw(held.id);
        }
        let timeout = self.client.timeout;
        let key = self.keyspace.key(&held.name);
        let state = self.claims.state(&held.name, held.id);
        let clean =
            state.as_ref().filter(|state| state.is_clean && !held.suspect && !state.session.is_foreign);
        let reply = match clean.and_then(|state| Some((state, state.version?))) {
            Some((state, version)) => self.release_clean(&key, held, state, version, timeout).await,
            None => self.release_any(&key, held, state.as_ref(), false, timeout).await,
        };
        if reply.is_ok() {
            self.waiting.forget(&held.name, held.id);
        }
        reply
    }

    /// The fast path: every request was answered and the session is not foreign. The key is deleted only if
    /// it is unchanged, so a late or duplicate request cannot affect a later holder.
    async fn release_clean(
        &self,
        key: &str,
        held: &Held,
        state: &ClaimState,
        version: Version,
        timeout: Duration,
    ) -> Result<Released> {
        let ops = [Op::new("check-index", key).at(version.index), Op::new("delete", key)];
        if let Txn::Done(_) = self.release_client.write(&ops, timeout).await? {
            self.claims.forget(&held.name, held.id);
            self.sessions.recycle(state.session.clone());
            return Ok(Released::Released);
        }
        self.release_any(key, held, Some(state), false, timeout).await
    }

    /// Releases a claim in any state, and ensures that none of its late requests can take the lock.
    ///
    /// A shared session gets a tombstone first, so that no request can slip in after the key is read. A
    /// dedicated session is destroyed last, because destroying it while it holds the key triggers the
    /// lock-delay.
    pub(super) async fn release_any(
        &self,
        key: &str,
        held: &Held,
        state: Option<&ClaimState>,
        is_reaped: bool,
        timeout: Duration,
    ) -> Result<Released> {
        if let Some(state) = state
            && (held.suspect || !state.is_clean)
        {
            for session in state.sessions().filter(|session| session.is_shared && !session.is_foreign) {
                self.write_tombstone(held.id, session, timeout).await?;
            }
        }
        let reply = self.delete_key(key, held, state, is_reaped, timeout).await?;
        for session in state.into_iter().flat_map(ClaimState::sessions).filter(|session| !session.is_shared) {
            // If its creator already released the claim, the session may hold another lock by now.
            if session.is_foreign && reply != Some(Released::Released) {
                continue;
            }
            let destroyed = self.release_client.destroy_session(&session.id, timeout).await;
            destroyed.map_err(|error| match reply {
                // The lock is released, but late requests are not blocked yet.
                Some(Released::Released) => {
                    let message = "the lock was released, but its session could not be destroyed";
                    Error::new(ErrorKind::Unknown, message).caused_by(error)
                }
                _ => error,
            })?;
        }
        // Keep tracking the claim on failure: a shared session may still hold the key, and only the key's
        // version identifies the claim if the value was overwritten.
        let changing = "the key kept changing while the lock was being released";
        let reply = reply.ok_or_else(|| Error::new(ErrorKind::Unavailable, changing))?;
        self.claims.forget(&held.name, held.id);
        Ok(reply)
    }

    /// Deletes the key if the claim holds it. Returns `None` if the key kept changing. With `is_reaped`, a
    /// key on an unknown session is kept, because another process has taken over renewing it.
    pub(super) async fn delete_key(
        &self,
        key: &str,
        held: &Held,
        state: Option<&ClaimState>,
        is_reaped: bool,
        timeout: Duration,
    ) -> Result<Option<Released>> {
        for _ in 0..MAX_ATTEMPTS {
            let entry = self.release_client.entry(key, timeout).await?;
            let (is_ours, is_shared) = match (&Occupant::of(entry.as_ref()), &entry) {
                (Occupant::Claim { value, .. }, _) if value.id == held.id => (true, value.is_shared),
                // The value was overwritten, but the session still identifies the holder.
                (_, Some(entry)) => (state.is_some_and(|state| state.session_of(entry).is_some()), true),
                (_, None) => (false, true),
            };
            let is_known = |session: &str| state.is_some_and(|state| state.session(session).is_some());
            let is_ours =
                is_ours && (!is_reaped || entry.as_ref().and_then(Entry::session).is_some_and(is_known));
            let Some(entry) = entry.as_ref().filter(|_| is_ours) else {
                return Ok(Some(not_released(entry.as_ref())));
            };
            let ops = [Op::new("check-index", key).at(entry.modify_index), Op::new("delete", key)];
            if let Txn::Done(_) = self.release_client.write(&ops, timeout).await? {
                // Another process created the session for this claim alone, and will see the lock as lost.
                if let (None, Some(session), false) = (state, entry.session(), is_shared) {
                    self.sessions.destroy_in_background(Session::foreign(session, Duration::ZERO, false));
                }
                return Ok(Some(Released::Released));
            }
        }
        Ok(None)
    }

    /// Prevents the claim's late requests from locking with this session. Each of them checks that the
    /// tombstone does not exist. Consul deletes it with the session.
    async fn write_tombstone(&self, claim: ClaimId, session: &Arc<Session>, timeout: Duration) -> Result<()> {
        let key = self.keyspace.tombstone(claim, &session.id);
        let ops = [Op::new("lock", &key).session(&session.id).with("", 0)];
        match self.release_client.write(&ops, timeout).await? {
            Txn::Done(_) => {
                session.record_tombstone();
                Ok(())
            }
            // The session has expired, so it cannot lock anything.
            Txn::Conflict(errors) if mentions(&errors, "invalid session") => {
                self.sessions.forget(session);
                Ok(())
            }
            Txn::Conflict(_) => {
                let message = "could not write the claim's tombstone on its shared session";
                Err(Error::new(ErrorKind::Unavailable, message))
            }
        }
    }
}

/// The result of releasing a lock that the claim does not hold.
fn not_released(entry: Option<&Entry>) -> Released {
    match entry.and_then(Entry::session) {
        None => Released::NotHeld,
        Some(_) => Released::HeldByOther,
    }
}
