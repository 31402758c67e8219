//! Releasing a lock.

use std::sync::Arc;
use std::time::Duration;

use super::claims::ClaimState;
use super::keys::Occupant;
use super::leases::Session;
use super::messages::{Entry, Op, Txn, mentions};
use super::{ConsulStore, MAX_ATTEMPTS};
use crate::types::{ClaimId, Error, ErrorKind, Held, Released, Result};

/// Which sessions a claim's key may be released from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    AnySession,
    /// For reaping: if the key is on an unknown session, another process has taken over renewing it.
    KnownSessions,
}

impl ConsulStore {
    pub(super) async fn release_claim(&self, held: &Held) -> Result<Released> {
        if held.suspect {
            self.claims.withdraw(held.id);
        }
        let state = self.claims.state(&held.name, held.id);
        // The fast path needs no read or tombstone: the key's version is known and no request is in flight.
        let released = if let Some(state) = &state
            && let Some(version) = state.version
            && (state.is_clean && !held.suspect && !state.session.is_foreign)
            && self.delete_if_unchanged(&self.keyspace.key(&held.name), version.index).await?
        {
            self.claims.forget(&held.name, held.id);
            self.sessions.recycle(state.session.clone());
            Released::Released
        } else {
            self.release_any(held, state.as_ref(), Scope::AnySession).await?
        };
        self.waiting.forget(&held.name, held.id);
        Ok(released)
    }

    /// The condition keeps a late or duplicate request from affecting a later holder.
    async fn delete_if_unchanged(&self, key: &str, index: u64) -> Result<bool> {
        let ops = [Op::new("check-index", key).at(index), Op::new("delete", key)];
        Ok(matches!(self.release_client.write(&ops, self.client.timeout).await?, Txn::Done(_)))
    }

    /// Releases a claim in any state, and ensures that none of its late requests can take the lock.
    ///
    /// A shared session gets a tombstone first, so that no request can slip in after the key is read. A
    /// dedicated session is destroyed last, because destroying it while it holds the key triggers the
    /// lock-delay.
    pub(super) async fn release_any(
        &self,
        held: &Held,
        state: Option<&ClaimState>,
        scope: Scope,
    ) -> Result<Released> {
        if let Some(state) = state
            && (held.suspect || !state.is_clean)
        {
            for session in state.sessions().filter(|session| session.is_shared && !session.is_foreign) {
                self.write_tombstone(held.id, session).await?;
            }
        }
        let released = self.delete_key(held, state, scope).await?;
        for session in state.into_iter().flat_map(ClaimState::sessions).filter(|session| !session.is_shared) {
            // If its creator already released the claim, the session may hold another lock by now.
            if session.is_foreign && released != Some(Released::Released) {
                continue;
            }
            let destroyed = self.release_client.destroy_session(&session.id, self.client.timeout).await;
            destroyed.map_err(|error| match released {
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
        let message = "the key kept changing while the lock was being released";
        let released = released.ok_or_else(|| Error::new(ErrorKind::Unavailable, message))?;
        self.claims.forget(&held.name, held.id);
        Ok(released)
    }

    /// Deletes the key if the claim holds it. Returns `None` if the key kept changing.
    pub(super) async fn delete_key(
        &self,
        held: &Held,
        state: Option<&ClaimState>,
        scope: Scope,
    ) -> Result<Option<Released>> {
        let key = &self.keyspace.key(&held.name);
        for _ in 0..MAX_ATTEMPTS {
            let entry = self.release_client.entry(key, self.client.timeout).await?;
            let (is_ours, is_shared) = match (&Occupant::of(entry.as_ref()), &entry) {
                (Occupant::Claim { value, .. }, _) if value.id == held.id => (true, value.is_shared),
                // The value was overwritten, but the session still identifies the holder.
                (_, Some(entry)) => (state.is_some_and(|state| state.session_of(entry).is_some()), true),
                (_, None) => (false, true),
            };
            let is_known = |session: &str| state.is_some_and(|state| state.session(session).is_some());
            let is_ours = is_ours
                && (scope == Scope::AnySession
                    || entry.as_ref().and_then(Entry::session).is_some_and(is_known));
            let Some(entry) = entry.as_ref().filter(|_| is_ours) else {
                return Ok(Some(not_released(entry.as_ref())));
            };
            if self.delete_if_unchanged(key, entry.modify_index).await? {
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
    async fn write_tombstone(&self, claim: ClaimId, session: &Arc<Session>) -> Result<()> {
        let key = self.keyspace.tombstone(claim, &session.id);
        let ops = [Op::new("lock", &key).session(&session.id).with("", 0)];
        match self.release_client.write(&ops, self.client.timeout).await? {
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
