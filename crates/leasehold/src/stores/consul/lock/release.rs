//! Releasing a lock.

use std::sync::Arc;

use crate::clock::host::{self, Branch};
use crate::stores::consul::format::keys::{Occupant, SEMAPHORE_FLAGS, Value, is_member, version_of};
use crate::stores::consul::format::messages::{Entry, Op, Txn, Version, mentions};
use crate::stores::consul::state::claims::{ClaimView, Leftover};
use crate::stores::consul::state::leases::Session;
use crate::stores::consul::{ConsulStore, MAX_ATTEMPTS};
use crate::types::{Binding, ClaimId, Error, ErrorKind, Held, Released, Result};

/// Which sessions a claim's key may be released from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    AnySession,
    /// The key must be on a session that this store tracks for the claim. The reaper uses this scope, because
    /// a key on an unknown session is now renewed by another process.
    KnownSessions,
}

impl ConsulStore {
    pub(crate) async fn release_claim(&self, held: &Held) -> Result<Released> {
        self.streaks.releasing(&held.name, held.id);
        if let Some(group) = self.groups.find(&held.name) {
            self.leave_queue(&group, held).await?;
        }
        let view = self.claims.view(&held.name, held.id);
        // The fast path needs no read or tombstone: the key's version is known and no request is in flight.
        let released = if let Some(view) = &view
            && let Some(granted) = view.granted
            && (view.is_clean && !held.suspect && !view.session().is_foreign)
            && !self.claims.has_rival(held, view.session())
            && self.delete_if_unchanged(held, granted.version, &view.session().id).await?
        {
            self.claims.forget(&held.name, held.id);
            if view.is_detached || held.binding == Binding::Expiry {
                self.sessions.retire(view.session().clone());
            } else {
                self.sessions.recycle(view.session().clone());
            }
            Released::Released
        } else {
            self.release_any(held, view.as_ref(), Scope::AnySession).await?
        };
        self.waiting.forget(&held.name, held.id);
        self.waiting.places.left(held.id).await;
        Ok(released)
    }

    /// Removes a waiter whose requests have all been answered. Consul hands no lock over, so the waiter
    /// cannot have a grant.
    pub(crate) async fn withdraw_claim(&self, held: &Held) -> Result<()> {
        if self.claims.view(&held.name, held.id).is_some() {
            return self.release_claim(held).await.map(drop);
        }
        self.waiting.forget(&held.name, held.id);
        if let Some(group) = self.groups.find(&held.name) {
            self.leave_queue(&group, held).await?;
            if !group.has_waiters() {
                // The release reads the lock, and deletes the document if nobody needs it.
                self.release_claim(held).await?;
            }
        }
        self.waiting.places.left(held.id).await;
        Ok(())
    }

    /// Deletes the holder's key if it still has `version`, and returns whether the lock was released.
    /// Checking the index keeps a late or duplicate request from affecting a later holder. Indexes repeat in
    /// a rebuilt cluster, so the key must also be on `session`.
    async fn delete_if_unchanged(&self, held: &Held, version: Version, session: &str) -> Result<bool> {
        if is_member(held.mode) || version.has_queue {
            let is_unchanged =
                |entry: &Entry| entry.modify_index == version.index && entry.session() == Some(session);
            return Ok(self.remove_holder(held, &is_unchanged).await?.0 == Released::Released);
        }
        let key = &self.keyspace.key(&held.name);
        let on_session = Op::new("check-session", key).session(session);
        let ops = [Op::new("check-index", key).at(version.index), on_session, Op::new("delete", key)];
        Ok(matches!(self.release_client.write(&ops, self.client.timeout).await?, Txn::Done(_)))
    }

    /// Releases a claim in any state, and ensures that none of its late requests can take the lock.
    ///
    /// The tombstones come first, so that no request can slip in after the key is read. A dedicated session is
    /// destroyed last, because destroying it while it holds the key starts the lock-delay.
    pub(crate) async fn release_any(
        &self,
        held: &Held,
        view: Option<&ClaimView>,
        scope: Scope,
    ) -> Result<Released> {
        if let Some(view) = view {
            self.block_late_requests(held, view).await?;
        }
        // Keep tracking the claim on failure: a session may still hold the key, and only the key's version
        // identifies the claim if the value was overwritten.
        let (released, deleted) = self.delete_key(held, view, scope).await?;
        let held_by = deleted.as_ref().and_then(Entry::session);
        for session in view.into_iter().flat_map(ClaimView::sessions).filter(|session| !session.is_shared) {
            // Once the claim has left a foreign session, the session's creator may use it for another lock.
            if session.is_foreign && held_by != Some(&*session.id) {
                continue;
            }
            // Close the session first, because an attempt or a move may have returned it to the pool
            // meanwhile.
            session.close();
            let destroyed = self.release_client.destroy_session(&session.id, self.client.timeout).await;
            destroyed.map_err(|error| match released {
                // Report `Unknown`, because `Unavailable` would promise that nothing happened.
                Released::Released => {
                    let message = "the lock was released, but its session could not be destroyed";
                    Error::unknown(message).caused_by(error)
                }
                _ => error,
            })?;
        }
        if let Some(entry) = deleted.as_ref().filter(|_| view.is_none()) {
            self.destroy_dedicated_session(entry);
        }
        if view.is_some_and(|view| held.suspect || !view.is_clean) {
            self.look_again(Leftover::Holder(Held { suspect: false, token: None, ..held.clone() }));
        }
        self.claims.forget(&held.name, held.id);
        Ok(released)
    }

