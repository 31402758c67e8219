//! The conformance suite accepts the example store, and rejects it with any one mistake.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use leasehold::admin::{Finding, Holder, LockView, Page, Query};
use leasehold::once::Schedule;
use leasehold::store::{Acquired, Claim, Guarantees, Held, Name, Renewal, Revoked, Store, conformance};
use leasehold::{Locks, Released, Result};

use self::example::MapStore;

#[path = "../../examples/own_store.rs"]
mod example;

#[test]
fn example_passes_every_check() {
    example::main().unwrap();
}

#[tokio::test]
async fn example_lists_a_failed_job() {
    let locks = Locks::over(Arc::new(MapStore::default())).unwrap();
    let schedule = Schedule::cron("0 3 * * *").unwrap().time_zone("UTC").unwrap();
    let report = locks.mutex("report");
    let outcome = report.run_once(&schedule, async |_| Err::<(), _>(std::io::Error::other("failed"))).await;
    assert!(outcome.unwrap().into_result().is_err());
    let jobs = locks.jobs().await.unwrap().jobs;
    assert!(matches!(&jobs[..], [job] if job.is_trouble()), "{jobs:?}");
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Mistake {
    AcquireNotAtomic,
    ReleaseNotAtomic,
    RenewNotAtomic,
    RevokeNotAtomic,
    OverwriteNotAtomic,
    RevokerInheritsLease,
    ResendOverstatesLease,
    RenewalNotStored,
    ExpiresEarly,
    NoTombstone,
    ReleasesAnyHolder,
    ListsNoNotes,
    RevokesOnlyWithToken,
    ReplacesAnyNote,
}

#[derive(Debug)]
struct Flawed {
    sound: MapStore,
    mistake: Mistake,
    /// The locks that were granted and not released.
    taken: Mutex<BTreeSet<Name>>,
}

impl Flawed {
    fn new(mistake: Mistake) -> Self {
        Self { sound: MapStore::default(), mistake, taken: Mutex::default() }
    }

    async fn holder(&self, name: &Name) -> Option<Holder> {
        self.sound.inspect(&Query::One(name.clone())).await.unwrap().items.remove(0).holder
    }

    /// A store with a copy of one row, as from a `SELECT` outside a transaction.
    fn select(&self, name: &Name) -> MapStore {
        let copy = MapStore::default();
        copy.transaction(name, |row| *row = self.sound.transaction(name, |row| row.clone()));
        copy
    }

    /// Lets other calls run, and then writes the row back unconditionally.
    async fn update(&self, name: &Name, copy: &MapStore) {
        tokio::task::yield_now().await;
        self.sound.transaction(name, |row| *row = copy.transaction(name, |row| row.clone()));
    }
}

#[async_trait]
#[allow(clippy::missing_trait_methods, reason = "like a user's store, it relies on the defaults")]
impl Store for Flawed {
    async fn acquire(&self, claim: &Claim) -> Result<Acquired> {
        let has_expired = self.holder(&claim.name).await.is_none()
            && !self.taken.lock().unwrap().insert(claim.name.clone());
        let mut reply = match (self.mistake, has_expired) {
            (Mistake::AcquireNotAtomic, _) | (Mistake::OverwriteNotAtomic, true) => {
                let copy = self.select(&claim.name);
                let reply = copy.acquire(claim).await?;
                self.update(&claim.name, &copy).await;
                reply
            }
            (Mistake::ExpiresEarly, _) => {
                leasehold::store::check_ttl(&self.guarantees(), claim.ttl)?;
                self.sound.acquire(&Claim::new(claim.name.clone(), claim.id, claim.ttl / 2)).await?
            }
            _ => self.sound.acquire(claim).await?,
        };
        if let Acquired::Granted(grant) = &mut reply
            && matches!(self.mistake, Mistake::ResendOverstatesLease | Mistake::ExpiresEarly)
        {
            grant.ttl = claim.ttl;
        }
        Ok(reply)
    }

    async fn renew(&self, batch: &[Held]) -> Vec<Result<Renewal>> {
        match (self.mistake, batch) {
            (Mistake::RenewalNotStored, [held]) => self.select(&held.name).renew(batch).await,
            (Mistake::RenewNotAtomic, [held]) => {
                let copy = self.select(&held.name);
                let replies = copy.renew(batch).await;
                self.update(&held.name, &copy).await;
                replies
            }
            _ => self.sound.renew(batch).await,
        }
    }

    async fn release(&self, held: &Held) -> Result<Released> {
        let mut held = held.clone();
        self.taken.lock().unwrap().remove(&held.name);
        match self.mistake {
            Mistake::ReleaseNotAtomic => {
                let copy = self.select(&held.name);
                let reply = copy.release(&held).await;
                self.update(&held.name, &copy).await;
                return reply;
            }
            Mistake::NoTombstone => held.suspect = false,
            Mistake::ReleasesAnyHolder => {
                held.id = self.holder(&held.name).await.and_then(|holder| holder.id).unwrap_or(held.id);
            }
            _ => {}
        }
        self.sound.release(&held).await
    }

    async fn revoke(&self, held: &Held, by: &Claim) -> Result<Revoked> {
        let holder = self.holder(&held.name).await.unwrap_or_default();
        match (self.mistake, held.token) {
            (Mistake::RevokesOnlyWithToken, None) => Ok(Revoked::HeldByOther),
            (Mistake::ReplacesAnyNote, None) => {
                let mut any = held.clone();
                any.id = holder.id.unwrap_or(held.id);
                self.sound.revoke(&any, by).await
            }
            (Mistake::RevokeNotAtomic, _) => {
                let copy = self.select(&held.name);
                let reply = copy.revoke(held, by).await;
                self.update(&held.name, &copy).await;
                reply
            }
            (Mistake::RevokerInheritsLease, _) => {
                let heir = Claim::new(by.name.clone(), by.id, holder.remaining.unwrap_or(by.ttl));
                Ok(match self.sound.revoke(held, &heir).await? {
                    Revoked::Revoked(_) => Revoked::Revoked(by.ttl),
                    other => other,
                })
            }
            _ => self.sound.revoke(held, by).await,
        }
    }

    async fn inspect(&self, query: &Query) -> Result<Page<LockView>> {
        let mut page = self.sound.inspect(query).await?;
        if self.mistake == Mistake::ListsNoNotes && matches!(query, Query::Prefix { .. }) {
            page.items.retain(|view| Name::new(view.name.as_bytes()).is_ok());
        }
        Ok(page)
    }

    fn guarantees(&self) -> Guarantees {
        self.sound.guarantees()
    }

    fn location(&self) -> Arc<str> {
        self.sound.location()
    }

    async fn diagnose(&self) -> Vec<Finding> {
        Vec::new()
    }
}

/// For each mistake, the check that must fail, and a part of its message.
macro_rules! rejected {
    ($($test:ident: $mistake:ident, $check:ident, $message:literal;)*) => {$(
        #[tokio::test]
        #[should_panic(expected = $message)]
        async fn $test() {
            conformance::$check(&Flawed::new(Mistake::$mistake)).await;
        }
    )*};
}

rejected! {
    split_acquire_is_rejected: AcquireNotAtomic, one_holder, "acquire is not atomic";
    split_release_is_rejected: ReleaseNotAtomic, release_by_a_stranger_changes_nothing, "release is not atomic";
    split_renewal_is_rejected: RenewNotAtomic, renewing_after_a_loss_says_lost, "renew is not atomic";
    split_revocation_is_rejected: RevokeNotAtomic, a_lock_is_revoked_from_one_grant_only, "revoke is not atomic";
    split_acquire_after_an_expiry_is_rejected: OverwriteNotAtomic, one_holder, ":expired";
    inherited_lease_is_rejected: RevokerInheritsLease, leases_are_bounded_and_counted_from_before, "Revocation";
    overstated_lease_is_rejected: ResendOverstatesLease, leases_are_bounded_and_counted_from_before, "ResentClaim";
    unstored_renewal_is_rejected: RenewalNotStored, leases_are_bounded_and_counted_from_before, "Extension";
    early_expiry_is_rejected: ExpiresEarly, leases_are_bounded_and_counted_from_before, "early";
    missing_tombstone_is_rejected: NoTombstone, a_late_request_creates_nothing, "a withdrawn claim";
    release_of_any_holder_is_rejected: ReleasesAnyHolder, release_by_a_stranger_changes_nothing, "HeldByOther";
    unlisted_jobs_are_rejected: ListsNoNotes, jobs_can_be_kept, "Name::stored";
    unconditional_replacement_is_rejected: ReplacesAnyNote, jobs_can_be_kept, "another claim id";
    irreplaceable_notes_are_rejected: RevokesOnlyWithToken, jobs_can_be_kept, "without a token";
}

#[tokio::test]
async fn clauses_do_not_require_jobs() {
    for mistake in [Mistake::ListsNoNotes, Mistake::RevokesOnlyWithToken] {
        let store = Flawed::new(mistake);
        futures_util::future::join_all(conformance::CLAUSES.iter().map(|clause| (clause.check)(&store)))
            .await;
    }
}
