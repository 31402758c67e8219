//! Revoking a lock. One transaction moves the key from the holder's session to the revoker's, so no other
//! claim can take it in between and no lock-delay starts.

use std::sync::Arc;
use std::time::Duration;

use super::claims::Turn;
use super::error::Effect;
use super::keys::{LOCK_FLAGS, Occupant, value_of};
use super::leases::Seat;
use super::messages::{Entry, Op, Txn, is_answer, unexpected};
use super::{ConsulStore, TRIES};
use crate::clock;
use crate::types::{Claim, Error, ErrorKind, FencingToken, Held, Result, Revoked};

impl ConsulStore {
    pub(super) async fn revoke_once(&self, held: &Held, by: &Claim) -> Result<Revoked> {
        let ttl = self.checked(by)?;
        let within = self.api.within(Some(ttl));
        let key = self.keyspace.key(&held.name);
        let mut turn: Option<Turn<'_>> = None;
        let answer = self.change_hands(&key, (held, by), (ttl, within), &mut turn).await;
        // After an unanswered request the session is kept, until the revoker releases it or it expires.
        if let Some(session) = turn.and_then(Turn::refused) {
            self.destroy_in_the_background(session);
        }
        answer
    }

    async fn change_hands<'a>(
        &'a self,
        key: &str,
        (held, by): (&Held, &Claim),
        (ttl, within): (Duration, Duration),
        turn: &mut Option<Turn<'a>>,
    ) -> Result<Revoked> {
        for _ in 0..TRIES {
            let entry = self.api.entry(key, within).await?;
            let Some((entry, old)) = entry.as_ref().and_then(|entry| Some((entry, entry.session()?))) else {
                return Ok(Revoked::NotHeld);
            };
            match Occupant::of(Some(entry)) {
                // An earlier request succeeded, but its reply was lost.
                Occupant::Claim { value, .. } if value.id == by.id => {
                    return self.has_it_already(old, by, within).await;
                }
                Occupant::Claim { value, token }
                    if value.id == held.id && held.token.is_none_or(|held| held == token) => {}
                _ => return Ok(Revoked::HeldByOther),
            }
            let its = match turn {
                Some(turn) => turn,
                None => turn.insert(self.begun(by, ttl, within).await?),
            };
            let session = its.session.clone();
            let value = value_of(by.id, (ttl, false), None, &by.record);
            // Conditional on the holder's write, so a late request has no effect.
            let ops = [
                Op::new("check-index", key).at(entry.modify_index),
                Op::new("unlock", key).of(old).with(&value, LOCK_FLAGS),
                Op::new("lock", key).of(&session.id).with(&value, LOCK_FLAGS),
            ];
            its.sent();
            let answer = self.api.txn(&ops, (Effect::Writes, within)).await;
            if is_answer(&answer) {
                its.answered();
            }
            if let Txn::Done(entries) = answer? {
                let grip = entries.last().map(Entry::grip).ok_or_else(unexpected)?;
                if let Some(turn) = turn.take() {
                    turn.granted(FencingToken::new(grip.index), grip);
                }
                return Ok(Revoked::Revoked(session.left(clock::now()).min(by.ttl)));
            }
        }
        let what = "the key changed again and again while the lock was taken from its holder";
        Err(Error::new(ErrorKind::Unavailable, what))
    }

    /// Restores the full TTL of a lock that the revoker already holds.
    async fn has_it_already(&self, session: &str, by: &Claim, within: Duration) -> Result<Revoked> {
        if self.api.renew_session(session, within).await? {
            return Ok(Revoked::Revoked(by.ttl));
        }
        let what = "Consul is ending the session by which the lock was taken from its holder";
        Err(Error::new(ErrorKind::Unavailable, what))
    }

    /// Begins an attempt with a new dedicated session, tracked so that the revoker's release finds it. The
    /// session has the usual lock-delay, in case it is invalidated early.
    async fn begun(&self, by: &Claim, ttl: Duration, within: Duration) -> Result<Turn<'_>> {
        let session = self.maker.make(&self.api, (ttl, false), within).await?;
        match self.claims.present(by, Seat::new(session.clone())) {
            Ok(mut turn) => {
                if !Arc::ptr_eq(&turn.session, &session) {
                    // An earlier request may have locked the key with the other session, or may yet do so.
                    turn.is_held_by(session);
                }
                Ok(turn)
            }
            Err(error) => {
                self.destroy_in_the_background(session);
                Err(error)
            }
        }
    }
}
