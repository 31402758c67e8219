//! Acquiring a lock. A claim takes a lease, creates its key, and then holds the lock, waits or leaves again.

use std::sync::Arc;
use std::time::Duration;

use super::create::{Arrival, Setback};
use super::locate::{Glimpse, Precision};
use crate::clock::host::{self, Branch};
use crate::clock::{self, Instant};
use crate::store::{HAND_OFF_TTL, check_mode, check_record, check_ttl};
use crate::stores::common::shared_lease::Seat;
use crate::stores::etcd::EtcdStore;
use crate::stores::etcd::client::error::CallError;
use crate::stores::etcd::format::keys::{Position, holder, token};
use crate::stores::etcd::queue::proof::Proof;
use crate::stores::etcd::state::claims::{Basis, Entry};
use crate::stores::etcd::state::leases::{Etcd, Lease};
use crate::types::{Acquired, Claim, Error, ErrorKind, Grant, Result, Ticket};

/// An attempt is repeated if its lease expired, its proof failed, or the keys of nested names interfered.
const MAX_ATTEMPTS: usize = 8;

/// A grant on a shared lease is rounded down to a multiple of the lease's TTL divided by this number.
const GRANT_STEPS: u32 = 20;

/// A waiter reads the queue only if it has time for this many round trips. The waiter may have spent half of
/// that time behind other calls of its process, the reads take up to six round trips, and it must still
/// withdraw.
const ROUND_TRIPS_TO_READ: u32 = 16;

/// One call of `acquire`.
struct Submission<'a> {
    store: &'a EtcdStore,
    claim: &'a Claim,
    entry: Arc<Entry>,
    /// The TTL of the claim's first lease.
    ttl: Duration,
    started: Instant,
    deadline: Instant,
}

impl EtcdStore {
    /// Validates a claim without any I/O.
    pub(crate) fn validate(&self, claim: &Claim) -> Result<()> {
        check_ttl(&self.guarantees, claim.ttl)?;
        check_record(claim)?;
        check_mode(claim.mode)?;
        if claim.tokens > 1 {
            let message = "etcd's fencing tokens are revisions, so a grant cannot reserve several";
            return Err(Error::new(ErrorKind::Unsupported, message));
        }
        Ok(())
    }

    pub(crate) async fn acquire_claim(&self, claim: &Claim) -> Result<Acquired> {
        self.validate(claim)?;
        let started = clock::now();
        let ttl = if claim.queue { claim.ttl.min(HAND_OFF_TTL) } else { claim.ttl };
        let (entry, deadline) = (self.claims.get_or_insert(claim), self.client.deadline(Some(ttl)));
        entry.extend(started.plus(ttl)).ok_or_else(Error::spent_claim)?;
        let submission = Submission { store: self, claim, entry, ttl, started, deadline };
        let reply = submission.run().await;
        let has_key = match &reply {
            Ok(reply) => !matches!(reply, Acquired::Busy(_)),
            // A resubmitted claim still has its key, which nothing would delete if it were forgotten.
            Err(_) => submission.entry.created().is_some(),
        };
        if !has_key && !reply.as_ref().is_err_and(|error| error.kind() == ErrorKind::Unknown) {
            self.forget_unless_doubtful(&submission.entry);
        }
        reply
    }
}

