//! Releasing a lock.

use std::sync::Arc;
use std::time::Duration;

use super::claims::Hold;
use super::error::Effect;
use super::keys::Occupant;
use super::leases::Session;
use super::messages::{Entry, Grip, Op, Txn, says};
use super::{ConsulStore, TRIES};
use crate::types::{ClaimId, Error, ErrorKind, Held, Released, Result};

impl ConsulStore {
    pub(super) async fn release_once(&self, held: &Held) -> Result<Released> {
        if held.suspect {
            self.claims.withdraw(held.id);
        }
        let within = self.api.within(None);
        let key = self.keyspace.key(&held.name);
        let hold = self.claims.hold(&held.name, held.id);
        let plain = hold.as_ref().filter(|hold| hold.is_clean && !held.suspect && !hold.session.is_strange);
        let answer = match plain.and_then(|hold| Some((hold, hold.grip?))) {
            Some((hold, grip)) => self.give_up(&key, held, (hold, grip), within).await,
            None => self.take_back(&key, held, (hold.as_ref(), false), within).await,
        };
        if answer.is_ok() {
            self.waiting.forget(&held.name, held.id);
        }
        answer
    }

    /// The fast path: every request was answered and the session is not foreign. The key is deleted only if
    /// it is unchanged, so a late or duplicate request cannot affect a later holder.
    async fn give_up(
        &self,
        key: &str,
        held: &Held,
        (hold, grip): (&Hold, Grip),
        within: Duration,
    ) -> Result<Released> {
        let ops = [Op::new("check-index", key).at(grip.index), Op::new("delete", key)];
        if let Txn::Done(_) = self.giving_back.txn(&ops, (Effect::Writes, within)).await? {
            self.claims.forget(&held.name, held.id);
            self.give_back(hold.session.clone());
            return Ok(Released::Released);
        }
        self.take_back(key, held, (Some(hold), false), within).await
    }

    /// Releases a claim in any state, and ensures that none of its late requests can take the lock.
    ///
    /// A shared session gets a tombstone first, so that no request can slip in after the key is read. A
    /// dedicated session is destroyed last, because destroying it while it holds the key triggers the
    /// lock-delay.
    pub(super) async fn take_back(
        &self,
        key: &str,
        held: &Held,
        (hold, is_reaped): (Option<&Hold>, bool),
        within: Duration,
    ) -> Result<Released> {
        if let Some(hold) = hold
            && (held.suspect || !hold.is_clean)
        {
            for session in hold.sessions().filter(|session| session.is_shared && !session.is_strange) {
                self.bar(held.id, session, within).await?;
            }
        }
        let answer = self.take_key(key, held, (hold, is_reaped), within).await?;
        for session in hold.into_iter().flat_map(Hold::sessions).filter(|session| !session.is_shared) {
            // If its creator already released the claim, the session may hold another lock by now.
            if session.is_strange && answer != Some(Released::Released) {
                continue;
            }
            let ended = self.giving_back.destroy_session(&session.id, within).await;
            ended.map_err(|error| match answer {
                // The lock is released, but late requests are not blocked yet.
                Some(Released::Released) => {
                    let what = "the lock was given back, and its session could not be ended";
                    Error::new(ErrorKind::Unknown, what).caused_by(error)
                }
                _ => error,
            })?;
        }
        // Keep tracking the claim on failure: a shared session may still hold the key, and only the key's
        // version identifies the claim if the value was overwritten.
        let changing = "the key changed again and again while the lock was given back";
        let answer = answer.ok_or_else(|| Error::new(ErrorKind::Unavailable, changing))?;
        self.claims.forget(&held.name, held.id);
        Ok(answer)
    }

    /// Deletes the key if the claim holds it. Returns `None` if the key kept changing. With `is_reaped`, a
    /// key on an unknown session is kept, because another process has taken over renewing it.
    pub(super) async fn take_key(
        &self,
        key: &str,
        held: &Held,
        (hold, is_reaped): (Option<&Hold>, bool),
        within: Duration,
    ) -> Result<Option<Released>> {
        for _ in 0..TRIES {
            let entry = self.giving_back.entry(key, within).await?;
            let (is_ours, is_shared) = match (&Occupant::of(entry.as_ref()), &entry) {
                (Occupant::Claim { value, .. }, _) if value.id == held.id => (true, value.is_shared),
                // The value was overwritten, but the session still identifies the holder.
                (_, Some(entry)) => (hold.is_some_and(|hold| hold.session_of(entry).is_some()), true),
                (_, None) => (false, true),
            };
            let is_known = |session: &str| hold.is_some_and(|hold| hold.session(session).is_some());
            let is_ours =
                is_ours && (!is_reaped || entry.as_ref().and_then(Entry::session).is_some_and(is_known));
            let Some(entry) = entry.as_ref().filter(|_| is_ours) else {
                return Ok(Some(without_it(entry.as_ref())));
            };
            let ops = [Op::new("check-index", key).at(entry.modify_index), Op::new("delete", key)];
            if let Txn::Done(_) = self.giving_back.txn(&ops, (Effect::Writes, within)).await? {
                // Another process created the session for this claim alone, and will see the lock as lost.
                if let (None, Some(session), false) = (hold, entry.session(), is_shared) {
                    self.destroy_in_the_background(Session::strange(session, Duration::ZERO, false));
                }
                return Ok(Some(Released::Released));
            }
        }
        Ok(None)
    }

    /// Prevents the claim's late requests from locking with this session. Each of them checks that the
    /// tombstone does not exist. Consul deletes it with the session.
    async fn bar(&self, claim: ClaimId, session: &Arc<Session>, within: Duration) -> Result<()> {
        let key = self.keyspace.bar(claim, &session.id);
        let ops = [Op::new("lock", &key).of(&session.id).with("", 0)];
        match self.giving_back.txn(&ops, (Effect::Writes, within)).await? {
            Txn::Done(_) => {
                if session.bars() {
                    self.pool.close(session);
                }
                Ok(())
            }
            // The session has expired, so it cannot lock anything.
            Txn::Conflict(errors) if says(&errors, "invalid session") => {
                self.pool.forget(session);
                Ok(())
            }
            Txn::Conflict(_) => {
                let what = "the claim could not be barred from the session that others have too";
                Err(Error::new(ErrorKind::Unavailable, what))
            }
        }
    }

    /// If this fails, the session expires.
    pub(super) fn destroy_in_the_background(&self, session: Arc<Session>) {
        let api = self.api.clone();
        self.api.runtime().spawn(async move {
            if let Err(error) = api.destroy_session(&session.id, api.within(None)).await {
                tracing::debug!(%error, "a session is left to end by its TTL");
            }
        });
    }
}

/// The result of releasing a lock that the claim does not hold.
fn without_it(entry: Option<&Entry>) -> Released {
    match entry.and_then(Entry::session) {
        None => Released::NotHeld,
        Some(_) => Released::HeldByOther,
    }
}
