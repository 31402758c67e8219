//! Acquiring a lock: one transaction locks the key, and a read identifies the holder if that fails.

use std::sync::Arc;
use std::time::Duration;

use super::claims::Turn;
use super::error::Effect;
use super::keys::{LOCK_FLAGS, Occupant, SEMAPHORE_FLAGS, value_of};
use super::leases::{Seat, Session, whole_millis};
use super::messages::{Entry, Grip, Op, Txn, is_answer, says, unexpected};
use super::{ConsulStore, TRIES};
use crate::clock::{self, Instant};
use crate::store::check_ttl;
use crate::types::{
    Acquired, Claim, Error, ErrorKind, FencingToken, Grant, Holder, MAX_RECORD_BYTES, Result, Ticket,
};

/// The index of the tombstone check in an acquire transaction.
const BARRED_AT: usize = 2;

/// The outcome of submitting a claim.
enum Taken {
    Granted(FencingToken, Grip, Duration),
    Busy(Holder, u64),
    /// The lock is free, but its lock-delay has not elapsed.
    Delayed,
}

impl ConsulStore {
    /// Validates a claim without any I/O, and returns its session TTL.
    pub(super) fn checked(&self, claim: &Claim) -> Result<Duration> {
        check_ttl(&self.guarantees, claim.ttl)?;
        if claim.record.len() > MAX_RECORD_BYTES {
            return Err(Error::invalid(format!(
                "the record of the claim has {} bytes, at most {MAX_RECORD_BYTES} are allowed",
                claim.record.len()
            )));
        }
        if claim.tokens > 1 {
            let what = "Consul gives one token with a grant, and a block of them was asked for";
            return Err(Error::new(ErrorKind::Unsupported, what).advise(
                "use the default fairness: a lock is not passed on within a process over this store",
            ));
        }
        Ok(whole_millis(claim.ttl))
    }

    pub(super) async fn acquire_once(&self, claim: &Claim) -> Result<Acquired> {
        let ttl = self.checked(claim)?;
        let began = clock::now();
        let within = self.api.within(Some(ttl));
        let key = self.keyspace.key(&claim.name);
        let mut turn = if let Some(turn) = self.claims.present_again(claim)? {
            turn
        } else {
            let seat = self.seat(claim, ttl, within).await?;
            let its = seat.session().clone();
            let turn = self.claims.present(claim, seat);
            // The claim was rejected, or got another session in the meantime.
            if turn.as_ref().ok().is_none_or(|turn| !Arc::ptr_eq(&turn.session, &its)) {
                self.give_back(its);
            }
            turn?
        };
        let taken = self.take(&key, claim, &mut turn, (began, within)).await;
        if let Ok(Taken::Granted(token, grip, ttl)) = taken {
            turn.granted(token, grip);
            self.waiting.granted(&claim.name, claim.id, token.get());
            return Ok(Acquired::Granted(Grant { token, ttl: ttl.min(claim.ttl), session: 0 }));
        }
        // A foreign session that holds nothing for this claim is left to its creator.
        if let Some(session) = turn.refused().filter(|session| !session.is_strange) {
            self.give_back(session);
        }
        match taken? {
            Taken::Busy(holder, index) if claim.queue => {
                self.waiting.busy(&claim.name, claim.id, index);
                Ok(Acquired::Queued(Ticket::without_queue(claim).with_holder(Some(holder))))
            }
            Taken::Delayed if claim.queue => {
                self.waiting.delayed(&claim.name, claim.id, self.lock_delay.of(ttl));
                Ok(Acquired::Queued(Ticket::without_queue(claim).with_holder(Some(nobody()))))
            }
            Taken::Busy(holder, _) => Ok(Acquired::Busy(holder)),
            Taken::Delayed | Taken::Granted(..) => Ok(Acquired::Busy(nobody())),
        }
    }