    /// Writes a tombstone on each of the claim's sessions, if one of its requests may still arrive.
    pub(crate) async fn block_late_requests(&self, held: &Held, view: &ClaimView) -> Result<()> {
        if view.is_clean && !held.suspect {
            return Ok(());
        }
        for session in view.sessions().filter(|session| !session.is_foreign) {
            let is_optional = !session.is_shared && !is_member(held.mode);
            match self.write_tombstone(held.id, session).await {
                Err(error) if error.kind() == ErrorKind::Rejected && is_optional => {}
                written => written?,
            }
        }
        Ok(())
    }

    /// Deletes the key if the claim holds it. Also returns the deleted entry.
    async fn delete_key(
        &self,
        held: &Held,
        view: Option<&ClaimView>,
        scope: Scope,
    ) -> Result<(Released, Option<Entry>)> {
        let is_known = |session: &str| view.is_some_and(|view| view.find(session).is_some());
        let is_in_scope = |entry: &Entry| scope == Scope::AnySession || entry.session().is_some_and(is_known);
        if is_member(held.mode) {
            return self.remove_holder(held, &is_in_scope).await;
        }
        let key = &self.keyspace.key(&held.name);
        for _ in 0..MAX_ATTEMPTS {
            let entry = self.release_client.entry(key, self.client.timeout).await?;
            let Some(entry) = entry else { return Ok((Released::NotHeld, None)) };
            let is_ours = match Occupant::of(Some(&entry)) {
                Occupant::Claim { value, .. } if value.id == held.id => true,
                // The value was overwritten, but the session still identifies the holder.
                _ => view.is_some_and(|view| view.session_of(&entry).is_some()),
            };
            if !is_ours || !is_in_scope(&entry) {
                let released = match entry.session() {
                    Some(_) => Released::HeldByOther,
                    None if entry.flags == SEMAPHORE_FLAGS => self.remove_holder(held, &|_| false).await?.0,
                    None => Released::NotHeld,
                };
                return Ok((released, None));
            }
            if self.delete_if_unchanged(held, version_of(&entry), entry.session().unwrap_or_default()).await?
            {
                return Ok((Released::Released, Some(entry)));
            }
        }
        Err(Error::unavailable("the key kept changing while the lock was being released"))
    }

    /// Destroys the session of a deleted key if another process created it for that claim alone. That process
    /// will see the lock as lost.
    pub(crate) fn destroy_dedicated_session(&self, entry: &Entry) {
        if let (Some(session), Some(Value { is_shared: false, .. })) = (entry.session(), Value::of(entry)) {
            self.sessions.destroy_in_background(session);
        }
    }

    /// Prevents the claim's late requests from locking with this session. Each such request checks that the
    /// tombstone does not exist. The tombstone is needed only as long as the session exists.
    pub(crate) async fn write_tombstone(&self, claim: ClaimId, session: &Arc<Session>) -> Result<()> {
        host::reached(Branch::ConsulTombstone);
        let key = self.keyspace.tombstone(claim, &session.id);
        let ops = [Op::new("lock", &key).session(&session.id).with("", 0)];
        match self.release_client.write(&ops, self.client.timeout).await? {
            Txn::Done(_) => {
                session.record_tombstone();
                Ok(())
            }
            // The session has ended, so it cannot lock anything. If it held an earlier tombstone, Consul
            // reports that key's lock-delay instead.
            Txn::Conflict(errors)
                if mentions(&errors, "invalid session") || mentions(&errors, "lock delay") =>
            {
                self.sessions.forget(session);
                Ok(())
            }
            Txn::Conflict(_) => {
                Err(Error::unavailable("could not write the claim's tombstone on its session"))
            }
        }
    }

    pub(crate) fn look_again(&self, leftover: Leftover) {
        self.second_looks.add(leftover);
        self.claims.new_shared_claim.notify_one();
    }
}
