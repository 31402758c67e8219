//! Releasing a lock.

use std::sync::Arc;
use std::time::Duration;

use super::claims::ClaimState;
use super::keys::{Occupant, SEMAPHORE_FLAGS, Value, is_member, version_of};
use super::leases::Session;
use super::messages::{Entry, Op, Txn, Version, mentions};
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
        if let Some(group) = self.groups.find(&held.name) {
            Box::pin(self.leave_queue(&group, held.id)).await?;
        }
        let state = self.claims.state(&held.name, held.id);
        // The fast path needs no read or tombstone: the key's version is known and no request is in flight.
        let released = if let Some(state) = &state
            && let Some(version) = state.version
            && (state.is_clean && !held.suspect && !state.session.is_foreign)
            && self.delete_if_unchanged(held, version).await?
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
    async fn delete_if_unchanged(&self, held: &Held, version: Version) -> Result<bool> {
        if is_member(held.mode) || version.has_queue {
            let is_unchanged = |entry: &Entry| entry.modify_index == version.index;
            // Boxed to keep the common future small.
            return Ok(Box::pin(self.remove_holder(held, &is_unchanged)).await?.0 == Released::Released);
        }
        let key = &self.keyspace.key(&held.name);
        let ops = [Op::new("check-index", key).at(version.index), Op::new("delete", key)];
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
            // A member that slipped in would leave its document behind.
            let is_member = is_member(held.mode);
            for session in state.sessions().filter(|it| (it.is_shared || is_member) && !it.is_foreign) {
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
        let is_known = |session: &str| state.is_some_and(|state| state.session(session).is_some());
        let is_in_scope = |entry: &Entry| scope == Scope::AnySession || entry.session().is_some_and(is_known);
        if is_member(held.mode) {
            let (released, deleted) = Box::pin(self.remove_holder(held, &is_in_scope)).await?;
            if let Some(entry) = deleted.filter(|_| state.is_none()) {
                self.destroy_dedicated_session(&entry);
            }
            return Ok(Some(released));
        }
        let key = &self.keyspace.key(&held.name);
        for _ in 0..MAX_ATTEMPTS {
            let entry = self.release_client.entry(key, self.client.timeout).await?;
            let Some(entry) = entry else { return Ok(Some(Released::NotHeld)) };
            let is_ours = match Occupant::of(Some(&entry)) {
                Occupant::Claim { value, .. } if value.id == held.id => true,
                // The value was overwritten, but the session still identifies the holder.
                _ => state.is_some_and(|state| state.session_of(&entry).is_some()),
            };
            if !is_ours || !is_in_scope(&entry) {
                return Ok(Some(match entry.session() {
                    Some(_) => Released::HeldByOther,
                    None if entry.flags == SEMAPHORE_FLAGS => {
                        Box::pin(self.remove_holder(held, &|_| false)).await?.0
                    }
                    None => Released::NotHeld,
                }));
            }
            if self.delete_if_unchanged(held, version_of(&entry)).await? {
                if state.is_none() {
                    self.destroy_dedicated_session(&entry);
                }
                return Ok(Some(Released::Released));
            }
        }
        Ok(None)
    }

    /// Destroys the session of a deleted key if another process created it for that claim alone. That process
    /// will see the lock as lost.
    fn destroy_dedicated_session(&self, entry: &Entry) {
        if let (Some(session), Some(Value { is_shared: false, .. })) = (entry.session(), Value::of(entry)) {
            self.sessions.destroy_in_background(Session::foreign(session, Duration::ZERO, false));
        }
    }

    /// Prevents the claim's late requests from locking with this session. Each of them checks that the
    /// tombstone does not exist. Consul deletes it with the session.
    pub(super) async fn write_tombstone(&self, claim: ClaimId, session: &Arc<Session>) -> Result<()> {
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
                let message = "could not write the claim's tombstone on its session";
                Err(Error::new(ErrorKind::Unavailable, message))
            }
        }
    }
}
