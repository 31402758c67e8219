//! Acquiring a lock: one transaction locks the key, and a read identifies the holder if that fails.

use std::sync::Arc;
use std::time::Duration;

use super::reading::Reading;
use super::turn::Turn;
use super::waiting::Obstacle;
use crate::clock::{self, Instant};
use crate::store::{check_mode, check_record, check_ttl};
use crate::stores::common::shared_lease::Seat;
use crate::stores::consul::client::error::{lacks_permission, missing_entry, not_a_lock};
use crate::stores::consul::format::keys::{
    LOCK_FLAGS, Occupant, SEMAPHORE_FLAGS, earlier_waiter, encode_value, has_queue, holder_value, is_member,
    lock_delay_holder, version_of,
};
use crate::stores::consul::format::messages::{Entry, Op, Txn, TxnError, mentions};
use crate::stores::consul::group::change::MAX_PERMITS_PER_CLAIM;
use crate::stores::consul::state::claims::{Attempt, Granted};
use crate::stores::consul::state::extra_sessions::renew_extra;
use crate::stores::consul::state::leases::{Session, whole_millis};
use crate::stores::consul::{ConsulStore, MAX_ATTEMPTS};
use crate::types::{Acquired, Claim, Error, ErrorKind, FencingToken, Grant, Held, Holder, Result, Ticket};

/// What a claim finds at the lock.
pub(crate) enum Arrival {
    /// The claim holds the lock for the given duration.
    Granted(Granted, Duration),
    /// The lock is held. The fields are the holder and the modify index of its key.
    Busy(Holder, u64),
    /// The lock is free, but its lock-delay has not elapsed.
    Delayed,
    /// The lock is free, but others are ahead in its line.
    Behind,
    /// The lock has a group or a queue.
    Group,
}

impl ConsulStore {
    /// Validates a claim without any I/O, and returns its session TTL.
    pub(crate) fn validate(&self, claim: &Claim) -> Result<Duration> {
        check_ttl(&self.guarantees, claim.ttl)?;
        check_record(claim)?;
        check_mode(claim.mode)?;
        if claim.mode.permits() as usize > MAX_PERMITS_PER_CLAIM {
            let message = format!("on Consul a claim takes at most {MAX_PERMITS_PER_CLAIM} permits at once");
            return Err(
                Error::new(ErrorKind::Unsupported, message).advise("let a permit stand for a larger unit")
            );
        }
        if claim.tokens > 1 {
            let message = "Consul issues one fencing token per grant and cannot reserve a block of them";
            return Err(Error::new(ErrorKind::Unsupported, message)
                .advise("use the default fairness: this store does not support hand-offs within a process"));
        }
        Ok(whole_millis(claim.ttl))
    }

    pub(crate) async fn acquire_claim(&self, claim: &Claim) -> Result<Acquired> {
        let ttl = self.validate(claim)?;
        if let Some(orphans) = &self.orphans {
            orphans.before_claim(claim).await;
        }
        if is_member(claim.mode)
            || self.groups.find(&claim.name).is_some_and(|it| it.touch(claim.id).is_some())
        {
            return self.join(claim).await;
        }
        let (key, patient_until) = (self.keyspace.key(&claim.name), self.patient_until(claim));
        if let Some(until) = patient_until
            && let Some(queued) = self.return_to_line(claim, &key, until).await
        {
            return Ok(queued);
        }
        let mut turn = self.begin_turn(claim, &key, patient_until);
        if turn.has_queue {
            return self.join(claim).await;
        }
        self.streaks.pause(claim).await;
        let started = clock::now();
        let timeout = self.client.timeout_for(ttl);
        let mut attempt = self.begin_attempt(claim, timeout).await?;
        let locking = self.lock_in_turn(&key, claim, &mut attempt, &mut turn, started, timeout);
        let arrival = self.arrivals.enter(&claim.name).in_turn(timeout, locking).await;
        if let Ok(Arrival::Granted(granted, lease)) = arrival {
            let grant = attempt.granted(granted, lease, started);
            self.streaks.granted(&claim.name, claim.id, started);
            self.waiting.granted(&claim.name, claim.id, grant.token.get());
            return Ok(Acquired::Granted(grant));
        }
        self.end_attempt(attempt, arrival.as_ref().err());
        let (holder, obstacle) = match arrival? {
            Arrival::Group => return self.join(claim).await,
            Arrival::Busy(holder, index) => (holder, Obstacle::Holder(index)),
            Arrival::Behind => (earlier_waiter(), Obstacle::Line),
            Arrival::Delayed | Arrival::Granted(..) => {
                (lock_delay_holder(), Obstacle::Delay(self.sessions.lock_delay.for_ttl(ttl)))
            }
        };
        if !claim.queue {
            return Ok(Acquired::Busy(holder));
        }
        self.wait_behind(claim, &turn, obstacle);
        Ok(Acquired::Queued(Ticket::without_queue(claim).with_holder(Some(holder))))
    }