/// These methods create the claim's key.
impl Submission<'_> {
    /// Submits the claim on a live lease, until it has a definite answer.
    async fn run(&self) -> Result<Acquired> {
        for _ in 0..MAX_ATTEMPTS {
            let basis = self.live_lease().await?;
            self.check_live()?;
            match self.attempt(&basis).await {
                Ok(reply) => return Ok(reply),
                Err(setback) => self.recover(setback, &basis.lease).await?,
            }
        }
        let message = "the keys of nested names change too quickly to read the lock";
        Err(Error::unavailable(message).advise("do not nest the names of busy locks").about_one_lock())
    }

    /// Returns the claim's lease. Takes a new lease first if the claim has none, or if its lease has expired.
    async fn live_lease(&self) -> Result<Basis> {
        let Self { store, entry, .. } = self;
        let may_have_key = match entry.basis() {
            Some(basis) if !basis.term.rest(clock::now()).is_zero() => return Ok(basis),
            Some(_) => store.ledger.is_doubtful(entry.id) || entry.created().is_some(),
            None => false,
        };
        if may_have_key {
            // The server may still have the lease and the key, and the claim would wait behind itself.
            self.withdraw().await?;
        }
        let seat = self.take_seat().await?;
        let lease = seat.lease().clone();
        if may_have_key {
            // Reuse the key, so that a request still in flight cannot create a second one.
            host::reached(Branch::EtcdReusedKey);
            entry.reuse_key(seat);
        } else {
            entry.use_new_key(seat);
        }
        Ok(Basis { term: lease.term(), lease })
    }

    async fn take_seat(&self) -> Result<Seat<Etcd>> {
        self.store.leases.take(self.entry.reservation(), self.ttl, self.claim.renewed, self.deadline).await
    }

    /// Fails if the claim is being released, or has been. Call this method once the entry has the key that is
    /// about to be created, so that a release that begins later finds that key.
    fn check_live(&self) -> Result<()> {
        let is_live = self.store.ledger.check_live(self.entry.id);
        if self.store.claims.contains(&self.entry) {
            return is_live;
        }
        // Forget the entry again, because it may have taken a lease since it was first forgotten.
        self.store.forget(&self.entry);
        is_live.and_then(|()| Err(Error::spent_claim()))
    }

    async fn send(&self, lease: &Lease) -> Result<Arrival, Setback> {
        let Self { store, claim, entry, .. } = self;
        if !entry.mode.is_exclusive() {
            store.join(entry, claim, store.client.deadline(Some(self.ttl))).await
        } else if claim.queue {
            store.enqueue(entry, store.client.deadline(Some(lease.ttl()))).await
        } else {
            store.acquire_if_free(entry, self.deadline).await
        }
    }

    /// Prepares another attempt, or fails.
    async fn recover(&self, setback: Setback, lease: &Lease) -> Result<()> {
        match setback {
            Setback::Obscured => {}
            Setback::KeyInUse => self.use_other_key().await?,
            Setback::Stale => self.withdraw().await?,
            Setback::Withdrawn => {
                self.store.forget_unless_doubtful(&self.entry);
                return Err(Error::withdrawn_claim());
            }
            Setback::Failed(CallError::NoLease) => self.store.lease_expired(lease),
            // The write that exceeds the quota is reported as failed but still applied. A key that the claim
            // already had must stay, because its caller may hold the lock.
            Setback::Failed(CallError::Full(error)) if self.entry.created().is_none() => {
                return self.withdraw().await.and(Err(error));
            }
            Setback::Failed(error) => return Err(error.into()),
        }
        Ok(())
    }

    /// Gives up a key that belongs to another claim.
    async fn use_other_key(&self) -> Result<()> {
        host::reached(Branch::EtcdKeyInUse);
        if self.store.ledger.is_doubtful(self.entry.id) {
            // A request still in flight could take the old key later, as a second one.
            return Err(Error::spent_claim());
        }
        if self.entry.mode.is_exclusive() {
            self.entry.use_other_lease(self.take_seat().await?);
        } else {
            self.entry.use_other_slot();
        }
        Ok(())
    }

    async fn withdraw(&self) -> Result<()> {
        self.store.retract(&self.entry, self.deadline).await?;
        self.entry.lose_place();
        Ok(())
    }
}

