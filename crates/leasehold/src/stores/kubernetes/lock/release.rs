//! Releases a lock, or revokes it from its holder.

use super::transaction::Purpose;
use crate::clock::task::locked;
use crate::stores::kubernetes::KubernetesStore;
use crate::types::{Claim, Held, Released, Result, Revoked};

impl KubernetesStore {
    pub(crate) async fn release_claim(&self, held: &Held) -> Result<Released> {
        let mut call = self.ledger.release(held);
        // A claim without an unanswered write needs no tombstone, because nothing can take effect late. Under
        // contention, needless tombstones would compete with the holders' writes.
        if locked(&self.locks.get(&held.name).unwritten).remove(&held.id) {
            call.held.suspect = false;
        }
        let (own, how) = (call.held.clone(), (Purpose::Release(held.id), self.client.timeout));
        call.answered(self.change(&held.name, how, move |edit| edit.release(&own)).await)
    }

    pub(crate) async fn revoke_claim(&self, held: &Held, by: &Claim) -> Result<Revoked> {
        self.check(by)?;
        let (own, by) = (held.clone(), by.clone());
        self.change(&held.name, (Purpose::Other, self.client.timeout), move |edit| edit.revoke(&own, &by))
            .await
    }
}
