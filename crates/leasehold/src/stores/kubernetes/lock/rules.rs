//! Applies the engine's rules to a Lease. This module does no I/O, and takes the time as an argument.

use std::time::Duration;

use crate::clock::host::{self, Branch};
use crate::store::{alive_for, refresh_interval};
use crate::stores::common::engine::{Change, Hold, Holders, LockSnapshot, Position, Queue, Waiter};
use crate::stores::kubernetes::format::annotation::{Entry, Id, Reservation};
use crate::stores::kubernetes::format::lease::Lease;
use crate::stores::kubernetes::format::time::{Bounds, MAX_SKEW, RESOLUTION};
use crate::types::{
    Acquired, Claim, ClaimId, Error, Grant, Held, Holder, Released, Renewal, Result, Revoked, Ticket,
};

/// How many tombstones a Lease keeps. Any write makes the writes in flight fail with a conflict, so a
/// tombstone need not last.
const MAX_TOMBSTONES: usize = 8;
/// The longest time for which a waiter reserves a lock, and so for which a dead waiter keeps others out.
const MAX_RESERVATION: Duration = Duration::from_secs(30);

/// The advice for a claim that would exceed [`max_holders`].
pub(crate) const FEWER_HOLDERS: &str =
    "use fewer readers or permits, a TTL of 24 s for up to 32 holders, or Redis, PostgreSQL or etcd";

/// Returns how many holders a Lease may have. The number is limited because each holder rewrites the Lease
/// ten times per TTL, and conflicts with the others.
pub(crate) fn max_holders(ttl: Duration) -> u64 {
    ttl.as_secs().min(24) + 8
}

struct Holds(Vec<Hold>);

impl Holders for Holds {
    fn find(&self, claim: ClaimId) -> Result<Option<Hold>> {
        Ok(self.0.iter().find(|hold| hold.claim == claim).cloned())
    }

    fn any_except(&self, claim: Option<ClaimId>) -> Result<Option<Hold>> {
        Ok(self.0.iter().find(|hold| Some(hold.claim) != claim).cloned())
    }

    fn permits_are_within(&self, limit: u32) -> Result<bool> {
        Ok(self.0.iter().map(|hold| u64::from(hold.mode.permits())).sum::<u64>() <= limit.into())
    }
}

/// A queue that is always empty, because its waiters' writes would compete with renewals.
struct Tombstones(Vec<Id>);

impl Queue for Tombstones {
    type Entry = ();

    fn waiters(&self) -> impl Iterator<Item = Result<Waiter<()>>> {
        std::iter::empty()
    }

    fn position(&self, _: ClaimId) -> Result<Position> {
        Ok(Position { ahead: 0, is_queued: false })
    }

    fn has_tombstone(&self, claim: ClaimId) -> Result<bool> {
        Ok(self.0.contains(&Id(claim)))
    }
}

/// A Lease while one request changes it.
#[derive(Debug)]
pub(crate) struct Edit {
    pub(crate) lease: Lease,
    pub(crate) now: Bounds,
    /// Whether the Lease needs a write. The reply is valid only after that write, unless `only_reserves`.
    pub(crate) is_changed: bool,
    /// Whether the reply makes a claim wait, and any change concerns only its reservation.
    pub(crate) only_reserves: bool,
    /// The claims that get more time.
    pub(crate) extended: Vec<ClaimId>,
}

impl Edit {
    pub(crate) fn new(lease: Lease, now: Bounds) -> Self {
        Self { lease, now, is_changed: false, only_reserves: false, extended: Vec::new() }
    }

