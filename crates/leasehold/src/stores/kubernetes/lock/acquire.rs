//! Acquires a lock, by applying [`Edit::acquire`] to its Lease.

use std::sync::Arc;

use super::cache::Lock;
use super::rules::Edit;
use super::transaction::Purpose;
use crate::clock;
use crate::clock::task::locked;
use crate::stores::kubernetes::KubernetesStore;
use crate::types::{Acquired, Claim, Result};

impl KubernetesStore {
    pub(crate) async fn acquire_claim(&self, claim: &Claim) -> Result<Acquired> {
        self.check(claim)?;
        let is_new = self.ledger.state(claim.id).is_blank();
        let call = self.ledger.acquire(claim).await?;
        let lock = self.locks.get(&claim.name);
        if is_new {
            locked(&lock.unwritten).insert(claim.id);
        }
        let was_unwritten = locked(&lock.unwritten).contains(&claim.id);
        let reply = self.submit(claim, &lock).await;
        let mut unwritten = locked(&lock.unwritten);
        if !matches!(reply, Ok(Acquired::Queued(_))) {
            unwritten.remove(&claim.id);
        } else if was_unwritten && self.ledger.check_live(claim.id).is_ok() {
            // Every write of this call has been answered, so none can take effect late.
            unwritten.insert(claim.id);
        }
        drop(unwritten);
        call.answered(reply)
    }

    /// Applies a claim, unless that would create a Lease for which there is no room.
    async fn submit(&self, claim: &Claim, lock: &Arc<Lock>) -> Result<Acquired> {
        let purpose = Purpose::Claim {
            is_exclusive: claim.mode.is_exclusive(),
            wanted_until: clock::now().plus(claim.time_left),
        };
        loop {
            let (ledger, census, own) = (self.ledger.clone(), self.census.clone(), claim.clone());
            let lock = lock.clone();
            let rule = move |edit: &mut Edit| {
                // Hold this mutex across `check_live`, so that a concurrent release either makes the check
                // fail or learns of the write.
                let mut unwritten = locked(&lock.unwritten);
                // A release that begins after this check writes a later version than the one that the claim is
                // based on.
                ledger.check_live(own.id)?;
                let has_room = edit.lease.exists() || census.admit();
                // A note records what has already happened. Refusing it could make a job run twice.
                let is_admitted = has_room || own.name.is_note();
                let reply = is_admitted.then(|| edit.acquire(&own)).transpose()?;
                if edit.is_changed {
                    unwritten.remove(&own.id);
                }
                Ok((reply, has_room))
            };
            match self.change(&claim.name, (purpose, self.client.timeout), rule).await? {
                (Some(reply), true) => return Ok(reply),
                (Some(reply), false) => {
                    // Make room only after writing the note, so that the note is safe if the process dies
                    // during the cleanup.
                    let _ = self.client.run(self.census.clone().make_room_after_note()).await;
                    return Ok(reply);
                }
                (None, _) => {
                    let room = self.client.run(self.census.clone().make_room()).await;
                    room.map_err(|error| error.for_name(&claim.name))?;
                }
            }
        }
    }
}