    /// Tries to lock the key. Each request is conditional on the state last seen, so a late or duplicate
    /// request has no effect.
    async fn take(
        &self,
        key: &str,
        claim: &Claim,
        turn: &mut Turn<'_>,
        (began, within): (Instant, Duration),
    ) -> Result<Taken> {
        let (mut unlocked, mut is_replaced): (Option<u64>, bool) = (None, false);
        for _ in 0..TRIES {
            if turn.session.is_strange {
                // Its creator may destroy it at any time, so it may keep a lock but must not take one.
                let entry = self.api.entry(key, within).await?;
                if let Some(taken) = self.seen(entry.as_ref(), claim, turn, (began, within)).await? {
                    return Ok(taken);
                }
                unlocked = entry.map(|entry| entry.modify_index);
                turn.replace(self.seat(claim, whole_millis(claim.ttl), within).await?);
            }
            let session = turn.session.clone();
            let value = value_of(claim.id, (session.ttl, session.is_shared), None, &claim.record);
            let as_seen = match unlocked {
                None => Op::new("check-not-exists", key),
                Some(index) => Op::new("check-index", key).at(index),
            };
            let bar = self.keyspace.bar(claim.id, &session.id);
            let mut ops = vec![as_seen, Op::new("lock", key).of(&session.id).with(&value, LOCK_FLAGS)];
            if session.is_shared {
                ops.push(Op::new("check-not-exists", &bar));
            }
            turn.sent();
            let answer = self.api.txn(&ops, (Effect::Writes, within)).await;
            if is_answer(&answer) {
                turn.answered();
            }
            let errors = match answer? {
                Txn::Conflict(errors) => errors,
                Txn::Done(entries) => {
                    let grip = entries.last().map(Entry::grip).ok_or_else(unexpected)?;
                    return Ok(Taken::Granted(FencingToken::new(grip.index), grip, session.left(began)));
                }
            };
            if errors.iter().any(|error| error.op_index == BARRED_AT) {
                let what = "this claim was withdrawn before its request arrived";
                return Err(Error::new(ErrorKind::Rejected, what));
            }
            if says(&errors, "lock delay") {
                return Ok(Taken::Delayed);
            }
            let entry = self.api.entry(key, within).await?;
            if let Some(taken) = self.seen(entry.as_ref(), claim, turn, (began, within)).await? {
                return Ok(taken);
            }
            unlocked = entry.map(|entry| entry.modify_index);
            if says(&errors, "invalid session") {
                if std::mem::replace(&mut is_replaced, true) {
                    let what = "Consul ends sessions as soon as they are made";
                    return Err(Error::new(ErrorKind::Unavailable, what));
                }
                turn.replace(if session.is_shared {
                    self.pool.forget(&session);
                    self.shared_session(session.ttl, within).await?
                } else {
                    Seat::new(self.maker.make(&self.api, (session.ttl, false), within).await?)
                });
            }
        }
        // On every attempt the lock was held, but released before its holder could be read.
        Ok(Taken::Busy(Holder::default(), 0))
    }

    /// Interprets a key that could not be locked. Returns `None` if the lock is free.
    async fn seen(
        &self,
        entry: Option<&Entry>,
        claim: &Claim,
        turn: &mut Turn<'_>,
        (began, within): (Instant, Duration),
    ) -> Result<Option<Taken>> {
        let Some(entry) = entry else { return Ok(None) };
        if entry.flags != LOCK_FLAGS {
            return Err(another_kind(entry));
        }
        let Some(session) = entry.session() else { return Ok(None) };
        match Occupant::of(Some(entry)) {
            Occupant::Claim { value, token } if value.id == claim.id => {
                if session != turn.session.id {
                    turn.is_held_by(Session::strange(session, value.ttl, value.is_shared));
                }
                let session = turn.session.clone();
                if session.is_strange && session.is_shared {
                    // Its creator will expire the claim at an unknown time. The next renewal moves the lock.
                    return Ok(Some(Taken::Granted(token, entry.grip(), Duration::ZERO)));
                }
                if session.left(began) < session.ttl / 2 {
                    let sent = clock::now();
                    if !self.api.renew_session(&session.id, within).await? {
                        return Ok(None);
                    }
                    session.renewed(sent);
                }
                Ok(Some(Taken::Granted(token, entry.grip(), session.left(began))))
            }
            occupant => {
                let left = match &occupant {
                    Occupant::Claim { value, .. } => self.claims.left(&claim.name, value.id),
                    _ => None,
                };
                let holder = occupant.into_holder(left).unwrap_or_default();
                Ok(Some(Taken::Busy(holder, entry.modify_index)))
            }
        }
    }
}

/// The placeholder reported as the holder during a lock-delay.
fn nobody() -> Holder {
    let foreign = "nobody: Consul's lock-delay, after a holder that was lost";
    Holder { foreign: Some(foreign.into()), ..Holder::default() }
}

fn another_kind(entry: &Entry) -> Error {
    let what = match entry.flags {
        SEMAPHORE_FLAGS => format!("the key {} is that of a Consul semaphore, not of a lock", entry.key),
        flags => format!("the key {} is not a lock's: its flags are {flags:#x}", entry.key),
    };
    Error::new(ErrorKind::Rejected, what).advise("use another name or prefix, or remove the key")
}