    pub(crate) fn acquire(&mut self, claim: &Claim) -> Result<Acquired> {
        // If this claim's hold was ousted, the caller may still rely on it, so only a release may remove it.
        if self.lease.state.holds.iter().any(|hold| hold.is_ousted && hold.claim.0 == claim.id) {
            return Err(Error::spent_claim());
        }
        self.is_changed |= self.lease.needs_publishing();
        let is_holder = self.lease.find(claim.id).is_some();
        let is_reserved = self.lease.state.reservation.is_some_and(|it| it.claim.0 != claim.id);
        let holder = if let Some(holder) = self.lease.foreign_holder(self.now) {
            self.record_sighting();
            holder
        } else if is_reserved && !is_holder {
            self.lease.holds(self.now).first().map_or_default(Hold::view)
        } else {
            let unqueued = claim.clone().with_queue(false);
            match self.snapshot().acquire(&unqueued)? {
                (Acquired::Granted(grant), changes) => {
                    if !is_holder {
                        self.check_grant(claim)?;
                    }
                    self.apply(changes);
                    return Ok(Acquired::Granted(self.finish_grant(claim, grant)));
                }
                (Acquired::Busy(holder), _) => holder,
                (Acquired::Queued(_), _) => Holder::default(),
            }
        };
        if !claim.queue {
            return Ok(Acquired::Busy(holder));
        }
        self.only_reserves = !self.is_changed;
        self.reserve(claim);
        let ticket = Ticket::without_queue(claim).with_holder(Some(holder));
        Ok(Acquired::Queued(ticket.with_session(self.lease.obstacles())))
    }

    pub(crate) fn renew(&mut self, held: &Held) -> Result<Renewal> {
        if self.lease.find(held.id).is_none() {
            return Ok(Renewal::Lost);
        }
        let (reply, changes) = self.snapshot().renew(held)?;
        self.apply(changes);
        self.is_changed |= self.lease.needs_publishing();
        Ok(reply)
    }

    pub(crate) fn release(&mut self, held: &Held) -> Result<Released> {
        self.remove_ousted(held.id);
        let (reply, changes) = self.snapshot().release(held)?;
        self.apply(changes);
        // A late renewal could revive an expired hold that is left in place.
        self.is_changed |= self.lease.lapsed.contains(&Id(held.id));
        self.cancel_reservation(held.id);
        Ok(if self.lease.foreign.is_some() { Released::HeldByOther } else { reply })
    }

    pub(crate) fn revoke(&mut self, held: &Held, by: &Claim) -> Result<Revoked> {
        if self.lease.foreign.is_some() {
            return Ok(Revoked::HeldByOther);
        }
        let (reply, changes) = self.snapshot().revoke(held, by)?;
        self.apply(changes);
        Ok(reply)
    }

    fn remove_ousted(&mut self, claim: ClaimId) {
        let holds = &mut self.lease.state.holds;
        self.is_changed |= holds.extract_if(.., |hold| hold.is_ousted && hold.claim.0 == claim).count() > 0;
    }

    fn snapshot(&self) -> LockSnapshot<Holds, Tombstones> {
        let (lease, now) = (&self.lease, self.now);
        LockSnapshot {
            // The first token must exceed those of a Lease that has just been deleted.
            wall: if lease.state.last_token > 0 { now.earliest } else { now.latest },
            max_ttl: Duration::MAX,
            last_token: lease.state.last_token,
            holders: Holds(lease.holds(now)),
            queue: Tombstones(lease.state.tombstones.clone()),
        }
    }

    fn check_grant(&self, claim: &Claim) -> Result<()> {
        let count = self.lease.state.holds.len();
        if count as u64 >= max_holders(claim.ttl) {
            let what = format!("the lock has {count} holders, and a Lease can have no more with this TTL");
            return Err(Error::rejected(what).with_passing_cause().advise(FEWER_HOLDERS));
        }
        // A server that is ahead would end the lease early.
        let behind = self.lease.state.written.saturating_sub(self.now.latest);
        if behind > MAX_SKEW {
            let what =
                format!("the API server's clock is {behind:.1?} behind the one that last served this lock");
            return Err(Error::unavailable(what)
                .advise("synchronise the clocks of the API servers; if they were set back, wait that long"));
        }
        Ok(())
    }

    fn finish_grant(&mut self, claim: &Claim, grant: Grant) -> Grant {
        self.cancel_reservation(claim.id);
        self.lease.state.on_node |= claim.on_node;
        // Extend the lease of a resent claim if it may be over, or the lock would be neither usable nor free.
        if grant.ttl < RESOLUTION {
            self.extend(claim.id, claim.ttl);
            return Grant { ttl: claim.ttl, ..grant };
        }
        grant
    }