    /// Sends the [last claim](Self::last_claim) of a waiter that withdraws, if it has one.
    pub(crate) async fn claim_while_leaving(&self, held: &Held) -> Result<Option<Grant>> {
        if held.suspect || !self.claims.ledger.state(held.id).can_withdraw() {
            return Ok(None);
        }
        let Some(claim) = self.last_claim(held) else { return Ok(None) };
        let call = self.claims.ledger.acquire(&claim).await?;
        // A release that has ended since the check above would not cover this attempt.
        if !self.waiting.contains(&held.name, held.id) {
            return call.answered(Err(Error::withdrawn_claim())).map(|_| None);
        }
        Ok(match call.answered(self.acquire_claim(&claim).await)? {
            Acquired::Granted(grant) => Some(grant),
            Acquired::Queued(_) | Acquired::Busy(_) => None,
        })
    }

    pub(crate) async fn begin_attempt(&self, claim: &Claim, timeout: Duration) -> Result<Attempt<'_>> {
        if let Some(attempt) = self.claims.resume(claim)? {
            return Ok(attempt);
        }
        let seat = self.sessions.for_claim(claim, timeout).await?;
        let offered = seat.lease().clone();
        let attempt = self.claims.begin(claim, seat);
        // Recycle the offered session if the claim was rejected, or got another session in the meantime.
        if attempt.as_ref().ok().is_none_or(|attempt| !Arc::ptr_eq(&attempt.session, &offered)) {
            self.sessions.recycle(offered);
        }
        attempt
    }

    /// Ends an attempt that was not granted.
    pub(crate) fn end_attempt(&self, attempt: Attempt<'_>, error: Option<&Error>) {
        // A foreign session that holds nothing for this claim is left to its creator.
        if let Some(session) = attempt.not_granted(error).filter(|session| !session.is_foreign) {
            self.sessions.recycle(session);
        }
    }

    /// Replaces a session that Consul has invalidated.
    pub(crate) async fn replace_session(&self, attempt: &mut Attempt<'_>, timeout: Duration) -> Result<()> {
        let session = attempt.session.clone();
        attempt.replace(if session.is_shared {
            self.sessions.forget(&session);
            self.sessions.shared(session.ttl(), timeout).await?
        } else {
            Seat::new(self.sessions.create(&self.client, session.ttl(), session.purpose(), timeout).await?)
        });
        Ok(())
    }

    /// Calls [`lock_key`](Self::lock_key), and repeats that without the line if the ACL token is denied.
    async fn lock_in_turn(
        &self,
        key: &str,
        claim: &Claim,
        attempt: &mut Attempt<'_>,
        turn: &mut Turn,
        started: Instant,
        timeout: Duration,
    ) -> Result<Arrival> {
        let mut refusal = None;
        loop {
            match self.lock_key(key, claim, attempt, turn, started, timeout).await {
                Err(error) if turn.has_ops() && lacks_permission(&error) => {
                    *turn = Turn::IGNORED;
                    refusal = Some(error);
                }
                arrival => {
                    // Otherwise the token may lack access to this lock only.
                    if let Some(refusal) = refusal.filter(|_| arrival.is_ok()) {
                        self.waiting.places.refused(&refusal);
                    }
                    return arrival;
                }
            }
        }
    }

    /// Tries to lock the key. Each request is conditional on the state last seen, so a late or duplicate
    /// request has no effect.
    async fn lock_key(
        &self,
        key: &str,
        claim: &Claim,
        attempt: &mut Attempt<'_>,
        turn: &mut Turn,
        started: Instant,
        timeout: Duration,
    ) -> Result<Arrival> {
        let (mut unlocked, mut is_replaced): (Option<u64>, bool) = (None, false);
        for _ in 0..MAX_ATTEMPTS {
            if attempt.session.is_foreign {
                // The creator of a foreign session may destroy it at any time, so the session may keep a lock
                // but must not take one.
                let entry = self.client.entry(key, timeout).await?;
                if let Some(arrival) =
                    self.judge_occupant(entry.as_ref(), claim, attempt, started, timeout).await?
                {
                    return Ok(arrival);
                }
                unlocked = entry.map(|entry| entry.modify_index);
                attempt.replace(self.sessions.for_claim(claim, timeout).await?);
            }
            let session = attempt.session.clone();
            session.renew_if_old(&self.client, started, timeout).await?;
            let value = encode_value(claim.id, session.ttl(), session.is_shared, None, &claim.record);
            let value = holder_value(claim.mode, &[], value);
            let mut ops = turn.ops();
            ops.extend(match unlocked {
                None => vec![Op::new("check-not-exists", key)],
                // Each grant needs a new create index, or the lost holder could take the key for its own.
                Some(index) => vec![Op::new("check-index", key).at(index), Op::new("delete", key)],
            });
            let tombstone = self.keyspace.tombstone(claim.id, &session.id);
            let lock = Op::new("lock", key).session(&session.id).with(&value, LOCK_FLAGS);
            ops.extend([lock, Op::new("check-not-exists", &tombstone)]);
            let errors = match attempt.write_unless_withdrawn(&self.client, &ops, timeout).await? {
                Txn::Conflict(errors) => errors,
                Txn::Done(entries) => {
                    let version = entries.last().map(Entry::version).ok_or_else(missing_entry)?;
                    let granted = Granted { token: FencingToken::new(version.index), version };
                    self.end_turn(claim, key, turn, &entries, version.index).await;
                    return Ok(Arrival::Granted(granted, session.remaining(started)));
                }
            };
            if errors.iter().any(|error| error.op_index == ops.len() - 1) {
                return Err(Error::withdrawn_claim());
            }
            if mentions(&errors, "lock delay") {
                return Ok(Arrival::Delayed);
            }
            let (entry, is_behind) = self.read_obstacle(key, turn, &errors, timeout).await?;
            match self.judge_occupant(entry.as_ref(), claim, attempt, started, timeout).await? {
                None | Some(Arrival::Busy(..)) if turn.has_queue => return Ok(Arrival::Group),
                None if is_behind => return Ok(Arrival::Behind),
                None => {}
                Some(arrival) => return Ok(arrival),
            }
            unlocked = entry.map(|entry| entry.modify_index);
            self.streaks.pause(claim).await;
            if mentions(&errors, "invalid session") {
                if std::mem::replace(&mut is_replaced, true) {
                    return Err(Error::unavailable(
                        "Consul invalidates sessions as soon as they are created",
                    ));
                }
                self.replace_session(attempt, timeout).await?;
            }
        }
        // On every attempt the lock was held, but released before its holder could be read.
        Ok(Arrival::Busy(Holder::default(), 0))
    }

    /// Reads the key after a conflict. Also returns whether the claim must leave a free lock to those in line.
    async fn read_obstacle(
        &self,
        key: &str,
        turn: &mut Turn,
        errors: &[TxnError],
        timeout: Duration,
    ) -> Result<(Option<Entry>, bool)> {
        if !turn.has_met_flag(errors) {
            return Ok((self.client.entry(key, timeout).await?, false));
        }
        let reading = Reading::of(key, self.client.tree(key, timeout).await?);
        let is_behind = turn.yields_to(key, &reading);
        Ok((reading.lock, is_behind))
    }

    /// Interprets a key that could not be locked. Returns `None` if the lock is free.
    pub(crate) async fn judge_occupant(
        &self,
        entry: Option<&Entry>,
        claim: &Claim,
        attempt: &mut Attempt<'_>,
        started: Instant,
        timeout: Duration,
    ) -> Result<Option<Arrival>> {
        let Some(entry) = entry else { return Ok(None) };
        if entry.flags == SEMAPHORE_FLAGS {
            return Ok(Some(Arrival::Group));
        }
        if entry.flags != LOCK_FLAGS {
            return Err(not_a_lock(entry));
        }
        let Some(session) = entry.session() else { return Ok(has_queue(entry).then_some(Arrival::Group)) };
        match Occupant::of(Some(entry)) {
            Occupant::Claim { value, token } if value.id == claim.id => {
                if session != attempt.session.id {
                    attempt.switch_to(Session::foreign(session.to_owned(), value.ttl, value.is_shared));
                }
                let (session, granted) =
                    (attempt.session.clone(), Granted { token, version: version_of(entry) });
                if session.is_foreign && session.is_shared {
                    // The session's creator will expire the claim at an unknown time, so the grant promises
                    // no time. The next renewal moves the lock.
                    return Ok(Some(Arrival::Granted(granted, Duration::ZERO)));
                }
                if !session.renew_if_old(&self.client, started, timeout).await? {
                    return Ok(None);
                }
                // A claim that has lost one of its permits has no lease.
                let is_whole = renew_extra(&self.client, &value.extra_sessions, timeout).await?;
                let remaining = if is_whole { session.remaining(started) } else { Duration::ZERO };
                Ok(Some(Arrival::Granted(granted, remaining)))
            }
            _ if claim.queue && has_queue(entry) => Ok(Some(Arrival::Group)),
            occupant => {
                let remaining = match &occupant {
                    Occupant::Claim { value, .. } => self.claims.remaining(&claim.name, value.id),
                    _ => None,
                };
                let holder = occupant.into_holder(remaining).unwrap_or_default();
                Ok(Some(Arrival::Busy(holder, entry.modify_index)))
            }
        }
    }
}