/// These methods build the reply to the caller.
impl Submission<'_> {
    async fn attempt(&self, basis: &Basis) -> Result<Acquired, Setback> {
        let arrival = self.send(&basis.lease).await?;
        let granted = self.entry.progress().place.granted();
        match arrival {
            Arrival::Busy(first) => Ok(Acquired::Busy(holder(&first))),
            Arrival::Holds(proof) => Ok(self.grant(basis, &proof)?),
            // Prove a holder again, because a restored backup may show its key still waiting. Unlike other
            // claims, a holder is not withdrawn if the read fails.
            Arrival::Queued(own, _) if granted == Some(own.created) => {
                self.grant_if_proved(basis, self.store.prove(&self.entry, own, basis).await?)
            }
            Arrival::Queued(own, glimpse) => self.reply_from_queue(basis, own, glimpse).await,
        }
    }

    async fn reply_from_queue(
        &self,
        basis: &Basis,
        own: Position,
        glimpse: Glimpse,
    ) -> Result<Acquired, Setback> {
        let Self { store, claim, entry, deadline, .. } = self;
        let ticket = Ticket::new(claim).with_session(basis.lease.id.cast_unsigned());
        let is_member_try = !claim.queue && !entry.mode.is_exclusive();
        let placement = if is_member_try {
            store.hold_or_withdraw(entry, own, glimpse, *deadline).await
        } else {
            store.placement(entry, own, glimpse, self.precision(), *deadline).await
        };
        let placement = match placement {
            Ok(placement) => placement,
            Err(error) => return self.reply_without_place(ticket, error).await,
        };
        let holder = placement.holder.as_ref().map(holder);
        match placement.waiters.map(|waiters| waiters as u64) {
            // The claims ahead seem to be compatible, or to have left in the meantime.
            None => match store.prove(entry, own, basis).await {
                Ok(proof) => self.grant_if_proved(basis, proof),
                Err(error) => self.reply_without_place(ticket, error).await,
            },
            Some(_) if is_member_try => Ok(Acquired::Busy(holder.unwrap_or_default())),
            Some(waiters) if claim.queue_limit.is_some_and(|limit| waiters >= u64::from(limit)) => {
                self.withdraw().await?;
                Err(Error::queue_full(waiters).into())
            }
            Some(_) if !claim.queue => {
                self.withdraw().await?;
                Ok(Acquired::Busy(holder.unwrap_or_default()))
            }
            Some(waiters) => {
                if entry.mode.is_exclusive() {
                    entry.progress().place.wait_behind(own.created, placement.ahead);
                }
                Ok(Acquired::Queued(ticket.with_ahead(waiters).with_holder(holder)))
            }
        }
    }

    /// Replies for a claim that has a key, but could not read the queue.
    async fn reply_without_place(&self, ticket: Ticket, error: Error) -> Result<Acquired, Setback> {
        if error.is_transient() && self.claim.queue {
            return Ok(Acquired::Queued(ticket));
        }
        // The key must not stay behind on a lease that other claims keep alive.
        self.withdraw().await?;
        Err(error.into())
    }

    fn precision(&self) -> Precision {
        let needed = clock::now().since(self.started).saturating_mul(ROUND_TRIPS_TO_READ);
        match self.claim.queue_limit {
            Some(limit) => Precision::ForLimit(limit),
            None if self.claim.queue && self.claim.time_left < needed => Precision::Hurried,
            None => Precision::Usual,
        }
    }

    /// Starts over if the server has contradicted the snapshot by which the claim seemed to hold the lock.
    fn grant_if_proved(&self, basis: &Basis, proof: Option<Proof>) -> Result<Acquired, Setback> {
        if let Some(proof) = proof.filter(|proof| self.entry.owns(basis, proof.key())) {
            return Ok(self.grant(basis, &proof)?);
        }
        self.entry.discard_queue();
        Err(Setback::Stale)
    }

    /// Builds the grant for a claim that holds the lock. Resubmitting a claim does not extend its lease.
    fn grant(&self, basis: &Basis, proof: &Proof) -> Result<Acquired> {
        self.entry.accept(proof, basis).ok_or_else(Error::spent_claim)?;
        let (Basis { lease, term }, created) = (basis, proof.key().create_revision);
        let limit = self.entry.progress().limit(Duration::MAX, self.started);
        let remaining = term.rest(self.started);
        // Round down, so that locks acquired in quick succession get the same TTL and are renewed together.
        let step = u64::try_from((term.ttl / GRANT_STEPS).as_nanos()).unwrap_or(u64::MAX).max(1);
        let excess = u64::try_from(remaining.as_nanos()).unwrap_or_default() % step;
        let ttl =
            if lease.is_shared { remaining.saturating_sub(Duration::from_nanos(excess)) } else { remaining };
        let session = lease.id.cast_unsigned();
        Ok(Acquired::Granted(Grant { token: token(created), ttl: ttl.min(limit), session }))
    }
}
