//! Revoking a lock. One transaction moves the key from the holder's session to the revoker's, so no other
//! claim can take it in between and no lock-delay starts.

use std::sync::Arc;
use std::time::Duration;

use crate::clock;
use crate::stores::common::shared_lease::Seat;
use crate::stores::consul::client::error::missing_entry;
use crate::stores::consul::format::keys::{
    Occupant, SEMAPHORE_FLAGS, Value, encode_value, holder_value, is_member, transfer,
};
use crate::stores::consul::format::messages::{Entry, Op, Txn};
use crate::stores::consul::group::editor::read_snapshot;
use crate::stores::consul::state::claims::{Attempt, Granted};
use crate::stores::consul::state::extra_sessions::renew_extra;
use crate::stores::consul::state::leases::Purpose;
use crate::stores::consul::{ConsulStore, MAX_ATTEMPTS};
use crate::types::{Acquired, Claim, Error, FencingToken, Held, Holder, Result, Revoked};

impl ConsulStore {
    pub(crate) async fn revoke_claim(&self, held: &Held, by: &Claim) -> Result<Revoked> {
        let ttl = self.validate(by)?;
        if by.mode != held.mode {
            return Err(Error::invalid("a revoker must state the mode of the revoked grant"));
        }
        let timeout = self.client.timeout_for(ttl);
        let key = self.keyspace.key(&held.name);
        let call = self.claims.ledger.acquire(by).await?;
        let mut attempt: Option<Attempt<'_>> = None;
        let reply = self.take_over(&key, held, by, ttl, timeout, &mut attempt).await;
        // After an unanswered request the session is kept, until the revoker releases it or it expires.
        if let Some(session) = attempt.and_then(|attempt| attempt.not_granted(reply.as_ref().err())) {
            self.sessions.destroy_in_background(&session.id);
        }
        // The ledger only has to know whether a request may still arrive.
        call.answered(reply.clone().map(|_| Acquired::Busy(Holder::default()))).and(reply)
    }

    async fn take_over<'a>(
        &'a self,
        key: &str,
        held: &Held,
        by: &Claim,
        ttl: Duration,
        timeout: Duration,
        attempt: &mut Option<Attempt<'a>>,
    ) -> Result<Revoked> {
        for _ in 0..MAX_ATTEMPTS {
            let (entry, is_held) = self.read_target(key, held, by, timeout).await?;
            let Some((entry, old)) = entry.as_ref().and_then(|entry| Some((entry, entry.session()?))) else {
                return Ok(if is_held { Revoked::HeldByOther } else { Revoked::NotHeld });
            };
            match Occupant::of(Some(entry)) {
                // An earlier request succeeded, but its reply was lost.
                Occupant::Claim { value, .. } if value.id == by.id => {
                    return self.renew_revoked(old, &value, by, timeout).await;
                }
                Occupant::Claim { value, token }
                    if (value.id, value.mode) == (held.id, held.mode)
                        && held.token.is_none_or(|held| held == token) => {}
                _ => return Ok(Revoked::HeldByOther),
            }
            let current = match attempt {
                Some(attempt) => attempt,
                None => attempt.insert(self.begin_revocation(by, ttl, timeout).await?),
            };
            let session = current.session.clone();
            // The transaction is conditional on the holder's write, so a late request has no effect.
            let reply = if is_member(by.mode) {
                current.check_live()?;
                self.replace_member(entry, by, None, &session).await?
            } else {
                let value = holder_value(by.mode, &[], encode_value(by.id, ttl, false, None, &by.record));
                let tombstone = self.keyspace.tombstone(by.id, &session.id);
                let mut ops = Vec::from(transfer(entry, old, &session.id, &value));
                ops.push(Op::new("check-not-exists", &tombstone));
                current.write_unless_withdrawn(&self.client, &ops, timeout).await?
            };
            if let Txn::Done(entries) = reply {
                let version = entries.last().map(Entry::version).ok_or_else(missing_entry)?;
                let now = clock::now();
                let lease = session.remaining(now).min(by.ttl);
                if let Some(attempt) = attempt.take() {
                    attempt.granted(Granted { token: FencingToken::new(version.index), version }, lease, now);
                }
                return Ok(Revoked::Revoked(lease));
            }
        }
        Err(Error::unavailable("the key kept changing while the lock was being revoked"))
    }

    /// Reads the revoker's key if it has one, or else the holder's key. Also returns whether any claim holds
    /// the lock.
    async fn read_target(
        &self,
        key: &str,
        held: &Held,
        by: &Claim,
        timeout: Duration,
    ) -> Result<(Option<Entry>, bool)> {
        if !is_member(held.mode) {
            let entry = self.client.entry(key, timeout).await?;
            if entry.as_ref().is_none_or(|entry| entry.flags != SEMAPHORE_FLAGS) {
                let is_held = entry.as_ref().and_then(Entry::session).is_some();
                return Ok((entry, is_held));
            }
        }
        let snapshot = read_snapshot(&self.client, key, timeout).await?;
        let [revoker, holder] =
            [by.id, held.id].map(|id| self.keyspace.holder_key(&held.name, id, held.mode));
        if !snapshot.is_held() {
            self.client.check_readable(&holder, timeout).await?;
        }
        Ok((snapshot.holding(&revoker).or_else(|| snapshot.holding(&holder)).cloned(), snapshot.is_held()))
    }

    /// Restores the full TTL of a lock that the revoker already holds.
    async fn renew_revoked(
        &self,
        session: &str,
        value: &Value,
        by: &Claim,
        timeout: Duration,
    ) -> Result<Revoked> {
        if self.client.renew_session(session, timeout).await?
            && renew_extra(&self.client, &value.extra_sessions, timeout).await?
        {
            return Ok(Revoked::Revoked(by.ttl));
        }
        Err(Error::unavailable("the session that revoked the lock is expiring"))
    }

    /// Begins an attempt with a new dedicated session, tracked so that the revoker's release finds it. A lock's
    /// session has the usual lock-delay, in case it is invalidated early.
    async fn begin_revocation(&self, by: &Claim, ttl: Duration, timeout: Duration) -> Result<Attempt<'_>> {
        let session = self.sessions.create(&self.client, ttl, Purpose::OneLock, timeout).await?;
        match self.claims.begin(by, Seat::new(session.clone())) {
            Ok(mut attempt) => {
                if !Arc::ptr_eq(&attempt.session, &session) {
                    // An earlier request may have locked the key with the other session, or may yet do so.
                    attempt.switch_to(session);
                }
                Ok(attempt)
            }
            Err(error) => {
                self.sessions.destroy_in_background(&session.id);
                Err(error)
            }
        }
    }
}
