//! The holders of one lock, indexed by claim and by expiry.

use std::collections::BTreeSet;

use crate::clock::collections::HashMap;
use crate::clock::{Instant, Now};
use crate::stores::common::engine::{Hold, Holders};
use crate::types::{ClaimId, Result};

#[derive(Debug)]
pub(super) struct Lease {
    /// As of the grant.
    pub(super) hold: Hold,
    pub(super) expires: Instant,
    /// The last submission of the claim before the grant.
    pub(super) sent: Now,
}

impl Lease {
    pub(super) fn hold_at(&self, now: Instant) -> Hold {
        Hold { remaining: self.expires.since(now), ..self.hold.clone() }
    }
}

#[derive(Debug, Default)]
pub(super) struct Leases {
    /// Boxed, because the smallest table has room for several values and most locks have one holder.
    by_claim: HashMap<ClaimId, Box<Lease>>,
    by_expiry: BTreeSet<(Instant, ClaimId)>,
    permits: u32,
}

impl Leases {
    pub(super) fn get(&self, claim: ClaimId) -> Option<&Lease> {
        self.by_claim.get(&claim).map(Box::as_ref)
    }

    /// In order of expiry, including expired leases.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Lease> {
        self.by_expiry.iter().filter_map(|(_, claim)| self.get(*claim))
    }

    pub(super) fn live(&self, now: Instant) -> impl Iterator<Item = &Lease> {
        self.iter().filter(move |lease| lease.expires > now)
    }

    pub(super) fn insert(&mut self, lease: Lease) {
        self.remove(lease.hold.claim);
        self.permits += lease.hold.mode.permits();
        self.by_expiry.insert((lease.expires, lease.hold.claim));
        self.by_claim.insert(lease.hold.claim, Box::new(lease));
    }

    pub(super) fn remove(&mut self, claim: ClaimId) -> Option<Lease> {
        let lease = self.by_claim.remove(&claim)?;
        self.by_expiry.remove(&(lease.expires, claim));
        self.permits -= lease.hold.mode.permits();
        Some(*lease)
    }

    pub(super) fn update(&mut self, claim: ClaimId, change: impl FnOnce(&mut Lease)) {
        if let Some(mut lease) = self.remove(claim) {
            change(&mut lease);
            self.insert(lease);
        }
    }

    /// Returns whether any lease was removed.
    pub(super) fn remove_expired(&mut self, now: Instant) -> bool {
        let before = self.by_claim.len();
        while let Some(&(_, claim)) = self.by_expiry.first().filter(|(expires, _)| *expires <= now) {
            self.remove(claim);
        }
        self.by_claim.len() < before
    }
}

/// The leases as the engine reads them. The expired ones must have been removed.
pub(super) struct HoldersView<'a> {
    pub(super) leases: &'a Leases,
    pub(super) now: Instant,
}

impl Holders for HoldersView<'_> {
    fn find(&self, claim: ClaimId) -> Result<Option<Hold>> {
        Ok(self.leases.get(claim).map(|lease| lease.hold_at(self.now)))
    }

    fn any_except(&self, claim: Option<ClaimId>) -> Result<Option<Hold>> {
        let lease = self.leases.iter().find(|lease| Some(lease.hold.claim) != claim);
        Ok(lease.map(|lease| lease.hold_at(self.now)))
    }

    fn permits_are_within(&self, limit: u32) -> Result<bool> {
        Ok(self.leases.permits <= limit)
    }
}
