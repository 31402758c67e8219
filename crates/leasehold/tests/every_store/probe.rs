//! The probe lock of `doctor` notices a store that breaks the contract, and releases what it took.

use std::sync::Arc;

use async_trait::async_trait;
use leasehold::admin::{Query, Severity};
use leasehold::store::{Acquired, Claim, Held, Renewal, Store};
use leasehold::stores::memory::MemoryStore;
use leasehold::{Locks, Mode, Released, Result};

use crate::support::hooked::{Hooked, Hooks};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Defect {
    None,
    LosesAtRenewal,
    GrantsWaitersAtOnce,
    HasOnePermit,
    DeniesReleases,
}

#[derive(Debug)]
struct Defective(MemoryStore, Defect);

#[async_trait]
impl Hooks for Defective {
    fn inner(&self) -> &dyn Store {
        &self.0
    }
    async fn acquire(&self, claim: &Claim) -> Result<Acquired> {
        let mut claim = claim.clone();
        match (self.1, &mut claim.mode) {
            (Defect::GrantsWaitersAtOnce, mode) => *mode = Mode::Shared,
            (Defect::HasOnePermit, Mode::Permit { of, .. }) => *of = 1,
            _ => {}
        }
        self.0.acquire(&claim).await
    }
    async fn renew(&self, held: &[Held]) -> Vec<Result<Renewal>> {
        if self.1 == Defect::LosesAtRenewal { vec![Ok(Renewal::Lost)] } else { self.0.renew(held).await }
    }
    async fn release(&self, held: &Held) -> Result<Released> {
        let released = self.0.release(held).await?;
        Ok(if self.1 == Defect::DeniesReleases { Released::NotHeld } else { released })
    }
}

#[tokio::test]
async fn probe_names_the_step_that_fails_and_leaves_no_lock() {
    for (defect, expected) in [
        (Defect::None, "exclusive, shared, permit"),
        (Defect::LosesAtRenewal, "could not renew in exclusive mode"),
        (Defect::GrantsWaitersAtOnce, "could not queue in exclusive mode"),
        (Defect::HasOnePermit, "could not add a holder in permit mode"),
        (Defect::DeniesReleases, "could not hand off in exclusive mode"),
    ] {
        let locks = Locks::over(Arc::new(Hooked(Defective(MemoryStore::new(), defect)))).unwrap();
        let finding = locks.probe().await.remove(0);
        assert!(finding.found.starts_with(expected), "{finding:?}");
        assert_eq!(finding.severity == Severity::Good, defect == Defect::None, "{finding:?}");
        let all = Query::Prefix { prefix: Vec::new(), after: None, limit: 10 };
        assert_eq!(locks.inspect(&all).await.unwrap().items.len(), 0, "{defect:?}");
    }
}