    /// Stores when another program's overdue hold was seen, so that a later process can take over.
    fn record_sighting(&mut self) {
        let foreign = self.lease.foreign.as_ref();
        self.is_changed |= foreign.is_some_and(|it| !it.is_recorded && it.claimed_end < self.now.earliest);
    }

    /// Keeps later claims out, if they could share the lock with its holders and so overtake this one for ever.
    fn reserve(&mut self, claim: &Claim) {
        let can_be_overtaken = self.lease.state.holds.iter().any(|holder| {
            // If the claim and a holder each take one permit, that holder's release makes room for the claim.
            let is_alike = claim.mode.permits() == 1 && holder.mode.permits() == 1;
            !holder.mode.is_exclusive() && !is_alike
        });
        if !can_be_overtaken {
            return self.cancel_reservation(claim.id);
        }
        let Bounds { earliest, latest } = self.now;
        if self.lease.state.reservation.is_none_or(|it| it.claim.0 == claim.id && latest >= it.due) {
            host::reached(Branch::KubernetesReservation);
            let pause = self.pause_for_renewals(claim);
            let due = earliest + pause + refresh_interval(claim.ttl);
            let until = latest + pause + alive_for(claim.ttl);
            self.lease.state.reservation = Some(Reservation { claim: Id(claim.id), due, until });
            self.is_changed = true;
        }
    }

    /// Returns by how much a waiter extends its reservation, and postpones the next refresh.
    ///
    /// Each refresh makes a renewal in flight fail with a conflict, so regular refreshes could cost a slow holder
    /// its lock. Once a holder has gone a quarter of its TTL without a renewal, the waiter therefore reserves the
    /// lock for its whole TTL.
    fn pause_for_renewals(&self, claim: &Claim) -> Duration {
        let is_overdue = |hold: &Entry| hold.until.saturating_sub(self.now.earliest) < hold.ttl / 4 * 3;
        if !self.lease.state.holds.iter().any(is_overdue) {
            return Duration::ZERO;
        }
        let longest = claim.ttl.min(MAX_RESERVATION).saturating_sub(alive_for(claim.ttl));
        // A process that gives up may exit before it has cancelled its reservation.
        longest.min(claim.time_left)
    }

    fn cancel_reservation(&mut self, claim: ClaimId) {
        self.is_changed |= self.lease.state.reservation.take_if(|it| it.claim.0 == claim).is_some();
    }

    fn extend(&mut self, claim: ClaimId, ttl: Duration) {
        let until = self.now.latest + ttl;
        for hold in self.lease.state.holds.iter_mut().filter(|hold| hold.claim.0 == claim) {
            (hold.ttl, hold.until) = (ttl, hold.until.max(until));
        }
        self.extended.push(claim);
        self.is_changed = true;
    }

    fn apply(&mut self, changes: Vec<Change<'_, ()>>) {
        for change in changes {
            let state = &mut self.lease.state;
            match change {
                Change::Grant {
                    hold: Hold { claim, mode, token, remaining, record, .. },
                    last_token,
                    ..
                } => {
                    let (since, record) = (self.now.earliest, record.to_string());
                    let (ttl, until, is_ousted) = (remaining, since, false);
                    state.holds.push(Entry {
                        claim: Id(claim),
                        mode,
                        token,
                        since,
                        ttl,
                        until,
                        record,
                        is_ousted,
                    });
                    state.last_token = last_token;
                    self.extend(claim, remaining);
                }
                Change::RaiseToken { claim, token, last_token } => {
                    state.holds.iter_mut().filter(|it| it.claim.0 == claim).for_each(|it| it.token = token);
                    state.last_token = last_token;
                }
                Change::Renew { claim, extend_to: Some(ttl), .. } => self.extend(claim, ttl),
                Change::Remove(claim) => state.holds.retain(|hold| hold.claim.0 != claim),
                Change::Tombstone(claim) if !state.tombstones.contains(&Id(claim)) => {
                    state.tombstones.insert(0, Id(claim));
                    state.tombstones.truncate(MAX_TOMBSTONES);
                }
                Change::Renew { .. }
                | Change::Tombstone(_)
                | Change::Clear
                | Change::HandOff { .. }
                | Change::Enqueue(_)
                | Change::Dequeue(_) => continue,
            }
            self.is_changed = true;
        }
    }
}
